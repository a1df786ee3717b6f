//! Records, the filters of a query, and the merge of results from several sources.

use sdm_proto::principal::Principal;
use sdm_proto::wire::v1;
use std::collections::BTreeMap;

pub use sdm_proto::wire::internal::v1::ArchiveQuery as Query;
pub use sdm_proto::wire::internal::v1::ArchiveSeries as Series;

/// What a query can ask about a record.
#[derive(Clone, Copy, Debug)]
pub struct Facts<'a> {
    /// The log index by which results are ordered.
    pub key: u64,
    /// The log index of the entry that completed the record.
    pub entry: u64,
    pub unix_ms: u64,
    pub clock_ms: u64,
    pub kind: &'a str,
    pub actor: &'a str,
    pub id: &'a str,
    pub objects: &'a [String],
}

/// A transaction or an event, in the form that the API returns. Protobuf keeps it readable for later releases.
pub trait Record: prost::Message + Default + Send + 'static {
    const SERIES: Series;

    fn facts(&self) -> Facts<'_>;

    /// When the record was completed, on the cluster clock. The retention counts from then.
    fn completed_ms(&self) -> u64 {
        self.facts().clock_ms
    }

    /// Removes what only [`Query::with_history`] asks for.
    fn drop_history(&mut self) {}
}

impl Record for v1::Transaction {
    const SERIES: Series = Series::Transactions;

    fn facts(&self) -> Facts<'_> {
        Facts {
            key: self.began_index,
            entry: self.revision,
            unix_ms: self.began_unix_ms,
            clock_ms: self.began_ms,
            kind: &self.kind,
            actor: &self.initiator,
            id: &self.id,
            objects: &self.objects,
        }
    }

    fn completed_ms(&self) -> u64 {
        self.finished_ms.max(self.began_ms)
    }

    fn drop_history(&mut self) {
        self.history = Vec::new();
    }
}

impl Record for v1::ClusterEvent {
    const SERIES: Series = Series::Events;

    fn facts(&self) -> Facts<'_> {
        Facts {
            key: self.index,
            entry: self.index,
            unix_ms: self.unix_ms,
            clock_ms: self.at_ms,
            kind: &self.kind,
            actor: &self.initiator,
            id: "",
            objects: std::slice::from_ref(&self.object),
        }
    }
}

/// An object without its kind: "web-01" for "disk/web-01".
pub(super) fn name_of(object: &str) -> &str {
    object.split_once('/').map_or(object, |(_, name)| name)
}

/// Whether a record passes all filters of the query.
#[must_use]
pub fn matches(query: &Query, facts: &Facts) -> bool {
    let is_object = |object: &String| *object == query.object || name_of(object) == query.object;
    facts.key > query.after
        && (query.before == 0 || facts.key < query.before)
        && facts.unix_ms >= query.since_unix_ms
        && (query.until_unix_ms == 0 || facts.unix_ms < query.until_unix_ms)
        && facts.clock_ms >= query.since_clock_ms
        && facts.kind.starts_with(&query.kind_prefix)
        && (query.id.is_empty() || facts.id == query.id)
        && (query.object.is_empty() || facts.objects.iter().any(is_object))
        && is_actor(&query.actor, facts.actor)
}

/// A search for a principal ignores longer names, and what a client says about itself.
fn is_actor(wanted: &str, actor: &str) -> bool {
    actor.contains(wanted)
        && Principal::of_actor(wanted).is_none_or(|wanted| Principal::of_actor(actor).is_none_or(|is| is == wanted))
}

/// Collects the result of a query. Sources may overlap and come in any order.
#[derive(Debug)]
pub struct Selection<R> {
    query: Query,
    by_key: BTreeMap<u64, Vec<R>>,
    records: usize,
}

impl<R: Record> Selection<R> {
    #[must_use]
    pub fn new(query: Query) -> Self {
        Self { query, by_key: BTreeMap::new(), records: 0 }
    }

    #[must_use]
    pub fn query(&self) -> &Query {
        &self.query
    }

    /// An empty selection for the records that could still change this one.
    #[must_use]
    pub fn continued(&self) -> Self {
        let mut query = self.query.clone();
        let is_full = self.records >= query.count as usize;
        if is_full && let Some((last, _)) = self.farthest() {
            if query.newest_first {
                query.after = last - 1;
            } else {
                query.before = last + 1;
            }
        }
        Self::new(query)
    }

    /// Whether a record with this key would still be selected.
    #[must_use]
    pub fn has_room_for(&self, key: u64) -> bool {
        self.records < self.query.count as usize
            || self.farthest().is_some_and(|(last, _)| if self.query.newest_first { key >= last } else { key <= last })
    }

    /// Adds the records that match. Those of one key must be complete and adjacent, and they replace earlier ones.
    pub fn add(&mut self, records: impl IntoIterator<Item = R>) {
        let mut added: BTreeMap<u64, Vec<R>> = BTreeMap::new();
        for mut record in records.into_iter().filter(|record| matches(&self.query, &record.facts())) {
            if !self.query.with_history {
                record.drop_history();
            }
            added.entry(record.facts().key).or_insert_with(|| Vec::with_capacity(1)).push(record);
        }
        for (key, group) in added {
            self.records += group.len();
            self.records -= self.by_key.insert(key, group).map_or(0, |old| old.len());
        }
        self.trim(self.query.count as usize);
    }

    /// The records in rising order.
    #[must_use]
    pub fn into_records(self) -> Vec<R> {
        self.by_key.into_values().flatten().collect()
    }

    /// Like `into_records`, for one record less than the query asked for. Also returns whether there may be more.
    #[must_use]
    pub fn into_page(mut self) -> (Vec<R>, bool) {
        let has_more = self.records >= self.query.count as usize;
        self.trim((self.query.count as usize).saturating_sub(1));
        (self.into_records(), has_more)
    }

    /// The key that is dropped first, and its number of records.
    fn farthest(&self) -> Option<(u64, usize)> {
        let entry = if self.query.newest_first { self.by_key.first_key_value() } else { self.by_key.last_key_value() };
        entry.map(|(key, group)| (*key, group.len()))
    }

    fn trim(&mut self, count: usize) {
        while let Some((key, records)) = self.farthest().filter(|(_, records)| self.records - records >= count) {
            self.by_key.remove(&key);
            self.records -= records;
        }
    }
}
