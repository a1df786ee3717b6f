//! Reports the disks that differed from their old leaves after a sync's active commit.

use crate::state::State;
use crate::tables::gc::garbage::Garbage;
use crate::tables::gc::garbage::LostWrites;
use sdm_proto::human::bytes_text;
use sdm_proto::ids::TxnId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

fn all(state: &State) -> impl Iterator<Item = (&Garbage, &LostWrites)> {
    let rows = state.index.lost_writes.iter().filter_map(|id| state.garbage.get(id));
    rows.filter_map(|row| Some((row, row.lost_writes.as_deref()?)))
}

/// The error with which the sync ends that has found them.
pub(crate) fn refusal(state: &State, garbage: &Garbage) -> Option<Refusal> {
    let lost = garbage.lost_writes.as_deref()?;
    Some(Refusal::new(Class::Internal, Reason::WritesLost, message(state, garbage, lost)).hint(hint(garbage, lost)))
}

/// The same for the writes that this transaction has lost.
pub(crate) fn refusal_of(state: &State, txn: TxnId) -> Option<Refusal> {
    all(state).find(|(garbage, _)| garbage.txn == txn).and_then(|(garbage, _)| refusal(state, garbage))
}

/// A message and a hint for each old leaf that is still held.
#[must_use]
pub fn errors(state: &State) -> Vec<(String, String)> {
    all(state).map(|(garbage, lost)| (message(state, garbage, lost), hint(garbage, lost))).collect()
}

fn message(state: &State, garbage: &Garbage, lost: &LostWrites) -> String {
    let id = lost.difference.disk;
    let disk = state.disks.get(&id).map_or_else(|| format!("disk {id}"), |disk| format!("disk {}", disk.name));
    let txn = garbage.txn;
    match lost.difference.bytes {
        Some(bytes) => format!(
            "{disk} lacks {} of its guest's writes, which QEMU's active commit lost in transaction {txn}",
            bytes_text(bytes)
        ),
        None => format!(
            "{disk} may lack writes of its guest, because it could not be read for the comparison after QEMU's active \
             commit in transaction {txn}"
        ),
    }
}

fn hint(garbage: &Garbage, lost: &LostWrites) -> String {
    let id = garbage.id;
    let recovery = match garbage.reader.as_ref().zip(lost.point.as_ref()) {
        Some((replica, point)) => format!(
            "the held point {point} has all writes up to that moment: `sdm replica restore {replica} --point {point} --to \
             DOMAIN`"
        ),
        None => format!(
            "the old chain has all writes up to that moment: `sdm gc show {id}` names its directory, from which qemu-img \
             convert can copy its leaf"
        ),
    };
    format!(
        "stop the VM; {recovery}; copy newer files from the damaged disk; correct worker.qemu_backports or upgrade QEMU \
         on all hosts; only then release the old chain: `sdm gc unhold {id}`"
    )
}
