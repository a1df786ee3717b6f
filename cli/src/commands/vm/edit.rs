//! `sdm vm edit`: changes a stored definition in the user's editor.

use super::definitions;
use super::definitions::Defined;
use super::notes;
use super::schema;
use super::schema::Validity;
use super::start::read_file;
use crate::commands::common::confirm::Confirmation;
use crate::commands::common::feature_level::require_level;
use crate::commands::common::submit::Change;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use clap::Args;
use sdm_client::services;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use sdm_proto::wire::v1;
use serde::Serialize;
use std::path::Path;
use tempfile::TempPath;
use tokio::process::Command;

#[derive(Args, Debug)]
#[command(after_help = "The editor is $VISUAL, $EDITOR or vi.\n\nExample: sdm vm edit web")]
pub struct EditVm {
    /// VM name or UUID
    vm: String,
    /// Store the definition even if it does not match libvirt's schema
    #[arg(long)]
    no_validate: bool,
    #[command(flatten)]
    change: Change,
}

#[derive(Serialize)]
struct Unchanged {
    /// Always null.
    transaction: (),
    vm: String,
}

impl Report for Unchanged {
    fn text(&self) -> String {
        "the definition is unchanged\n".to_owned()
    }
}

impl EditVm {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let is_dry_run = self.change.mutation.header()?.dry_run;
        require_level(context, "edits of VMs", LEVEL_10).await?;
        let request = v1::GetVmDefinitionRequest { vm: self.vm.clone(), ..Default::default() };
        let stored = definitions::read(context, &request).await?;
        let file =
            temporary_copy(&stored.xml).map_err(|error| editor_failed(format!("cannot write its file: {error}")))?;
        let mut result = self.edit(context, &stored, &file).await;
        while let Err(failure) = &result
            && failure.refusal.is_any(&[Reason::BadVmDefinition, Reason::DiskNotFound, Reason::FirmwareShared])
            && Confirmation::default().offer_edit(&failure.refusal).await
        {
            result = self.edit(context, &stored, &file).await;
        }
        let has_changes = std::fs::read(&file).is_ok_and(|bytes| bytes != stored.xml.as_bytes());
        let is_stored = result.is_ok() && !is_dry_run;
        if has_changes
            && !is_stored
            && let Ok(path) = file.keep()
        {
            let saved = format!("your version is saved in {}", shell_word(&path.to_string_lossy()));
            match &mut result {
                Ok(_) => context.printer.warn(&saved, ""),
                Err(failure) => failure.refusal.hint = format!("{}; {saved}", failure.refusal.hint).into(),
            }
        }
        result
    }

    async fn edit(
        &self,
        context: &Context,
        stored: &v1::GetVmDefinitionResponse,
        file: &Path,
    ) -> Result<ExitCode, Failure> {
        run_editor(file).await?;
        let xml = read_file(file).await?;
        if xml.trim_end() == stored.xml.trim_end() {
            return context.printer.print(&Unchanged { transaction: (), vm: self.vm.clone() });
        }
        if !self.no_validate {
            match schema::validate(&xml).await? {
                Validity::Valid => {}
                Validity::Invalid(refusal) => {
                    return Err(refusal.hint("correct that element, or pass --no-validate").into());
                }
                Validity::Unknown(refusal) => context.printer.warn(refusal.message.as_str(), refusal.hint.as_str()),
            }
        }
        let request = v1::EditVmRequest { header: None, vm: self.vm.clone(), xml, version: stored.version.clone() };
        let send = async |header| {
            let request = v1::EditVmRequest { header: Some(header), ..request.clone() };
            context.cluster.call(async |link| services::vms(link).edit_vm(request.clone()).await).await
        };
        let header = self.change.mutation.header()?;
        let warnings = definitions::warnings(&header, &send).await;
        let txn = self.change.submit_call(context, &header, "edit the VM", send(header.clone())).await?;
        let Some(transaction) = txn else { return Ok(ExitCode::Done) };
        notes::warn(context, &warnings);
        definitions::warn_of_own_paths(context, &request.xml);
        context.printer.print(&Defined::new(context, transaction, self.vm.clone()).await)
    }
}

/// Only the user can read the file, because a definition may have passwords.
fn temporary_copy(xml: &str) -> std::io::Result<TempPath> {
    let path = tempfile::Builder::new().prefix("sdm-vm-").suffix(".xml").tempfile()?.into_temp_path();
    std::fs::write(&path, xml)?;
    Ok(path)
}

async fn run_editor(file: &Path) -> Result<(), Refusal> {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.trim().is_empty());
    let editor = variable("VISUAL").or_else(|| variable("EDITOR")).unwrap_or_else(|| "vi".to_owned());
    // As for git, the variable is a shell command, which may have arguments.
    let status = Command::new("sh").args(["-c", &format!("{editor} \"$1\""), "sh"]).arg(file).status().await;
    match status {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(editor_failed(format!("{editor:?} ended with {status}"))),
        Err(error) => Err(editor_failed(error.to_string())),
    }
}

fn editor_failed(cause: String) -> Refusal {
    Refusal::new(Class::Invalid, Reason::EditorFailed, format!("the editor failed, and nothing was changed: {cause}"))
        .hint("set EDITOR to an editor that is installed")
}
