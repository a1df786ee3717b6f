//! Shows what an attach would do with the disks that oVirt created or changed. A worker reads them page by page, and the state's
//! own rules name and check them on a copy of the state.

use crate::consensus::core::Core;
use crate::request::call::Call;
use crate::request::worker_call;
use crate::request::worker_call::WorkerAddress;
use crate::services::domain::lifecycle;
use sdm_proto::ovirt::ImagePage;
use sdm_proto::ovirt::OvirtImage;
use sdm_proto::ovirt::unreadable_images;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::to_status;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::v1;
use sdm_state::AdoptionPreview;
use sdm_state::ImageFate;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

type Outgoing = mpsc::Sender<Result<v1::SurveyDomainResponse, Status>>;

pub(crate) type SurveyStream = ReceiverStream<Result<v1::SurveyDomainResponse, Status>>;

/// Runs the survey in the background until it ends or the client disconnects.
pub(crate) async fn survey_domain(core: &Core, request: v1::SurveyDomainRequest) -> Result<SurveyStream, Refusal> {
    let mut request = request.attach.unwrap_or_default();
    let (id, name, from_pool) = lifecycle::parse_attach(&mut request)?;
    let view = Call::begin(core).read().await?;
    let found = lifecycle::read_catalog(core, &view.state, &request, id).await?;
    let worker = found.worker.clone();
    let attach = lifecycle::attached(&request, name, from_pool, found)?;
    let inspect =
        wire::InspectDomainRequest { survey: true, ..lifecycle::inspection(&view.state, &request, attach.domain) };
    let preview = AdoptionPreview::new(&view.state, attach);
    let ((to, stream), core) = (mpsc::channel(1), core.clone());
    tokio::spawn(async move {
        let ended = tokio::select! {
            biased;
            () = to.closed() => return,
            // A stream that just ended would look like a complete list.
            () = core.closing().cancelled() => {
                Err(Refusal::new(Class::Unavailable, Reason::TryAgain, "the member is shutting down").hint("try again"))
            }
            ended = send_pages(&core, &worker, inspect, preview, &to) => ended,
        };
        if let Err(refusal) = ended {
            // The client may have disconnected.
            let _ = to.send(Err(to_status(&refusal))).await;
        }
    });
    Ok(ReceiverStream::new(stream))
}

async fn send_pages(
    core: &Core,
    (worker, address): &WorkerAddress,
    mut inspect: wire::InspectDomainRequest,
    mut preview: AdoptionPreview,
    to: &Outgoing,
) -> Result<(), Refusal> {
    loop {
        let request = inspect.clone();
        let answer = worker_call::ask(core, *worker, address, async |mut client| client.inspect_domain(request).await);
        let survey = answer.await?.survey;
        // A worker of the first release adopts nothing.
        if survey.is_empty() {
            return Ok(());
        }
        let page: ImagePage = serde_json::from_str(&survey).map_err(|error| unreadable_images(&error))?;
        let images = page.images.into_iter().filter_map(|image| Some(present(preview.add(&image)?, image))).collect();
        let is_sent = to.send(Ok(v1::SurveyDomainResponse { images })).await.is_ok();
        match page.next_after.filter(|after| is_sent && *after > inspect.after) {
            Some(after) => inspect.after = after,
            None => return Ok(()),
        }
    }
}

fn present(fate: ImageFate, mut image: OvirtImage) -> v1::SurveyedImage {
    let disk = match fate.disk {
        Ok(disk) => disk,
        Err(problem) => {
            let entry = image.name;
            let state = "skipped".to_owned();
            let alias = image.alias;
            return v1::SurveyedImage { entry, state, problem, alias, ..Default::default() };
        }
    };
    let replaced = fate.replaced_ids.iter().map(|id| format!("id {id} is in another domain, so it is replaced here"));
    image.notes.extend(replaced);
    let leaf = image.chain.last();
    v1::SurveyedImage {
        entry: image.name,
        state: if fate.illegal.is_some() { "illegal" } else { "legal" }.to_owned(),
        problem: fate.illegal.unwrap_or_default(),
        disk_id: disk.id.to_string(),
        name: disk.name.to_string(),
        alias: image.alias,
        disk_type: image.disk_type.code().to_owned(),
        template: disk.template,
        format: if leaf.is_some_and(|leaf| leaf.qcow2) { "qcow2" } else { "raw" }.to_owned(),
        virtual_size: leaf.map_or(0, |leaf| leaf.virtual_size),
        volume_ids: disk.volumes.iter().map(ToString::to_string).collect(),
        notes: image.notes,
    }
}
