//! `sdm template`: manages read-only disks that linked clones share.

use super::common::submit::Change;
use super::disk::DiskFormat;
use super::disk::DiskResult;
use super::disk::Verb;
use crate::commands::common::JobMutation;
use crate::commands::common::confirm::Confirmation;
use crate::commands::common::labels::LabelConditions;
use crate::commands::common::labels::NewLabels;
use crate::commands::common::list_all;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::values::parse_name;
use crate::values::parse_optional_reference;
use crate::values::parse_reference;
use clap::Args;
use clap::Subcommand;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::template_service_client::TemplateServiceClient;

#[derive(Subcommand, Debug)]
#[command(defer = true)]
pub enum TemplateCommand {
    /// Create a template from a disk, leaving the disk unchanged
    Make(MakeTemplate),
    /// List templates
    List {
        /// Filter by domain name or id
        #[arg(long, value_name = "DOMAIN")]
        domain: Option<String>,
        #[command(flatten)]
        labels: LabelConditions,
    },
    /// Show a template and its linked clones
    Show {
        /// Template name or id
        template: String,
    },
    /// Delete a template that has no linked clones
    Delete(DeleteTemplate),
}

#[derive(Args, Debug)]
#[command(after_help = "Example: sdm template make web-01 web-template\n         sdm disk clone web-template web-07")]
pub struct MakeTemplate {
    /// Source disk name or id
    disk: String,
    /// Name of the template; disks and templates share one namespace
    name: String,
    /// Name or id of the target domain [default: the disk's domain]
    #[arg(long, value_name = "DOMAIN")]
    to: Option<String>,
    /// Format of the template [default: the disk's format]
    #[arg(long, value_enum, ignore_case = true)]
    format: Option<DiskFormat>,
    /// Use this snapshot (name or id) instead of the current content
    #[arg(long, value_name = "SNAPSHOT")]
    snapshot: Option<String>,
    /// One-line description
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    description: String,
    #[command(flatten)]
    labels: NewLabels,
    #[command(flatten)]
    change: Change<JobMutation>,
}

#[derive(Args, Debug)]
#[command(after_help = "Example: sdm template delete web-template")]
pub struct DeleteTemplate {
    /// Template name or id
    template: String,
    #[command(flatten)]
    confirmed: Confirmation,
    #[command(flatten)]
    change: Change,
}

impl TemplateCommand {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        match self {
            Self::Make(make) => make.run(context).await,
            Self::List { domain, labels } => list(context, domain.as_deref(), labels).await,
            Self::Show { template } => show(context, &parse_reference("TEMPLATE", &template)?).await,
            Self::Delete(delete) => delete.run(context).await,
        }
    }
}

impl MakeTemplate {
    async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;

        let request = v1::MakeTemplateRequest {
            header: Some(header.clone()),
            disk: parse_reference("DISK", &self.disk)?,
            name: parse_name("NAME", &self.name)?.into(),
            to_domain: parse_optional_reference("--to", self.to.as_deref())?,
            snapshot: parse_optional_reference("--snapshot", self.snapshot.as_deref())?,
            description: self.description.clone(),
            labels: self.labels.resolve(context).await?,
            format: self.format.map_or(v1::DiskFormat::Unspecified, v1::DiskFormat::from).into(),
        };
        let make = async |link| TemplateServiceClient::new(link).make_template(request.clone()).await;
        let txn = self.change.submit(context, &header, &format!("make template {}", self.name), make).await?;
        DiskResult::print(context, Verb::Change, txn).await
    }
}

impl DeleteTemplate {
    async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let template = parse_reference("TEMPLATE", &self.template)?;
        let request = v1::DeleteTemplateRequest { header: None, template };
        let send = async |header| {
            let request = v1::DeleteTemplateRequest { header: Some(header), ..request.clone() };
            context
                .cluster
                .call(async |link| TemplateServiceClient::new(link).delete_template(request.clone()).await)
                .await
        };
        self.confirmed.review_deletion(context, &request.template, &header, &send).await?;
        let label = format!("delete template {}", self.template);
        let ask = send(header.clone());
        let txn = self.change.submit_call(context, &header, &label, ask).await?;
        DiskResult::print(context, Verb::Delete, txn).await
    }
}

async fn list(context: &Context, domain: Option<&str>, labels: LabelConditions) -> Result<ExitCode, Failure> {
    let domain = parse_optional_reference("--domain", domain)?;
    let label_filter = labels.resolve(context).await?;
    let list = list_all(context, async |link, page| {
        let request = v1::ListTemplatesRequest { page, domain: domain.clone(), label_filter: label_filter.clone() };
        services::templates(link).list_templates(request).await
    });
    context.printer.print(&list.await?.sorted_by(|disk| &disk.name))
}

async fn show(context: &Context, template: &str) -> Result<ExitCode, Failure> {
    let request = v1::GetTemplateRequest { template: template.to_owned() };
    let get = async |link| services::templates(link).get_template(request.clone()).await;
    let answer = context.cluster.call(get).await?;
    let missing = || Failure::new(Class::NotFound, Reason::DiskNotFound, format!("there is no template {template}"));
    context.printer.print(&answer.template.ok_or_else(missing)?)
}
