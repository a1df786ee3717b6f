//! Compares sets of log indexes, and searches over overlapping and damaged archives, with simple models.

use super::faults::edit;
use super::faults::files_below;
use crate::synthetic_history::open_archive;
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use sdm_proto::wire::v1::ClusterEvent;
use sdm_raft_store::archive::Query;
use sdm_raft_store::archive::Run;
use sdm_raft_store::archive::Selection;
use sdm_raft_store::archive::Series;
use sdm_raft_store::archive::Span;
use sdm_raft_store::archive::Spans;
use sdm_test_processes::Scratch;
use std::collections::BTreeSet;

const ENTRIES: u64 = 60;

fn random_span(random: &mut StdRng) -> Span {
    let first = random.random_range(1..=ENTRIES);
    Span { first, last: ENTRIES.min(first + random.random_range(0..15)) }
}

fn indexes(spans: &Spans) -> BTreeSet<u64> {
    spans.iter().flat_map(|span| span.first..=span.last).collect()
}

#[test]
fn spans_behave_like_sets() {
    for seed in 0..2_000 {
        let random = &mut StdRng::seed_from_u64(seed);
        let [(a, set_a), (b, set_b)] = [(); 2].map(|()| {
            let spans: Vec<Span> = (0..random.random_range(0..6)).map(|_| random_span(random)).collect();
            let set: BTreeSet<u64> = spans.iter().flat_map(|span| span.first..=span.last).collect();
            (Spans::from_iter(spans), set)
        });
        let results =
            [(a.union(&b), &set_a | &set_b), (a.minus(&b), &set_a - &set_b), (a.intersection(&b), &set_a & &set_b)];
        for (spans, set) in results {
            assert_eq!((indexes(&spans), spans.count()), (set.clone(), set.len() as u64), "seed {seed}");
            assert_eq!(spans, spans.iter().collect(), "seed {seed}: the spans are not normalized");
            let span = random_span(random);
            let shared = set.range(span.first..=span.last).count() as u64;
            assert_eq!(
                (spans.overlaps(span), spans.contains(span)),
                (shared > 0, shared == span.last - span.first + 1)
            );
        }
    }
}

fn random_events(random: &mut StdRng) -> Vec<ClusterEvent> {
    let keys: Vec<_> =
        (1..=ENTRIES).flat_map(|index| (0..random.random_range(0..4)).map(move |at| (index, at))).collect();
    let event = |(index, ordinal)| ClusterEvent {
        index,
        ordinal,
        // Wall clocks can go back.
        unix_ms: index + random.random_range(0..10),
        kind: format!("kind-{}", random.random_range(0..3)),
        object: format!("disk/{}", random.random_range(0..10)),
        initiator: format!("user{}@host", random.random_range(0..5)),
        // Long records make several blocks of one run.
        text: "x".repeat(random.random_range(0..20_000)),
        ..ClusterEvent::default()
    };
    keys.into_iter().map(event).collect()
}

fn random_query(random: &mut StdRng) -> Query {
    let [after, before, since_unix_ms, until_unix_ms] =
        [(); 4].map(|()| if random.random_ratio(1, 3) { random.random_range(0..ENTRIES) } else { 0 });
    let [kind_prefix, object, actor] = ["kind-", "", "r"].map(|prefix| {
        if random.random_ratio(1, 3) { format!("{prefix}{}", random.random_range(0..3)) } else { String::new() }
    });
    let (newest_first, count) = (random.random(), random.random_range(1..30));
    Query {
        after,
        before,
        newest_first,
        count,
        kind_prefix,
        object,
        actor,
        since_unix_ms,
        until_unix_ms,
        ..Query::default()
    }
}

/// The result of a query over the events of the `covered` entries.
fn expected(events: &[ClusterEvent], covered: &BTreeSet<u64>, query: &Query) -> Vec<ClusterEvent> {
    let end = |bound: u64| if bound == 0 { u64::MAX } else { bound };
    let is_match = |event: &&ClusterEvent| {
        covered.contains(&event.index)
            && (query.after + 1..end(query.before)).contains(&event.index)
            && (query.since_unix_ms..end(query.until_unix_ms)).contains(&event.unix_ms)
            && event.kind.starts_with(&query.kind_prefix)
            && event.object.ends_with(&query.object)
            && event.initiator.contains(&query.actor)
    };
    let all: Vec<&ClusterEvent> = events.iter().filter(is_match).collect();
    let is_nearer = |a: u64, b: u64| if query.newest_first { a > b } else { a < b };
    let is_selected =
        |event: &ClusterEvent| all.iter().filter(|it| is_nearer(it.index, event.index)).count() < query.count as usize;
    all.iter().copied().filter(|event| is_selected(event)).cloned().collect()
}

#[test]
fn search_returns_exactly_the_records_that_it_claims_to_cover() {
    let all = Spans::between(0, ENTRIES);
    for seed in 0..8 {
        let (random, scratch) = (&mut StdRng::seed_from_u64(seed), Scratch::new("history-model"));
        let events = random_events(random);
        let mut written = Spans::default();
        let archives = ["intact", "damaged"].map(|name| {
            let archive = open_archive(&scratch.dir(name));
            for entries in [(); 4].map(|()| random_span(random)) {
                let records = events.iter().filter(|event| (entries.first..=entries.last).contains(&event.index));
                archive.append(&[Run { entries, records: records.cloned().collect() }], 0).expect("a write");
                written = written.union(&Spans::from_iter([entries].into_iter().filter(|_| name == "intact")));
            }
            drop(archive);
            if name == "damaged" {
                let files = files_below(&scratch.join(name));
                edit(&files[random.random_range(0..files.len())], |bytes| match random.random_range(0..bytes.len()) {
                    at if random.random() => bytes[at] ^= 1,
                    at => bytes.truncate(at),
                });
            }
            open_archive(&scratch.join(name))
        });
        for _ in 0..25 {
            let query = random_query(random);
            let mut selection = Selection::<ClusterEvent>::new(query.clone());
            let first = archives[1].search(&all, &mut selection);
            let mut rest = selection.continued();
            let covered = first.union(&archives[0].search(&all, &mut rest));
            selection.add(rest.into_records());
            assert!(written.minus(&covered).is_empty(), "seed {seed}");
            let is_right = selection.into_records() == expected(&events, &indexes(&covered), &query);
            assert!(is_right, "seed {seed}: {query:?}");
        }
        let [intact, damaged] = &archives;
        let blocks = intact.export(Series::Events, &damaged.holes(Series::Events, ENTRIES));
        damaged.import(Series::Events, blocks.clone()).expect("the blocks are stored");
        assert!(written.minus(&damaged.coverage(Series::Events)).is_empty(), "seed {seed}");
        assert!(blocks.is_empty() || damaged.import(Series::Transactions, blocks).is_err(), "seed {seed}");
    }
}
