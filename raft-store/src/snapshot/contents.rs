//! Loads the state from a snapshot file in one pass. For large files, a second thread decodes and hashes the rows.

use super::format::FORMAT_MIN;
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

/// Smaller files are decoded on the calling thread. Simulations, which have one thread, stay below this size.
const PARALLEL_BYTES_MIN: u64 = 16 << 20;

/// Approximate size of a batch of rows.
const BATCH_BYTES: usize = 256 << 10;

/// Batches in flight, enough that neither thread waits.
const BATCHES_AHEAD: usize = 4;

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
    let state =
        if file.len()? < PARALLEL_BYTES_MIN { State::from_rows(&mut reader) } else { decode_in_parallel(&mut reader) };
    // File errors come first, because a corrupt file also causes row errors.
    let (header, hash) = reader.finish()?;
    if header.format < FORMAT_MIN && !state.as_ref().is_ok_and(|state| state.meta.cluster_id.is_none()) {
        return Err(SnapshotError::Older(header.format));
    }
    let state = state?;
    if state.stored_hash() != header.state_hash {
        return Err(SnapshotError::Damaged("its rows do not match the recorded state hash"));
    }
    Ok(Contents { header, hash, state })
}

type Raw = Vec<Vec<u8>>;
type Decoded = Vec<Result<DecodedRow, EnvelopeError>>;

fn decode_in_parallel(reader: &mut SnapshotReader<'_>) -> Result<State, EnvelopeError> {
    scope(|threads| {
        let (raw, to_decode) = channel::<Raw>();
        let (done, decoded) = channel::<Decoded>();
        let beside = Builder::new().name("snapshot-rows".to_owned()).spawn_scoped(threads, move || {
            for rows in to_decode {
                // The receiver stops after a row fails to decode.
                if done.send(rows.iter().map(|row| DecodedRow::decode(row)).collect()).is_err() {
                    break;
                }
            }
        });
        match beside {
            Ok(_) => State::from_decoded(ParallelDecoder { reader, raw, decoded, ahead: 0 }.flatten()),
            // If no thread can be started, decode on this one.
            Err(_) => State::from_rows(reader),
        }
    })
}

/// Yields batches of rows in order, decoded ahead by the second thread.
struct ParallelDecoder<'a, 'f> {
    reader: &'a mut SnapshotReader<'f>,
    raw: Sender<Raw>,
    decoded: Receiver<Decoded>,
    /// Batches in flight.
    ahead: usize,
}

impl ParallelDecoder<'_, '_> {
    fn batch(&mut self) -> Raw {
        let mut rows = Raw::new();
        let mut bytes = 0;
        while bytes < BATCH_BYTES
            && let Some(row) = self.reader.next()
        {
            bytes += row.len();
            rows.push(row);
        }
        rows
    }
}

impl Iterator for ParallelDecoder<'_, '_> {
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
    use crate::MemberDisk;
    use crate::StateView;
    use crate::snapshot::SnapshotHeader;
    use crate::snapshot::SnapshotWriter;
    use sdm_proto::ids::ClusterId;
    use sdm_proto::ids::PoolId;
    use sdm_state::command::AddMember;
    use sdm_state::command::Found;
    use sdm_state::fill::Fill;
    use sdm_state::tables::cluster::members::FEATURE_LEVEL_MAX;
    use sdm_state::tables::cluster::settings::Settings;
    use uuid::Uuid;

    /// At 260 bytes per volume, this exceeds the batches in flight.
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
                feature_level_max: FEATURE_LEVEL_MAX,
            },
            settings: Settings::default(),
        };
        let fill = Fill { volumes: VOLUMES, disks: VOLUMES / 10, domains: 2, waiting: 0 };
        StateView { state: fill.state(found).expect("a state"), ..StateView::default() }
    }

    async fn written(rows: impl Iterator<Item = Vec<u8>>, view: &StateView) -> Box<dyn FileReader> {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let disk = MemberDisk::open(dir.path()).await.expect("a new directory opens");
        let file = disk.snapshots.create("rows").expect("a file");
        let mut writer = SnapshotWriter::begin(file, &SnapshotHeader::of(view)).expect("written");
        for row in rows {
            writer.row(&row).expect("written");
        }
        writer.finish().expect("written");
        disk.snapshots.open("rows").expect("there")
    }

    #[tokio::test]
    async fn parallel_decoding_gives_same_state() {
        let view = view();
        let file = written(view.state.to_rows(), &view).await;
        let mut reader = SnapshotReader::begin(file.as_ref()).expect("readable");
        let state = decode_in_parallel(&mut reader).expect("a state");
        reader.finish().expect("whole");
        assert_eq!(state.hash(), view.state.hash());
        let volume = *view.state.volumes.iter().next_back().expect("some").0;
        assert_eq!(state.users_of(volume).collect::<Vec<_>>(), view.state.users_of(volume).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn parallel_decoding_reports_bad_row() {
        let view = view();
        let damaged = view.state.to_rows().enumerate().map(|(number, row)| match number {
            6_000 => row[..row.len() / 2].to_vec(),
            _ => row,
        });
        let file = written(damaged, &view).await;
        let mut reader = SnapshotReader::begin(file.as_ref()).expect("readable");
        let read = decode_in_parallel(&mut reader);
        assert!(matches!(read, Err(EnvelopeError::Unreadable { .. })), "{:?}", read.map(|state| state.hash()));
    }
}
