//! The stored form of records. sled is slow per key, so a block holds many records, and its summary indexes them.

use super::query::Query;
use super::query::Record;
use super::query::Series;
use super::query::name_of;
use super::spans::Span;
use super::spans::Spans;
use bytes::Bytes;
use prost::Message;
use sdm_proto::wire::internal::v1 as wire;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::io;

/// The size of a block before compression. A search decodes a whole block for one record, in about 0.3 ms.
const PLAIN_BYTES: usize = 64 << 10;

/// Bounds the memory for one block. A block exceeds `PLAIN_BYTES` only by the records of one log entry.
const PLAIN_BYTES_MAX: u64 = 64 << 20;

/// The fastest regular level, because blocks are compressed while the member is under load.
const ZSTD_LEVEL: i32 = 1;

/// The kinds, actors and names of a group of records.
type Terms<'a> = (BTreeSet<&'a str>, BTreeSet<&'a str>, BTreeSet<u32>);

pub(super) fn damaged(what: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_string())
}

/// Frames data with its length and a checksum. The checksum also covers the cluster and the series, so that data from
/// elsewhere is never accepted.
#[derive(Clone, Copy, Debug)]
pub(super) struct Framing(u32);

impl Framing {
    pub fn new(cluster: &str, series: Series) -> Self {
        Self(crc32c::crc32c_append(crc32c::crc32c(cluster.as_bytes()), series.as_str_name().as_bytes()))
    }

    pub fn frame(self, message: &impl Message) -> Vec<u8> {
        let body = message.encode_to_vec();
        let length = body.len() as u32;
        let checksum = crc32c::crc32c_append(self.0, &body);
        [&length.to_be_bytes()[..], &checksum.to_be_bytes(), &body].concat()
    }

    /// Removes the first frame from `bytes`, and decodes it.
    pub fn take<M: Message + Default>(self, bytes: &mut Bytes) -> io::Result<M> {
        let cut_off = || damaged("data is cut off");
        let (length, rest) = bytes.split_first_chunk::<4>().ok_or_else(cut_off)?;
        let (checksum, rest) = rest.split_first_chunk::<4>().ok_or_else(cut_off)?;
        let body = rest.get(..u32::from_be_bytes(*length) as usize).ok_or_else(cut_off)?;
        if crc32c::crc32c_append(self.0, body) != u32::from_be_bytes(*checksum) {
            return Err(damaged("data does not match its checksum"));
        }
        let end = 8 + body.len();
        M::decode(bytes.split_to(end).slice(8..)).map_err(damaged)
    }
}

/// A verified block.
#[derive(Clone, Debug)]
pub(super) struct Block {
    pub summary: wire::ArchiveSummary,
    /// The whole block as it is stored and sent.
    pub framed: Bytes,
    records: Bytes,
}

impl Block {
    pub fn verify(framing: Framing, framed: Bytes) -> io::Result<Self> {
        let wire::ArchiveBlock { summary, records } = framing.take(&mut framed.clone())?;
        let summary = summary.filter(|summary| summary.entries.is_some() && summary.plain_bytes <= PLAIN_BYTES_MAX);
        Ok(Self { summary: summary.ok_or_else(|| damaged("a block has no valid summary"))?, framed, records })
    }

    /// Packs all records of `entries`, which are in log order. `clock_ms` dates a block without records.
    pub fn pack<R: Record>(framing: Framing, entries: Span, records: &[R], clock_ms: u64) -> io::Result<Vec<Self>> {
        let mut blocks = Vec::new();
        let mut first = entries.first;
        let mut start = 0;
        let mut plain = Vec::new();
        for (at, record) in records.iter().enumerate() {
            record.encode_length_delimited(&mut plain)?;
            let last = record.facts().entry;
            let next = records.get(at + 1).map(|next| next.facts().entry);
            if plain.len() >= PLAIN_BYTES && next.is_some_and(|next| next > last) {
                blocks.push(Self::new(framing, Span { first, last }, &records[start..=at], &plain, clock_ms)?);
                first = last + 1;
                start = at + 1;
                plain.clear();
            }
        }
        blocks.push(Self::new(framing, Span { first, last: entries.last }, &records[start..], &plain, clock_ms)?);
        Ok(blocks)
    }

    fn new<R: Record>(framing: Framing, entries: Span, records: &[R], plain: &[u8], clock_ms: u64) -> io::Result<Self> {
        let mut bounds = wire::ArchiveBounds::default();
        let mut groups: BTreeMap<&str, Terms> = BTreeMap::new();
        for record in records {
            let facts = record.facts();
            let [keys, unix_ms] = [facts.key, facts.unix_ms].map(point);
            // The expiry of a block also expires all earlier entries, so a long transaction must not make it look old.
            let clock_ms = Some(Span { first: facts.clock_ms, last: record.completed_ms() });
            bounds = widened(bounds, wire::ArchiveBounds { keys, unix_ms, clock_ms });
            // A group per kind makes "deletions by this user" exact. Events would repeat their names in each group.
            let group = if R::SERIES == Series::Transactions { facts.kind } else { "" };
            let (kinds, actors, names) = groups.entry(group).or_default();
            kinds.insert(facts.kind);
            actors.insert(facts.actor);
            names.extend(facts.objects.iter().map(|object| name_of(object)).chain([facts.id]).map(fingerprint));
        }
        bounds.clock_ms = bounds.clock_ms.or(point(clock_ms));
        let lines = |words: BTreeSet<&str>| Bytes::from(Vec::from_iter(words).join("\n"));
        let terms = groups.into_values().map(|(kinds, actors, names)| wire::ArchiveTerms {
            kinds: lines(kinds),
            actors: lines(actors),
            names: names.into_iter().flat_map(u32::to_be_bytes).collect(),
        });
        let entries = Some(entries);
        let bounds = Some(bounds);
        let plain_bytes = plain.len() as u64;
        let summary = Some(wire::ArchiveSummary { entries, bounds, terms: terms.collect(), plain_bytes });
        let records = zstd::bulk::compress(plain, ZSTD_LEVEL)?.into();
        Self::verify(framing, framing.frame(&wire::ArchiveBlock { summary, records }).into())
    }

    pub fn records<R: Record>(&self) -> io::Result<Vec<R>> {
        let plain = zstd::bulk::decompress(&self.records, self.summary.plain_bytes as usize)?;
        let mut rest = plain.as_slice();
        let mut records = Vec::new();
        while !rest.is_empty() {
            records.push(R::decode_length_delimited(&mut rest).map_err(damaged)?);
        }
        Ok(records)
    }
}

fn point(value: u64) -> Option<Span> {
    Some(Span { first: value, last: value })
}

fn fingerprint(name: &str) -> u32 {
    crc32c::crc32c(name.as_bytes())
}

pub(super) fn entries_of(summary: &wire::ArchiveSummary) -> Span {
    summary.entries.unwrap_or_default()
}

pub(super) fn coverage_of(summaries: &[wire::ArchiveSummary]) -> Spans {
    summaries.iter().map(entries_of).collect()
}

pub(super) fn widened(a: wire::ArchiveBounds, b: wire::ArchiveBounds) -> wire::ArchiveBounds {
    let hull = |a: Option<Span>, b: Option<Span>| {
        a.into_iter().chain(b).reduce(|a, b| Span { first: a.first.min(b.first), last: a.last.max(b.last) })
    };
    wire::ArchiveBounds {
        keys: hull(a.keys, b.keys),
        unix_ms: hull(a.unix_ms, b.unix_ms),
        clock_ms: hull(a.clock_ms, b.clock_ms),
    }
}

/// The key from which a query would read records with these bounds, or `None` if none of them can match.
pub(super) fn nearest_key(query: &Query, bounds: &wire::ArchiveBounds) -> Option<u64> {
    let keys = bounds.keys?;
    let unix_ms = bounds.unix_ms?;
    let clock_ms = bounds.clock_ms?;
    let can_match = keys.last > query.after
        && (query.before == 0 || keys.first < query.before)
        && unix_ms.last >= query.since_unix_ms
        && (query.until_unix_ms == 0 || unix_ms.first < query.until_unix_ms)
        && clock_ms.last >= query.since_clock_ms;
    can_match.then_some(if query.newest_first { keys.last } else { keys.first })
}

/// Whether a block can have a record with the kind, actor, object and id of the query.
pub(super) fn has_terms(query: &Query, summary: &wire::ArchiveSummary) -> bool {
    summary.terms.iter().any(|terms| {
        let has = |name: &str| terms.names.as_chunks::<4>().0.binary_search(&fingerprint(name).to_be_bytes()).is_ok();
        (query.id.is_empty() || has(&query.id))
            && (query.object.is_empty() || has(&query.object) || has(name_of(&query.object)))
            && terms.kinds.split(|byte| *byte == b'\n').any(|kind| kind.starts_with(query.kind_prefix.as_bytes()))
            && (query.actor.is_empty() || str::from_utf8(&terms.actors).is_ok_and(|all| all.contains(&query.actor)))
    })
}
