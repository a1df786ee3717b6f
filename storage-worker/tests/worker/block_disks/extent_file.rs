//! Compares a volume on scattered extents with a vector of bytes.

use sdm_host_io::driver::DomainFile;

use super::Fixture;
use super::MIB;
use super::content;
use super::placement_id;
use super::publish;
use crate::fixture::VOLUME;
use crate::fixture::noise;

struct Model {
    bytes: Vec<u8>,
    random: u64,
}

impl Model {
    fn below(&mut self, limit: usize) -> usize {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) as usize % limit
    }

    /// Writes, extends or reads, often at the end of the file or across the end of an extent.
    fn step(&mut self, file: &dyn DomainFile) {
        let mut offset = match self.below(3) {
            0 => self.bytes.len().saturating_sub(self.below(100)),
            1 => (MIB * self.below(self.bytes.len() / MIB + 2)).saturating_sub(self.below(9000)),
            _ => self.below(self.bytes.len() + 200_000),
        };
        let limit = [100, 10_000, 100_000][self.below(3)];
        let mut length = 1 + self.below(limit);
        if self.below(2) == 0 {
            (offset, length) = (offset / 4096 * 4096, length.next_multiple_of(4096));
        }
        let (end, size) = (offset + length, self.bytes.len());
        let action = self.below(4);
        if action == 0 {
            let mut found = vec![1; length];
            let read = file.read_at(&mut found, offset as u64).unwrap();
            assert!(found[..read] == self.bytes[offset.min(size)..end.min(size)], "{length} bytes at {offset}");
            return;
        }
        self.bytes.extend_from_slice(&vec![0; end.saturating_sub(size)]);
        if action == 1 {
            file.extend_to(end as u64).unwrap();
        } else {
            let data = noise(length, self.random);
            file.write_at(&data, offset as u64).unwrap();
            self.bytes[offset..end].copy_from_slice(&data);
        }
        assert_eq!(file.stat().unwrap().bytes, self.bytes.len() as u64);
    }
}

#[tokio::test]
async fn a_volume_behaves_like_a_file_and_shows_no_earlier_bytes() {
    for seed in 0..4 {
        let fixture = Fixture::new().await;
        let id = fixture.grant(1, 1);
        let mut model = Model { bytes: Vec::new(), random: seed };
        let (domain, order) = (fixture.open(1).await, fixture.raw_placement(1));
        let attempt = domain.begin(&order).await.unwrap();
        let file = attempt.create_volume(VOLUME).await.unwrap();
        for step in 0..30 {
            model.step(&*file);
            if step % 12 == 11 {
                file.sync().unwrap();
            }
        }
        assert!(content(&*file) == model.bytes, "seed {seed}");
        assert_eq!(file.stat().unwrap().allocated_bytes, model.bytes.len().next_multiple_of(MIB) as u64);
        publish(attempt, &*file).await;
        fixture.storage.crash();
        assert!(fixture.read_extents(id, model.bytes.len()).await == model.bytes, "seed {seed}");

        for round in 0..8 {
            let file = fixture.open(1).await.change_volume(placement_id(1), VOLUME).await.unwrap();
            for _ in 0..5 {
                model.step(&*file);
            }
            file.sync().unwrap();
            assert!(fixture.read_extents(id, model.bytes.len()).await == model.bytes, "seed {seed}, round {round}");
            let synced = model.bytes.clone();
            for _ in 0..3 {
                model.step(&*file);
            }
            fixture.storage.crash_torn(model.random);
            let found = fixture.read(1).await;
            assert_eq!(found.len(), synced.len());
            for ((block, old), new) in found.chunks(4096).zip(synced.chunks(4096)).zip(model.bytes.chunks(4096)) {
                assert!(block == old || new.starts_with(block), "seed {seed}, round {round}");
            }
            model.bytes = found;
        }
    }
}

#[tokio::test]
async fn an_append_whose_length_was_lost_does_not_reappear() {
    let fixture = Fixture::new().await;
    fixture.add_raw_disk(1, b"kept").await;
    let file = fixture.open(1).await.change_volume(placement_id(1), VOLUME).await.unwrap();
    file.write_at(b"lost", 4).unwrap();
    let file = fixture.open(1).await.change_volume(placement_id(1), VOLUME).await.unwrap();
    file.extend_to(8).unwrap();
    assert_eq!(content(&*file), b"kept\0\0\0\0");
}

#[tokio::test]
async fn a_sync_never_zeroes_what_another_thread_writes() {
    let fixture = Fixture::new().await;
    fixture.grant(1, 1);
    let (domain, order) = (fixture.open(1).await, fixture.raw_placement(1));
    let file = domain.begin(&order).await.unwrap().create_volume(VOLUME).await.unwrap();
    let image = noise(3 * MIB, 1);
    std::thread::scope(|scope| {
        // Each thread fills the gaps that the syncs of the others zero. The chunks of 10,000 bytes share blocks.
        for thread in 0..3 {
            let (file, image) = (&file, &image);
            scope.spawn(move || {
                for (offset, chunk_bytes) in [(0, 10_000), (MIB, 16_384)] {
                    let chunks = image[offset..offset * 2 + MIB].chunks(chunk_bytes).enumerate().rev();
                    for (index, chunk) in chunks.filter(|(index, _)| index % 3 == thread) {
                        file.write_at(chunk, (offset + index * chunk_bytes) as u64).unwrap();
                        if index % 16 == 0 {
                            file.sync().unwrap();
                        }
                    }
                }
            });
        }
    });
    assert!(content(&*file) == image);
}

#[tokio::test]
async fn handles_share_their_state_and_a_failed_flush() {
    let fixture = Fixture::new().await;
    fixture.add_raw_disk(1, b"old").await;
    let domain = fixture.open(1).await;
    let reader = domain.open_volume(placement_id(1), VOLUME).await.unwrap();
    assert!(reader.write_at(b"x", 0).is_err());
    let modified = reader.stat().unwrap().modified;
    let writer = domain.change_volume(placement_id(1), VOLUME).await.unwrap();
    writer.write_at(b" and new", 3).unwrap();
    assert_eq!(content(&*reader), b"old and new");
    assert_ne!(reader.stat().unwrap().modified, modified);

    fixture.storage.fail("fsync", 0, 5);
    assert_eq!(writer.sync().unwrap_err().operation, "fsync");
    fixture.storage.heal();
    assert!(writer.sync().is_err() && reader.read_at(&mut [0], 0).is_err());
    assert_eq!(fixture.read(1).await, b"old");
}
