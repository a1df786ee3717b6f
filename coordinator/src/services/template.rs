//! `TemplateService`: read-only disks that linked clones share.

use crate::consensus::core::Core;
use crate::present;
use crate::request::call::Call;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::resolve;
use crate::services::disk::CopyRequest;
use crate::services::disk::begin_copy;
use crate::services::disk::begin_deletion;
use crate::services::disk::description;
use crate::services::disk::disk_page;
use crate::services::disk::format_if_any;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::values::labels::LabelFilter;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::tables::catalog::Disk;

pub(crate) async fn make_template(core: &Core, request: v1::MakeTemplateRequest) -> Result<MutationResult, Refusal> {
    let copy = CopyRequest {
        kind: "template-make",
        name: resolve::new_name(&request.name)?,
        description: description(request.description)?,
        format: format_if_any(request.format)?,
        disk: request.disk,
        snapshot: request.snapshot,
        to_domain: request.to_domain,
        preallocated: false,
        collapse: true,
        template: true,
        labels: request.labels,
    };
    begin_copy(core, request.header, copy).await
}

pub(crate) async fn delete_template(
    core: &Core,
    request: v1::DeleteTemplateRequest,
) -> Result<MutationResult, Refusal> {
    let hash = RequestHash::of("template-delete").text("template", &request.template);
    let resolve = |state: &State| Ok(template(state, &request.template)?.id);
    begin_deletion(core, request.header, hash, resolve).await
}

pub(crate) async fn get_template(
    core: &Core,
    request: v1::GetTemplateRequest,
) -> Result<v1::GetTemplateResponse, Refusal> {
    let view = Call::begin(core).read().await?;
    let template = present::disk(&view.state, template(&view.state, &request.template)?);
    Ok(v1::GetTemplateResponse { template: Some(template), revision: view.state.applied_index() })
}

pub(crate) async fn list_templates(
    core: &Core,
    request: v1::ListTemplatesRequest,
) -> Result<v1::ListTemplatesResponse, Refusal> {
    let filter = LabelFilter::parse(&request.label_filter)?;
    let wanted = |disk: &Disk| disk.template && filter.matches(&disk.labels);
    let (items, page) = disk_page(core, request.page.as_ref(), &request.domain, present::USERS_SHOWN, wanted).await?;
    Ok(v1::ListTemplatesResponse { items, page: Some(page) })
}

fn template<'a>(state: &'a State, text: &str) -> Result<&'a Disk, Refusal> {
    let disk = resolve::disk(state, text)?;
    if disk.template {
        return Ok(disk);
    }
    Err(Refusal::new(Class::Precondition, Reason::NotATemplate, format!("disk {} is not a template", disk.name))
        .hint(format!("see sdm template list; for the disk: sdm disk show {}", disk.name)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;

    #[test]
    fn plain_disk_is_not_a_template() {
        let sample = Sample::with_disk();
        assert_eq!(template(&sample.state, "web-01").unwrap_err().reason, "NOT_A_TEMPLATE");
    }
}
