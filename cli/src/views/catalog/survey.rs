//! Text and JSON forms of the plan of `sdm domain attach`, with the disks that it would adopt from oVirt.

use crate::output::Report;
use crate::output::Table;
use crate::output::bytes_text;
use crate::output::one_line;
use crate::output::or_dash;
use crate::views::DryRunView;
use crate::views::catalog::disk::disk_kind;
use sdm_proto::wire::v1;
use serde::Serialize;

#[derive(Serialize)]
pub struct AttachPlanView {
    #[serde(flatten)]
    plan: DryRunView,
    /// The entries of `images/` that sdm did not create, or that changed while the domain was detached.
    images: Vec<v1::SurveyedImage>,
}

impl AttachPlanView {
    pub fn new(plan: v1::DryRun, mut images: Vec<v1::SurveyedImage>) -> Self {
        images.sort_by(|a, b| a.name.cmp(&b.name));
        Self { plan: plan.into(), images }
    }
}

impl Report for AttachPlanView {
    fn text(&self) -> String {
        if self.images.is_empty() {
            return self.plan.text();
        }
        let mut disks = Table::new(&["NAME", "KIND", "FORMAT", ">SIZE", ">VOLUMES", "STATE", "+ID", "!NAME IN OVIRT"]);
        let mut findings = String::new();
        for image in &self.images {
            if !image.name.is_empty() {
                disks.row([
                    or_dash(&image.name),
                    disk_kind(image.template, &image.disk_type).to_owned(),
                    or_dash(&image.format),
                    bytes_text(image.virtual_size),
                    image.volume_ids.len().to_string(),
                    image.state.clone(),
                    or_dash(&image.disk_id),
                    or_dash(&image.alias),
                ]);
            }
            let subject = if image.name.is_empty() { format!("images/{}", image.entry) } else { image.name.clone() };
            let line = |kind: &str, finding: &str| format!("{}\n", one_line(&format!("{kind}: {subject}: {finding}")));
            if !image.problem.is_empty() {
                findings += &line(&image.state, &image.problem);
            }
            for note in &image.notes {
                findings += &line("note", note);
            }
        }
        let count = |state: &str| self.images.iter().filter(|image| image.state == state).count();
        let [legal, illegal, skipped] = ["legal", "illegal", "skipped"].map(count);
        let totals = format!("legal disks: {legal}, illegal disks: {illegal}, skipped entries: {skipped}");
        format!("{}\n{findings}{totals}\n\n{}", disks.render(), self.plan.text())
    }
}
