//! The default places of the configuration file and of data, which depend on the user.

use std::path::PathBuf;

/// The system user that the package creates.
pub const SERVICE_USER: &str = "sdm";

pub const FILE_NAME: &str = "sdm.toml";

/// The user and group id of [`SERVICE_USER`], if it exists.
pub fn service_ids() -> Option<(u32, u32)> {
    uzers::get_user_by_name(SERVICE_USER).map(|user| (user.uid(), user.primary_group_id()))
}

/// Root and the service share the system's configuration.
pub fn uses_system_places() -> bool {
    let user = rustix::process::geteuid();
    user.is_root() || service_ids().is_some_and(|(service, _)| service == user.as_raw())
}

const SYSTEM_DIRECTORY: &str = "/etc/sdm";

/// The host's configuration, if there is one that this user's commands do not read.
pub fn skipped_system_file() -> Option<PathBuf> {
    let file = PathBuf::from(SYSTEM_DIRECTORY).join(FILE_NAME);
    (!uses_system_places() && file.exists()).then_some(file)
}

/// `None` if the user has no home directory.
pub fn default_file() -> Option<PathBuf> {
    let directory = if uses_system_places() { SYSTEM_DIRECTORY.into() } else { xdg("XDG_CONFIG_HOME", ".config")? };
    Some(directory.join(FILE_NAME))
}

/// The parent of the member's and the worker's data directories.
pub fn default_data_dir() -> Option<PathBuf> {
    if uses_system_places() { Some("/var/lib/sdm".into()) } else { user_data_dir() }
}

/// The user's own data directory, also for root.
pub fn user_data_dir() -> Option<PathBuf> {
    xdg("XDG_DATA_HOME", ".local/share")
}

fn xdg(variable: &str, below_home: &str) -> Option<PathBuf> {
    let named = std::env::var_os(variable).map(PathBuf::from).filter(|path| path.is_absolute());
    Some(named.or_else(|| Some(std::env::home_dir()?.join(below_home)))?.join("sdm"))
}
