//! What `sdm txn` and `sdm events` share: the filters for the history, and the report of how complete a result is.

use crate::output::Failure;
use crate::output::Format;
use crate::output::Printer;
use crate::output::Report;
use crate::output::utc_text;
use crate::values::parse_time;
use crate::views::List;
use crate::views::Row;
use sdm_proto::limits::HISTORY_LIMIT_MAX;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use serde::Serialize;

/// The limit without `--limit` and `--since`, so that a year of history is not printed by accident. It is more than the
/// first release retained.
const LIMIT_DEFAULT: u32 = 25_000;
/// The same for a table, which a person reads.
const TABLE_LIMIT_DEFAULT: u32 = 100;

fn default_limit(format: Format) -> u32 {
    if format == Format::Table { TABLE_LIMIT_DEFAULT } else { LIMIT_DEFAULT }
}

#[derive(clap::Args, Debug, Default)]
pub struct HistoryFilter {
    /// Filter by kind or kind prefix, such as disk or disk-delete
    #[arg(long, value_name = "KIND")]
    kind: Option<String>,
    /// Filter by object, such as disk/web-01 or web-01; the object need not exist any more
    #[arg(long, value_name = "OBJECT")]
    pub object: Option<String>,
    /// Filter by a substring of the initiator (user@host:pid)
    #[arg(long, value_name = "TEXT")]
    pub actor: Option<String>,
    /// Show nothing after this date or time, or newer than this duration; a date includes its whole day
    #[arg(long, value_name = "TIME")]
    pub until: Option<String>,
    /// Show only the newest N matches; 0 shows all [default: 100 in a table, 25000 in JSON, or all with --since]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(..=i64::from(HISTORY_LIMIT_MAX)))]
    pub limit: Option<u32>,
}

impl HistoryFilter {
    /// In lower case, because members of the first release accept no other.
    pub fn kind(&self) -> String {
        self.kind.as_deref().unwrap_or_default().trim().to_lowercase()
    }

    /// 0 means all.
    pub fn limit(&self, has_start: bool, format: Format) -> u32 {
        self.limit.unwrap_or(if has_start { 0 } else { default_limit(format) })
    }

    /// The exclusive end of the period that starts at `since_unix_ms`, or 0.
    pub fn until_unix_ms(&self, since_unix_ms: u64) -> Result<u64, Refusal> {
        let Some(text) = &self.until else { return Ok(0) };
        let until = parse_time("--until", text)?.end;
        if until > since_unix_ms {
            return Ok(until);
        }
        let message = format!("--until ({}) is before --since ({})", utc_text(until - 1), utc_text(since_unix_ms));
        Err(Refusal::new(Class::Invalid, Reason::BadDuration, message).hint("--since is the earlier of the two times"))
    }
}

/// A range of log entries whose records are absent from a result.
#[derive(Clone, Serialize)]
struct GapView {
    first_index: u64,
    last_index: u64,
    /// The times of the nearest records, in UTC; null if there is none.
    from: Option<String>,
    until: Option<String>,
    /// expired, missing or unavailable.
    cause: String,
}

impl GapView {
    fn warn(&self, printer: Printer) {
        let period = match (&self.from, &self.until) {
            (Some(from), Some(until)) => format!(" between {from} and {until}"),
            (Some(from), None) => format!(" after {from}"),
            (None, Some(until)) => format!(" before {until}"),
            (None, None) => String::new(),
        };
        let (cause, hint) = match self.cause.as_str() {
            "expired" => ("has expired", "--history-retention and --history-max-size of the members set what is kept"),
            "unavailable" => ("is unavailable", "a member that did not answer may have it; see sdm status"),
            _ => ("is missing", "no member has it: it was lost, or it is older than the history archive"),
        };
        let entries = format!("log entries {} to {}", self.first_index, self.last_index);
        printer.warn(&format!("the result may be incomplete: the history{period} {cause} ({entries})"), hint);
    }
}

/// How complete a result is.
#[derive(Clone, Default, Serialize)]
pub struct Coverage {
    gaps: Vec<GapView>,
    /// Whether the limit left out older items.
    truncated: bool,
    #[serde(skip)]
    reported: usize,
}

impl Coverage {
    /// Adds the coverage of a response. A member of the first release sends none, and ignores the newer filters.
    pub fn add(&mut self, coverage: Option<v1::HistoryCoverage>, has_new_filters: bool) -> Result<(), Failure> {
        if coverage.is_none() && has_new_filters {
            let message = "the member that answered is too old for this filter";
            let hint = "upgrade that member, or name an upgraded one with --endpoints";
            return Err(Refusal::new(Class::Precondition, Reason::FeatureLevel, message).hint(hint).into());
        }
        let coverage = coverage.unwrap_or_default();
        self.truncated |= coverage.truncated;
        for v1::HistoryGap { first_index, last_index, from_unix_ms, until_unix_ms, cause } in coverage.gaps {
            // Each page repeats the gaps that lie ahead of it.
            if !self.gaps.iter().any(|known| known.first_index <= first_index && last_index <= known.last_index) {
                let [from, until] = [from_unix_ms, until_unix_ms].map(|ms| (ms > 0).then(|| utc_text(ms)));
                self.gaps.push(GapView { first_index, last_index, from, until, cause });
            }
        }
        Ok(())
    }

    /// Warns about the gaps that are new since the last call. Expiry is normal, so it is reported only if `with_expired`.
    pub fn warn_of_gaps(&mut self, printer: Printer, with_expired: bool) {
        let new = self.gaps.iter().skip(std::mem::replace(&mut self.reported, self.gaps.len()));
        for gap in new {
            if with_expired || gap.cause != "expired" {
                gap.warn(printer);
            }
        }
    }

    pub fn warn_of_default_limit(&self, printer: Printer, filter: &HistoryFilter) {
        if self.truncated && filter.limit.is_none() {
            let message = format!("only the newest {} matches are shown", default_limit(printer.format));
            printer.warn(&message, "add a filter or --since, or show all with --limit 0");
        }
    }
}

/// A list from the history.
#[derive(Serialize)]
pub struct HistoryList<T> {
    #[serde(flatten)]
    pub list: List<T>,
    #[serde(flatten)]
    pub coverage: Coverage,
}

impl<T: Row> Report for HistoryList<T> {
    fn text(&self) -> String {
        self.list.text()
    }
}
