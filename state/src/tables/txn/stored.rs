//! The stored form of a transaction. Row hashes cover these bytes, so the names, the order and the skipped defaults of
//! the fields must not change.

use crate::tables::domain_catalog::Handover;
use crate::tables::tasks::Task;
use crate::tables::txn::Built;
use crate::tables::txn::DiscardProgress;
use crate::tables::txn::Event;
use crate::tables::txn::Fencing;
use crate::tables::txn::Inheritance;
use crate::tables::txn::Marker;
use crate::tables::txn::Phase;
use crate::tables::txn::Preparation;
use crate::tables::txn::Progress;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::live::Live;
use crate::tables::work::Work;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::Text;
use sdm_proto::token::Token;
use sdm_proto::values::Rate;
use sdm_proto::values::labels::Labels;
use serde::Deserialize;
use serde::Serialize;
use serde::Serializer;
use std::borrow::Cow;

/// A [`Txn`] with one field for each kind of [`Progress`]. It borrows the row, which is hashed on every change.
#[derive(Serialize, Deserialize)]
pub(super) struct StoredTxn<'t> {
    id: TxnId,
    request_hash: [u8; 32],
    initiator: Cow<'t, str>,
    reason: Cow<'t, str>,
    spec: Cow<'t, Spec>,
    summary: Cow<'t, Text>,
    objects: Cow<'t, [String]>,
    began_ms: u64,
    began_index: u64,
    #[serde(default)]
    began_unix_ms: u64,
    finished_ms: u64,
    changed_index: u64,
    phase: Cow<'t, Phase>,
    lock: Option<u64>,
    marker: Option<Cow<'t, Marker>>,
    step: Option<Cow<'t, Work>>,
    job: Option<u64>,
    #[serde(default)]
    attempts: u32,
    #[serde(default)]
    last_error: Option<Cow<'t, Text>>,
    history: Cow<'t, [Event]>,
    #[serde(default, skip_serializing_if = "Option::is_none", rename = "under")]
    client_lock: Option<Token>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    vouched_by: Option<u64>,
    #[serde(default, skip_serializing_if = "crate::tables::is_zero")]
    stage: u32,
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    built: Cow<'t, [Built]>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    fencing: Option<Cow<'t, Fencing>>,
    #[serde(default, skip_serializing_if = "Option::is_none", rename = "ending")]
    pending_abort: Option<Cow<'t, Refusal>>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not", rename = "measures")]
    is_measuring: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    handover: Option<Cow<'t, Handover>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    preparation: Option<Preparation>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    earlier_placement: Option<PlacementId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    adopted_orphans: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    inheritance: Option<Inheritance>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    paused: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    limit: Option<Rate>,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    labels: Cow<'t, Labels>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    live: Option<Cow<'t, Live>>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    commits_down: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    discard: Option<DiscardProgress>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    task: Option<Cow<'t, Task>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    task_id: Option<TxnId>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    discards_saves: bool,
}

impl Serialize for Txn {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let row = StoredTxn {
            id: self.id,
            request_hash: self.request_hash,
            initiator: Cow::Borrowed(&self.initiator),
            reason: Cow::Borrowed(&self.reason),
            spec: Cow::Borrowed(&self.spec),
            summary: Cow::Borrowed(&self.summary),
            objects: Cow::Borrowed(&self.objects),
            began_ms: self.began_ms,
            began_index: self.began_index,
            began_unix_ms: self.began_unix_ms,
            finished_ms: self.finished_ms,
            changed_index: self.changed_index,
            phase: Cow::Borrowed(&self.phase),
            lock: self.lock,
            marker: self.marker.as_ref().map(Cow::Borrowed),
            step: self.step.as_ref().map(Cow::Borrowed),
            job: self.job,
            attempts: self.attempts,
            last_error: self.last_error.as_ref().map(Cow::Borrowed),
            history: Cow::Borrowed(&self.history),
            client_lock: self.client_lock,
            vouched_by: self.vouched_by,
            stage: self.stage(),
            built: Cow::Borrowed(&self.built),
            fencing: self.fencing.as_ref().map(Cow::Borrowed),
            pending_abort: self.pending_abort.as_ref().map(Cow::Borrowed),
            is_measuring: self.is_measuring(),
            handover: self.handover().map(Cow::Borrowed),
            preparation: self.preparation(),
            earlier_placement: self.earlier_placement,
            adopted_orphans: self.adopted_orphans,
            inheritance: self.inheritance,
            paused: self.paused,
            limit: self.limit,
            labels: Cow::Borrowed(&self.labels),
            live: self.live().map(Cow::Borrowed),
            commits_down: self.commits_down,
            discard: self.discard(),
            task: self.task().map(Cow::Borrowed),
            task_id: self.task_id,
            discards_saves: self.discards_saves,
        };
        row.serialize(serializer)
    }
}

impl TryFrom<StoredTxn<'_>> for Txn {
    type Error = String;

    fn try_from(row: StoredTxn<'_>) -> Result<Self, String> {
        let progress = match (row.stage, row.preparation, row.is_measuring, row.handover, row.live, row.discard) {
            (0, None, false, None, None, None) if let Some(task) = row.task => {
                Progress::Task(Box::new(task.into_owned()))
            }
            (stage, None, false, None, None, None) => Progress::Stage(stage),
            (0, Some(preparation), false, None, None, None) => Progress::Preparing(preparation),
            (0, None, true, None, None, None) => Progress::Measuring,
            (0, None, false, Some(handover), None, None) => Progress::Handover(handover.into_owned()),
            (0, None, false, None, Some(live), None) => Progress::Live(Box::new(live.into_owned())),
            (0, None, false, None, None, Some(discard)) => Progress::Discard(discard),
            _ => return Err(format!("transaction {} has more than one kind of progress", row.id)),
        };
        Ok(Self {
            progress,
            id: row.id,
            request_hash: row.request_hash,
            initiator: row.initiator.into_owned(),
            reason: row.reason.into_owned(),
            spec: row.spec.into_owned(),
            summary: row.summary.into_owned(),
            objects: row.objects.into_owned(),
            began_ms: row.began_ms,
            began_index: row.began_index,
            began_unix_ms: row.began_unix_ms,
            finished_ms: row.finished_ms,
            changed_index: row.changed_index,
            phase: row.phase.into_owned(),
            lock: row.lock,
            marker: row.marker.map(Cow::into_owned),
            step: row.step.map(Cow::into_owned),
            job: row.job,
            attempts: row.attempts,
            last_error: row.last_error.map(Cow::into_owned),
            history: row.history.into_owned(),
            client_lock: row.client_lock,
            vouched_by: row.vouched_by,
            built: row.built.into_owned(),
            fencing: row.fencing.map(Cow::into_owned),
            pending_abort: row.pending_abort.map(Cow::into_owned),
            earlier_placement: row.earlier_placement,
            adopted_orphans: row.adopted_orphans,
            inheritance: row.inheritance,
            commits_down: row.commits_down,
            paused: row.paused,
            limit: row.limit,
            labels: row.labels.into_owned(),
            task_id: row.task_id,
            discards_saves: row.discards_saves,
        })
    }
}
