//! `sdm completions` and `sdm generate`: files for packages, derived from the command tree and the API. They read no
//! configuration and contact no cluster.
//!
//! - `man`: formats the manual page of one command.

mod man;

use crate::output::ExitCode;
use crate::output::Failure;
use clap::Args;
use clap::Subcommand;
use clap::ValueEnum;
use prost::Message;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::wire::DESCRIPTORS;
use std::io;
use std::io::Write;
use std::path::Path;
use std::path::PathBuf;

#[derive(Args, Debug)]
#[command(after_help = "Examples: source <(sdm completions bash)\n          \
    sdm completions fish > ~/.config/fish/completions/sdm.fish")]
pub struct CompletionsCommand {
    /// The shell
    #[arg(value_enum, ignore_case = true)]
    shell: Shell,
}

#[derive(ValueEnum, Clone, Copy, Debug)]
enum Shell {
    Bash,
    Zsh,
    Fish,
}

#[derive(Subcommand, Debug)]
#[command(defer = true)]
pub enum GenerateCommand {
    /// Write a manual page for each command
    Man {
        /// Directory for the pages; created if missing
        dir: PathBuf,
    },
    /// Write the protobuf descriptor set of the gRPC API, for protoc, grpcurl and similar tools
    Descriptors {
        /// File to write
        file: PathBuf,
    },
}

impl CompletionsCommand {
    pub fn run(self, mut tree: clap::Command) -> Result<ExitCode, Failure> {
        let shell = match self.shell {
            Shell::Bash => clap_complete::Shell::Bash,
            Shell::Zsh => clap_complete::Shell::Zsh,
            Shell::Fish => clap_complete::Shell::Fish,
        };
        // The generator panics if a write fails.
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut tree, "sdm", &mut script);
        match io::stdout().write_all(&script) {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(cannot_write("stdout".as_ref(), &error)),
            _ => Ok(ExitCode::Done),
        }
    }
}

impl GenerateCommand {
    pub fn run(self, tree: &clap::Command) -> Result<ExitCode, Failure> {
        match self {
            Self::Man { dir } => {
                let written = std::fs::create_dir_all(&dir).and_then(|()| man::write_pages(tree, &dir));
                written.map_err(|error| cannot_write(&dir, &error))?;
            }
            Self::Descriptors { file } => write_descriptors(&file).map_err(|error| cannot_write(&file, &error))?,
        }
        Ok(ExitCode::Done)
    }
}

fn write_descriptors(file: &Path) -> io::Result<()> {
    let mut set = prost_types::FileDescriptorSet::decode(DESCRIPTORS).map_err(io::Error::other)?;
    set.file.retain(|file| !file.package().starts_with("sdm.internal."));
    std::fs::write(file, set.encode_to_vec())
}

fn cannot_write(path: &Path, error: &io::Error) -> Failure {
    let class = if error.kind() == io::ErrorKind::PermissionDenied { Class::Denied } else { Class::Precondition };
    Failure::new(class, Reason::OutputFailed, format!("cannot write to {}: {error}", path.display()))
}
