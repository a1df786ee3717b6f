//! The text forms of an attachment.

use crate::output::or_dash;
use crate::views::list::Row;
use sdm_proto::wire::v1;

/// What determines how long the attachment lasts.
fn owner(attachment: &v1::Attachment) -> String {
    match (attachment.session_id.as_str(), attachment.vm.as_str()) {
        ("", "") => "persistent".to_owned(),
        ("", vm) => format!("VM {vm}"),
        (id, _) => format!("session {id}"),
    }
}

impl Row for v1::Attachment {
    const HEADINGS: &'static [&'static str] =
        &["DISK", "HOST", "ACCESS", "STATE", "~OWNER", "TOKEN", "+BY", "!REASON", "+FORMAT", "+PATH"];
    const EMPTY_TEXT: &'static str = "No attachments found. Attach a disk with: sdm disk attach DISK --host WORKER";

    fn cells(&self) -> Vec<String> {
        vec![
            self.disk.clone(),
            self.worker.clone(),
            self.access().name().to_owned(),
            self.state.clone(),
            owner(self),
            self.token.map(|token| token.to_string()).unwrap_or_default(),
            or_dash(&self.by),
            or_dash(&self.reason),
            self.format.clone(),
            or_dash(&self.path),
        ]
    }
}
