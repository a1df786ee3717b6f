//! The state in a snapshot's file: all of it is read, checked and built in one pass. To decode a row and to hash it needs
//! nothing of the state, so another thread does that beside the one that reads and builds.

use super::format::Header;
use super::format::SnapshotError;
use super::format::SnapshotReader;
use crate::disk::FileReader;
use sdm_state::DecodedRow;
use sdm_state::State;
use sdm_state::encoding::envelope::EnvelopeError;
use std::sync::mpsc::Receiver;
use std::sync::mpsc::Sender;
use std::sync::mpsc::channel;
use std::thread::Builder;
use std::thread::scope;

/// A smaller file is loaded before a thread would be of use. (Simulations have smaller ones, and one thread.)
const BESIDE_BYTES: u64 = 16 << 20;

/// Bytes of rows that change hands at once, and one row more.
const BATCH_BYTES: usize = 256 << 10;

/// Batches that are on their way: enough that neither side waits.
const BATCHES_AHEAD: usize = 4;

/// What a file held.
#[derive(Debug)]
pub(crate) struct Contents {
    pub(crate) header: Header,
    /// The hash in the footer.
    pub(crate) hash: [u8; 32],
    pub(crate) state: State,
}

/// Reads and checks a whole file. Blocks.
pub(crate) fn read_contents(file: &dyn FileReader) -> Result<Contents, SnapshotError> {
    let mut reader = SnapshotReader::begin(file)?;
    let state = if file.len()? < BESIDE_BYTES { State::from_rows(&mut reader) } else { decoded_beside(&mut reader) };
    // What the file says counts first: rows that end early are its fault, not the state's.
    let (header, hash) = reader.finish()?;
    let state = state?;
    if state.hash() != header.state_hash {
        return Err(SnapshotError::Damaged("its rows do not make the state that was saved"));
    }
    Ok(Contents { header, hash, state })
}

type Raw = Vec<Vec<u8>>;
type Decoded = Vec<Result<DecodedRow, EnvelopeError>>;

fn decoded_beside(reader: &mut SnapshotReader<'_>) -> Result<State, EnvelopeError> {
    scope(|threads| {
        let (raw, to_decode) = channel::<Raw>();
        let (done, decoded) = channel::<Decoded>();
        let beside = Builder::new().name("snapshot-rows".to_owned()).spawn_scoped(threads, move || {
            for rows in to_decode {
                // Nobody builds any more: a row could not be decoded.
                if done.send(rows.iter().map(|row| DecodedRow::decode(row)).collect()).is_err() {
                    break;
                }
            }
        });
        match beside {
            Ok(_) => State::from_decoded(Beside { reader, raw, decoded, ahead: 0 }.flatten()),
            // A host short of threads is no reason not to start.
            Err(_) => State::from_rows(reader),
        }
    })
}

/// Batches of rows in their order, decoded by a thread that is always some batches ahead.
struct Beside<'a, 'f> {
    reader: &'a mut SnapshotReader<'f>,
    raw: Sender<Raw>,
    decoded: Receiver<Decoded>,
    /// How many batches are there or on their way.
    ahead: usize,
}

impl Beside<'_, '_> {
    fn batch(&mut self) -> Raw {
        let (mut rows, mut bytes) = (Raw::new(), 0);
        while bytes < BATCH_BYTES
            && let Some(row) = self.reader.next()
        {
            bytes += row.len();
            rows.push(row);
        }
        rows
    }
}

impl Iterator for Beside<'_, '_> {
    type Item = Decoded;

    fn next(&mut self) -> Option<Decoded> {
        while self.ahead < BATCHES_AHEAD {
            let rows = self.batch();
            if rows.is_empty() || self.raw.send(rows).is_err() {
                break;
            }
            self.ahead += 1;
        }
        self.ahead = self.ahead.checked_sub(1)?;
        self.decoded.recv().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SimulatedDisk;
    use crate::StateView;
    use crate::snapshot::SnapshotHeader;
    use crate::snapshot::SnapshotWriter;
    use sdm_proto::ids::ClusterId;
    use sdm_proto::ids::PoolId;
    use sdm_state::command::AddMember;
    use sdm_state::command::Found;
    use sdm_state::fill::Fill;
    use sdm_state::tables::settings::Settings;
    use uuid::Uuid;

    /// Volumes of 260 bytes each: more than are on their way at once.
    const VOLUMES: u64 = 10_000;

    fn view() -> StateView {
        let found = Found {
            cluster_id: ClusterId::from_uuid(Uuid::from_u128(1)),
            pool_id: PoolId::from_uuid(Uuid::from_u128(2)),
            epoch: 1,
            member: AddMember {
                name: "a".parse().expect("a name"),
                address: "a:7400".to_owned(),
                incarnation: "one".to_owned(),
                version: "test".to_owned(),
                feature_level_max: 1,
            },
            settings: Settings::default(),
        };
        let fill = Fill { volumes: VOLUMES, disks: VOLUMES / 10, domains: 2, waiting: 0 };
        StateView { state: fill.state(found).expect("a state"), ..StateView::default() }
    }

    fn written(rows: impl Iterator<Item = Vec<u8>>, view: &StateView) -> Box<dyn FileReader> {
        let disk = SimulatedDisk::new().start();
        let file = disk.snapshots.create("rows").expect("a file");
        let mut writer = SnapshotWriter::begin(file, &SnapshotHeader::of(view)).expect("written");
        rows.for_each(|row| writer.row(&row).expect("written"));
        writer.finish().expect("written");
        disk.snapshots.open("rows").expect("there")
    }

    #[test]
    fn rows_that_are_decoded_beside_make_the_same_state() {
        let view = view();
        let file = written(view.state.to_rows(), &view);
        let mut reader = SnapshotReader::begin(file.as_ref()).expect("readable");
        let state = decoded_beside(&mut reader).expect("a state");
        reader.finish().expect("whole");
        assert_eq!(state.hash(), view.state.hash());
        let volume = *view.state.volumes.iter().next_back().expect("some").0;
        assert_eq!(state.users_of(volume).collect::<Vec<_>>(), view.state.users_of(volume).collect::<Vec<_>>());
    }

    #[test]
    fn a_row_that_cannot_be_decoded_beside_is_told() {
        let view = view();
        let damaged = view.state.to_rows().enumerate().map(|(number, row)| match number {
            6_000 => row[..row.len() / 2].to_vec(),
            _ => row,
        });
        let file = written(damaged, &view);
        let mut reader = SnapshotReader::begin(file.as_ref()).expect("readable");
        let read = decoded_beside(&mut reader);
        assert!(matches!(read, Err(EnvelopeError::Unreadable { .. })), "{:?}", read.map(|state| state.hash()));
    }
}
