//! `sdm vm console`: finds the VM's host, and becomes `virsh console`.

use super::virsh;
use super::vm_of;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use clap::Args;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use std::io::IsTerminal;
use std::os::unix::process::CommandExt;
use std::process::Command;

#[derive(Args, Debug)]
pub struct OpenConsole {
    /// VM name or UUID
    vm: String,
    /// How virsh reaches another host; %n stands for the name of its worker
    #[arg(long, value_name = "URI", default_value = virsh::REMOTE_URI)]
    uri: String,
    /// Disconnect a session that has the console
    #[arg(long)]
    force: bool,
}

impl OpenConsole {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let vm = vm_of(context, &self.vm).await?;
        let name = shell_word(&vm.name);
        if vm.state == "stopped" {
            let hint = format!("on the host that is to run it: sdm vm start {name}");
            return Err(Refusal::new(Class::NotFound, Reason::VmNotRunning, format!("VM {name} is stopped"))
                .hint(hint)
                .into());
        }
        if !std::io::stdin().is_terminal() {
            let refusal = Refusal::new(Class::Invalid, Reason::Usage, "a console needs a terminal");
            return Err(refusal.hint("run the command in a terminal; through ssh, add its option -t").into());
        }
        let mut command = Command::new("virsh");
        command.args(["--connect", &virsh::uri_of_vm(&self.uri, &vm).await, "console", "--domain", &vm.id]);
        if self.force {
            command.arg("--force");
        }
        Err(virsh::missing("a console", &command.exec()).into())
    }
}
