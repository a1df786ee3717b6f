//! `TemplateService`: read-only disks that linked clones share.

use crate::consensus::core::Core;
use crate::present;
use crate::request::call::Call;
use crate::request::call::answer;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::resolve;
use crate::services::disk::CopyRequest;
use crate::services::disk::begin_copy;
use crate::services::disk::begin_deletion;
use crate::services::disk::description;
use crate::services::disk::format_if_any;
use crate::services::disk::list_disks;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::template_service_server::TemplateService;
use sdm_state::State;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::labels::LabelFilter;
use tonic::Request;
use tonic::Response;
use tonic::Status;

#[derive(Clone)]
pub struct TemplateApi {
    core: Core,
}

impl TemplateApi {
    #[must_use]
    pub fn new(core: Core) -> Self {
        Self { core }
    }

    async fn make(&self, request: v1::MakeTemplateRequest) -> Result<v1::MakeTemplateResponse, Refusal> {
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
        let MutationResult { transaction, plan } = begin_copy(&self.core, request.header, copy).await?;
        Ok(v1::MakeTemplateResponse { transaction, plan })
    }

    async fn delete(&self, request: v1::DeleteTemplateRequest) -> Result<v1::DeleteTemplateResponse, Refusal> {
        let hash = RequestHash::of("template-delete").text("template", &request.template);
        let resolve = |state: &State| Ok(template(state, &request.template)?.id);
        let MutationResult { transaction, plan } = begin_deletion(&self.core, request.header, hash, resolve).await?;
        Ok(v1::DeleteTemplateResponse { transaction, plan })
    }

    async fn get(&self, request: v1::GetTemplateRequest) -> Result<v1::GetTemplateResponse, Refusal> {
        let view = Call::begin(&self.core).read().await?;
        let template = present::disk(&view.state, template(&view.state, &request.template)?);
        Ok(v1::GetTemplateResponse { template: Some(template), revision: view.state.applied_index() })
    }

    async fn list(&self, request: v1::ListTemplatesRequest) -> Result<v1::ListTemplatesResponse, Refusal> {
        let filter = LabelFilter::parse(&request.label_filter)?;
        let wanted = |disk: &Disk| disk.template && filter.matches(&disk.labels);
        let (items, page) = list_disks(&self.core, request.page.as_ref(), &request.domain, wanted).await?;
        Ok(v1::ListTemplatesResponse { items, page: Some(page) })
    }
}

fn template<'a>(state: &'a State, text: &str) -> Result<&'a Disk, Refusal> {
    let disk = resolve::disk(state, text)?;
    if disk.template {
        return Ok(disk);
    }
    Err(Refusal::new(Class::Precondition, Reason::NotATemplate, format!("disk {} is not a template", disk.name))
        .hint(format!("see sdm template list; for the disk: sdm disk show {}", disk.name)))
}

#[tonic::async_trait]
impl TemplateService for TemplateApi {
    async fn make_template(
        &self,
        request: Request<v1::MakeTemplateRequest>,
    ) -> Result<Response<v1::MakeTemplateResponse>, Status> {
        answer(self.make(request.into_inner()).await)
    }

    async fn delete_template(
        &self,
        request: Request<v1::DeleteTemplateRequest>,
    ) -> Result<Response<v1::DeleteTemplateResponse>, Status> {
        answer(self.delete(request.into_inner()).await)
    }

    async fn get_template(
        &self,
        request: Request<v1::GetTemplateRequest>,
    ) -> Result<Response<v1::GetTemplateResponse>, Status> {
        answer(self.get(request.into_inner()).await)
    }

    async fn list_templates(
        &self,
        request: Request<v1::ListTemplatesRequest>,
    ) -> Result<Response<v1::ListTemplatesResponse>, Status> {
        answer(self.list(request.into_inner()).await)
    }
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
