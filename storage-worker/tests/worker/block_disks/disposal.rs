//! Discards and erases the extents of deleted volumes, and discards free ones.

use std::sync::Arc;

use futures_util::FutureExt;
use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_proto::block::Disposal;
use sdm_proto::block::NO_SLOT;
use sdm_proto::location::DomainRoot;
use sdm_proto::order::AdoptDomain;
use sdm_proto::order::DiscardExtents;
use sdm_proto::reason::Reason;
use sdm_proto::token::Token;
use sdm_storage_worker::execute::run_on;
use sdm_test_worker::DISCARDED;
use uuid::Uuid;

use super::Fixture;
use super::MARKER;
use super::MIB;
use super::placement_id;
use crate::fixture::done;
use crate::fixture::refusal;

const DATA: u8 = 7;
const BATCH: u128 = 9;

impl Fixture {
    async fn is_filled(&self, id: Token, byte: u8) -> bool {
        let bytes = self.allocation(id).extent_count() as usize * MIB;
        self.read_extents(id, bytes).await == vec![byte; bytes]
    }

    fn grant_batch(&self, extents: usize) -> Token {
        let id = self.allocate(placement_id(BATCH), extents);
        self.set_map(BATCH, &[id]);
        self.tables.lock().unwrap().allocations.get_mut(&id).unwrap().slot = NO_SLOT;
        id
    }

    fn discard_order(&self) -> Order {
        let domain = self.root(&[BATCH]);
        Order::DiscardExtents(DiscardExtents { domain, placement: placement_id(BATCH), attempt: Token::default() })
    }
}

#[tokio::test]
async fn only_the_last_user_of_a_volume_disposes_of_it() {
    for (discards, erases, left) in [(false, false, DATA), (true, false, DISCARDED), (false, true, 0)] {
        let fixture = Fixture { disposal: Disposal { discards, erases }, ..Fixture::new().await };
        let deleted = fixture.add_raw_disk(1, &vec![DATA; 3 * MIB]).await;
        let neighbor = fixture.add_raw_disk(2, &vec![DATA; 2 * MIB]).await;
        fixture.set_map(3, &[deleted]);
        done(fixture.delete(3).await);
        assert!(fixture.is_filled(deleted, DATA).await);
        fixture.set_map(3, &[]);
        done(fixture.delete(1).await);
        assert!(fixture.is_filled(deleted, left).await && fixture.is_filled(neighbor, DATA).await);
    }
}

#[tokio::test]
async fn an_erasure_is_complete_after_every_power_cut() {
    for call in 1.. {
        let fixture = Fixture { disposal: Disposal { discards: false, erases: true }, ..Fixture::new().await };
        let id = fixture.add_raw_disk(1, &vec![DATA; 3 * MIB]).await;
        let boots = fixture.storage.boots();
        fixture.storage.cut_power_at(call, Some(call));
        fixture.delete(1).await;
        let is_cut = fixture.storage.boots() > boots;
        fixture.storage.crash();
        assert!(!fixture.is_published(1).await || fixture.is_filled(id, DATA).await, "call {call}");
        done(fixture.delete(1).await);
        fixture.storage.crash();
        assert!(fixture.is_filled(id, 0).await, "call {call}");
        if !is_cut {
            assert!(call > 10);
            break;
        }
    }
}

#[tokio::test]
async fn a_deletion_leaves_the_extents_that_have_no_record() {
    let fixture = Fixture::new().await;
    let id = fixture.add_raw_disk(1, &vec![DATA; MIB]).await;
    let unused = fixture.allocate(Uuid::nil(), 1);
    let run = fixture.allocation(unused).runs[0];
    fixture.tables.lock().unwrap().allocations.get_mut(&id).unwrap().append(run);
    done(fixture.delete(1).await);
    assert!(fixture.is_filled(unused, MARKER).await);
}

#[tokio::test]
async fn the_deletion_of_an_interrupted_batch_leaves_no_record() {
    let fixture = Fixture::new().await;
    let disk = fixture.add_raw_disk(1, &vec![DATA; MIB]).await;
    let batch = fixture.grant_batch(3);
    for call in 1.. {
        let boots = fixture.storage.boots();
        fixture.storage.cut_power_at(call, Some(call));
        fixture.run(fixture.discard_order()).await;
        let is_cut = fixture.storage.boots() > boots;
        fixture.storage.crash();
        if is_cut {
            done(fixture.delete(BATCH).await);
        }
        let page = fixture.scan(None).await;
        assert_eq!((page.placements.len(), page.damaged.len()), (1, 0), "call {call}");
        if !is_cut {
            break;
        }
    }
    assert!(fixture.is_filled(batch, DISCARDED).await && fixture.is_filled(disk, DATA).await);
}

#[tokio::test]
async fn a_volume_that_the_cluster_does_not_know_is_not_discarded() {
    let fixture = Fixture::new().await;
    let restored = fixture.add_raw_disk(1, &vec![DATA; MIB]).await;
    let batch = fixture.grant_batch(1);
    let run = fixture.allocation(restored).runs[0];
    fixture.tables.lock().unwrap().allocations.get_mut(&batch).unwrap().append(run);
    assert_eq!(refusal(fixture.run(fixture.discard_order()).await).code, Reason::EvidenceMismatch);
    assert_eq!(refusal(fixture.delete(BATCH).await).code, Reason::EvidenceMismatch);
    assert!(fixture.read(1).await == vec![DATA; MIB]);
}

#[tokio::test]
async fn a_discard_stops_when_a_restored_cluster_takes_the_domain() {
    let fixture = Fixture::new().await;
    let batch = fixture.grant_batch(2);
    let storage = fixture.storage.clone();
    let old = fixture.root.clone();
    // The order reports its first progress after it has written the records.
    let take_over = move |_| {
        let domain = DomainRoot { cluster: Uuid::from_u128(99), epoch: old.epoch + 1, ..old.clone() };
        let order = Order::AdoptDomain(AdoptDomain { domain, from: vec![old.cluster], attempt: "2-1-0".to_owned() });
        done(run_on(&storage, order, OrderContext::silent()).now_or_never().unwrap());
    };
    let context = OrderContext { progress: Arc::new(take_over), ..fixture.context() };
    let luns = fixture.luns().await;
    let outcome = run_on(&fixture.storage, fixture.discard_order(), context).await;
    assert_eq!(refusal(outcome).code, Reason::OtherClustersDomain);
    for extent in fixture.allocation(batch).extents() {
        assert!(luns.extent(extent).unwrap().read().unwrap() == vec![MARKER; MIB]);
    }
    assert_eq!(fixture.scan(None).await.placements.len(), 1, "the new cluster must not take the batch for free");
}

#[tokio::test]
async fn a_damaged_record_in_a_batch_is_left_to_an_operator() {
    let fixture = Fixture::new().await;
    let batch = fixture.grant_batch(1);
    let (_, record) = fixture.luns().await.records(fixture.allocation(batch).runs[0]).remove(0);
    record.write(b"damaged").unwrap();
    assert_eq!(refusal(fixture.run(fixture.discard_order()).await).code, Reason::EvidenceMismatch);
    assert_eq!(refusal(fixture.delete(BATCH).await).code, Reason::EvidenceMismatch);
    assert!(record.read().unwrap().starts_with(b"damaged") && fixture.is_filled(batch, MARKER).await);
}

#[tokio::test]
async fn no_data_is_destroyed_while_a_lun_has_no_label() {
    let mut fixture = Fixture { disposal: Disposal { discards: true, erases: true }, ..Fixture::new().await };
    let id = fixture.add_raw_disk(1, &vec![DATA; MIB]).await;
    fixture.storage.erase_lun_start(super::LUNS[1].0.as_ref(), 4096).unwrap();
    assert_eq!(refusal(fixture.delete(1).await).code, Reason::LunDamaged);
    fixture.disposal.erases = false;
    done(fixture.delete(1).await);
    assert!(fixture.is_filled(id, DATA).await);
}
