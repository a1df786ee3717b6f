//! `sdm backup list`: the scheduled backups of all reachable members, newest first.

use crate::commands::status_of;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::views::BackupView;
use crate::views::List;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

pub(super) async fn run(context: &Context) -> Result<ExitCode, Failure> {
    let status = status_of(context).await?;
    if !BackupView::are_reported(&status) {
        let message = format!("member {} runs the first release, which cannot list backups", status.answered_by);
        let refusal = Refusal::new(Class::Precondition, Reason::FeatureLevel, message);
        return Err(refusal.hint("pass only upgraded members in --endpoints").into());
    }
    for member in status.members.iter().filter(|member| !member.reachable && member.id != 0) {
        context.printer.warn(&format!("member {} is unreachable, so its backups are not listed", member.name), "");
    }
    for check in status.checks.iter().filter(|check| check.code == Reason::BackupFailed) {
        context.printer.warn(&check.message, &check.hint);
    }
    context.printer.print(&List { items: BackupView::all(&status.backups), revision: status.revision })
}
