//! Confirmation of destructive commands: the user types the object's name at a terminal, or passes `--yes`.

use crate::output::Failure;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::io::BufRead;
use std::io::IsTerminal;
use std::io::Write;

#[derive(clap::Args, Debug, Clone, Default)]
pub struct Confirmation {
    /// Do not prompt for confirmation
    #[arg(long)]
    yes: bool,
}

impl Confirmation {
    /// Asks the user to type `name`, unless `--yes` was given. `action` is a verb phrase such as "remove worker h1".
    pub fn require(&self, action: &str, name: &str) -> Result<(), Failure> {
        if self.yes {
            return Ok(());
        }
        if !std::io::stdin().is_terminal() {
            return Err(Refusal::new(
                Class::Invalid,
                Reason::ConfirmationNeeded,
                format!("refusing to {action} without confirmation: stdin is not a terminal"),
            )
            .hint("pass --yes to confirm")
            .into());
        }
        let mut typed = String::new();
        let mut stderr = std::io::stderr();
        // If the terminal is gone, the read below returns nothing and the command is refused.
        _ = write!(stderr, "This will {action}. Type its name to confirm: ").and_then(|()| stderr.flush());
        _ = std::io::stdin().lock().read_line(&mut typed);
        if typed.trim() == name {
            return Ok(());
        }
        let message = format!("refusing to {action}: the name did not match; nothing was changed");
        Err(Failure::new(Class::Invalid, Reason::NotConfirmed, message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn yes_skips_the_prompt() {
        assert!(Confirmation { yes: true }.require("delete domain a", "a").is_ok());
    }
}
