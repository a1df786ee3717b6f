//! Text and JSON forms of the plan of `sdm domain attach`, with the disks that it would adopt from oVirt.

use super::DryRunView;
use super::disk::disk_kind;
use crate::output::Report;
use crate::output::Table;
use crate::output::bytes_text;
use crate::output::one_line;
use crate::output::or_dash;
use sdm_proto::wire::v1;
use serde::Serialize;

#[derive(Serialize)]
pub struct AttachPlanView {
    #[serde(flatten)]
    plan: DryRunView,
    /// The entries of `images/` that sdm did not create, or that changed while the domain was detached.
    images: Vec<ImageView>,
}

#[derive(Serialize)]
struct ImageView {
    /// The name in `images/`.
    entry: String,
    /// legal, illegal or skipped.
    state: String,
    problem: Option<String>,
    disk_id: Option<String>,
    name: Option<String>,
    ovirt_alias: Option<String>,
    ovirt_type: Option<String>,
    template: bool,
    format: Option<String>,
    virtual_size: u64,
    /// Base first.
    volume_ids: Vec<String>,
    notes: Vec<String>,
}

impl AttachPlanView {
    pub fn new(plan: v1::DryRun, images: Vec<v1::SurveyedImage>) -> Self {
        let some = |text: String| Some(text).filter(|text| !text.is_empty());
        let image = |image: v1::SurveyedImage| ImageView {
            entry: image.entry,
            state: image.state,
            problem: some(image.problem),
            disk_id: some(image.disk_id),
            name: some(image.name),
            ovirt_alias: some(image.alias),
            ovirt_type: some(image.disk_type),
            template: image.template,
            format: some(image.format),
            virtual_size: image.virtual_size,
            volume_ids: image.volume_ids,
            notes: image.notes,
        };
        let mut images: Vec<ImageView> = images.into_iter().map(image).collect();
        images.sort_by(|a, b| a.name.cmp(&b.name));
        Self { plan: plan.into(), images }
    }
}

impl Report for AttachPlanView {
    fn text(&self) -> String {
        if self.images.is_empty() {
            return self.plan.text();
        }
        let mut disks = Table::new(&["NAME", "KIND", "FORMAT", ">SIZE", ">VOLUMES", "STATE", "ID", "NAME IN OVIRT"]);
        let mut findings = String::new();
        for image in &self.images {
            let text = |field: &Option<String>| or_dash(field.as_deref().unwrap_or_default());
            if image.name.is_some() {
                disks.row([
                    text(&image.name),
                    disk_kind(image.template, &text(&image.ovirt_type)).to_owned(),
                    text(&image.format),
                    bytes_text(image.virtual_size),
                    image.volume_ids.len().to_string(),
                    image.state.clone(),
                    text(&image.disk_id),
                    text(&image.ovirt_alias),
                ]);
            }
            let subject = image.name.clone().unwrap_or_else(|| format!("images/{}", image.entry));
            let problems = image.problem.iter().map(|problem| (image.state.as_str(), problem));
            for (kind, finding) in problems.chain(image.notes.iter().map(|note| ("note", note))) {
                findings += &format!("{}\n", one_line(&format!("{kind}: {subject}: {finding}")));
            }
        }
        let count = |state: &str| self.images.iter().filter(|image| image.state == state).count();
        let [legal, illegal, skipped] = ["legal", "illegal", "skipped"].map(count);
        let totals = format!("legal disks: {legal}, illegal disks: {illegal}, skipped entries: {skipped}");
        format!("{}\n{findings}{totals}\n\n{}", disks.render(), self.plan.text())
    }
}
