//! Sets of log indexes. They describe what an archive covers and what it lacks.

pub use sdm_proto::wire::internal::v1::ArchiveSpan as Span;

/// Sorted spans that neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Spans(Vec<Span>);

impl FromIterator<Span> for Spans {
    fn from_iter<I: IntoIterator<Item = Span>>(spans: I) -> Self {
        let mut spans: Vec<Span> = spans.into_iter().filter(|span| span.first <= span.last).collect();
        spans.sort_unstable_by_key(|span| span.first);
        let mut merged: Vec<Span> = Vec::new();
        for span in spans {
            match merged.last_mut() {
                Some(open) if span.first <= open.last.saturating_add(1) => open.last = open.last.max(span.last),
                _ => merged.push(span),
            }
        }
        Self(merged)
    }
}

impl Spans {
    /// The indexes above `after`, up to and including `last`.
    #[must_use]
    pub fn between(after: u64, last: u64) -> Self {
        Self(if after < last { vec![Span { first: after + 1, last }] } else { Vec::new() })
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = Span> + '_ {
        self.0.iter().copied()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The number of indexes.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.iter().fold(0, |sum, span| sum.saturating_add(span.last - span.first).saturating_add(1))
    }

    /// The highest index, or 0.
    #[must_use]
    pub fn last(&self) -> u64 {
        self.0.last().map_or(0, |span| span.last)
    }

    #[must_use]
    pub fn overlaps(&self, other: Span) -> bool {
        self.iter().any(|span| span.first <= other.last && other.first <= span.last)
    }

    #[must_use]
    pub fn contains(&self, other: Span) -> bool {
        self.iter().any(|span| span.first <= other.first && other.last <= span.last)
    }

    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        self.iter().chain(other.iter()).collect()
    }

    #[must_use]
    pub fn minus(&self, other: &Self) -> Self {
        let mut rest = Vec::new();
        'spans: for mut span in self.iter() {
            for cut in other.iter() {
                if cut.last < span.first || span.last < cut.first {
                    continue;
                }
                if span.first < cut.first {
                    rest.push(Span { first: span.first, last: cut.first - 1 });
                }
                if span.last <= cut.last {
                    continue 'spans;
                }
                span.first = cut.last + 1;
            }
            rest.push(span);
        }
        Self(rest)
    }

    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        self.minus(&self.minus(other))
    }
}
