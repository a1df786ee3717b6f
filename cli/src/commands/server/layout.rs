//! The paths of a new host's files, and their owner.

use crate::commands::common::data_dir::data_dir_error_class;
use crate::configuration::NO_FILE;
use crate::configuration::places;
use crate::output::Failure;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::tls::Role;
use std::fs;
use std::io;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::path::PathBuf;

pub struct Layout {
    /// The configuration file. The identities are in `tls` beside it.
    pub file: PathBuf,
    /// The parent of the data directories.
    pub data: PathBuf,
    /// The user and group id of the packaged service, if it will run this host.
    pub service: Option<(u32, u32)>,
}

fn failed(verb: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Failure {
    move |error| {
        let message = format!("cannot {verb} {}: {error}", path.display());
        Refusal::new(data_dir_error_class(&error), Reason::FolderUnusable, message)
            .hint("run this as a user who can write there, or choose another place with --dir")
            .into()
    }
}

impl Layout {
    /// Takes the values of `--dir`, `--config` and `--data-dir`.
    pub fn new(dir: Option<&Path>, file: Option<&Path>, data: Option<&Path>) -> Result<Self, Failure> {
        let file = match (dir, file.filter(|file| *file != Path::new(NO_FILE))) {
            (Some(dir), _) => Some(dir.join(places::FILE_NAME)),
            (None, file) => file.map(Path::to_owned).or_else(places::default_file),
        };
        let data = data.or(dir).map(Path::to_owned).or_else(places::default_data_dir);
        // The paths are written into the file as text.
        let usable = |path: Option<PathBuf>| std::path::absolute(path?).ok().filter(|path| path.to_str().is_some());
        let (Some(file), Some(data)) = (usable(file), usable(data)) else {
            let message = "there is no home directory, or a path is not UTF-8";
            return Err(Refusal::new(Class::Invalid, Reason::Usage, message).hint("pass --dir DIR").into());
        };
        let is_system = rustix::process::geteuid().is_root() && Some(&file) == places::default_file().as_ref();
        let service_ids = places::service_ids();
        Ok(Self { file, data, service: if is_system { service_ids } else { None } })
    }

    fn directory(&self) -> &Path {
        self.file.parent().unwrap_or(&self.file)
    }

    pub fn identity(&self, role: Role) -> PathBuf {
        self.directory().join("tls").join(role.to_string())
    }

    pub fn data_dir(&self, role: Role) -> PathBuf {
        self.data.join(role.to_string())
    }

    /// A path as a TOML string. It is relative if it is below the file's directory, which can then be moved.
    pub fn quoted(&self, path: &Path) -> toml::Value {
        path.strip_prefix(self.directory()).unwrap_or(path).to_string_lossy().as_ref().into()
    }

    /// Refuses a host that has a configuration, the data of a member or worker, or any of `more`.
    pub fn refuse_existing(&self, more: &[PathBuf]) -> Result<(), Failure> {
        let data = [self.data_dir(Role::Member).join("identity.json"), self.data_dir(Role::Worker).join("worker.json")];
        let mut paths = [&self.file].into_iter().chain(&data).chain(more);
        let Some(found) = paths.find(|path| path.symlink_metadata().is_ok()) else { return Ok(()) };
        let message = format!("this host is already set up: {} exists", found.display());
        let [tls, member, worker] =
            [self.directory().join("tls"), self.data_dir(Role::Member), self.data_dir(Role::Worker)];
        let hint = format!(
            "nothing was changed. To start over, stop sdm and move away {}, {}, {} and {}; for a separate setup, pass --dir DIR",
            self.file.display(),
            tls.display(),
            member.display(),
            worker.display()
        );
        Err(Refusal::new(Class::Conflict, Reason::AlreadySetUp, message).hint(hint).into())
    }

    /// Creates the directories. The service must be able to enter those above its own, whatever the umask is.
    pub fn create_directories(&self, roles: &[Role]) -> Result<(), Failure> {
        let is_data_new = !self.data.exists();
        for directory in [self.directory().join("tls"), self.data.clone()] {
            let missing: Vec<&Path> = directory.ancestors().take_while(|above| !above.exists()).collect();
            fs::create_dir_all(&directory).map_err(failed("create", &directory))?;
            for made in missing {
                fs::set_permissions(made, fs::Permissions::from_mode(0o755)).map_err(failed("create", made))?;
            }
        }
        for directory in roles.iter().map(|role| self.data_dir(*role)) {
            fs::create_dir_all(&directory).map_err(failed("create", &directory))?;
        }
        match self.service {
            Some(owner) if is_data_new => give(&self.data, owner).map_err(failed("change the owner of", &self.data)),
            _ => Ok(()),
        }
    }

    /// Gives the service its files, and then writes the configuration, which marks the setup as complete.
    pub fn complete(&self, roles: &[Role], configuration: &str) -> Result<(), Failure> {
        for path in roles.iter().flat_map(|role| [self.identity(*role), self.data_dir(*role)]) {
            self.service.map_or(Ok(()), |owner| give(&path, owner)).map_err(failed("change the owner of", &path))?;
        }
        let write = || {
            let mut file = tempfile::NamedTempFile::new_in(self.directory())?;
            file.write_all(configuration.as_bytes())?;
            file.as_file().set_permissions(fs::Permissions::from_mode(0o644))?;
            file.as_file().sync_all()?;
            file.persist_noclobber(&self.file)?;
            fs::File::open(self.directory())?.sync_all()
        };
        write().map_err(failed("write", &self.file))
    }
}

/// Changes the owner of a tree, without following symbolic links.
pub fn give(path: &Path, (user, group): (u32, u32)) -> io::Result<()> {
    if path.symlink_metadata()?.is_dir() {
        fs::read_dir(path)?.try_for_each(|entry| give(&entry?.path(), (user, group)))?;
    }
    std::os::unix::fs::lchown(path, Some(user), Some(group))
}
