//! The building blocks of all pages: links, badges, bars, commands, tables and cards.

use maud::Html;
use maud::html;
use sdm_proto::human;
use sdm_proto::wire::v1;
use std::fmt::Write as _;

/// Rows on a list's own page.
pub(super) const PAGE_ROWS: usize = 100;

/// The part of a list that is shown.
#[derive(Clone, Copy, Debug)]
pub(super) struct Window {
    /// `None` on the overview.
    page: Option<usize>,
    rows: usize,
}

impl Window {
    /// The first rows, for the overview.
    pub(super) fn first(rows: usize) -> Self {
        Self { page: None, rows }
    }

    pub(super) fn page(number: u32) -> Self {
        Self { page: Some(number.max(1) as usize), rows: PAGE_ROWS }
    }

    pub(super) fn is_overview(self) -> bool {
        self.page.is_none()
    }

    /// Whether a list of `total` rows gets no card, as an empty one on the overview.
    pub(super) fn omits(self, total: usize) -> bool {
        self.is_overview() && total == 0
    }

    fn skipped(self) -> usize {
        self.page.map_or(0, |number| (number - 1).saturating_mul(self.rows))
    }

    pub(super) fn of<T>(self, rows: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
        rows.into_iter().skip(self.skipped()).take(self.rows)
    }

    /// Links to the other rows of the list at `path`.
    pub(super) fn footer(self, path: &str, total: usize) -> Html {
        let later = total.saturating_sub(self.skipped().saturating_add(self.rows));
        let separator = if path.contains('?') { '&' } else { '?' };
        let number = self.page.unwrap_or(0);
        let previous = number.saturating_sub(1).min(total.div_ceil(self.rows)).max(1);
        html! {
            @if later > 0 || number > 1 {
                footer {
                    @if number > 1 { a rel="prev" href={ (path) (separator) "page=" (previous) } { "Previous page" } }
                    @if later > 0 {
                        a rel="next" href={ (path) (separator) "page=" (number + 1) } { "and " (count(later)) " more" }
                    }
                }
            }
        }
    }
}

/// A number with thousands separators.
pub(super) fn count(number: impl ToString) -> String {
    let mut text = number.to_string();
    for at in (1..text.len()).rev().skip(2).step_by(3) {
        text.insert(at, ',');
    }
    text
}

/// Percent-encodes the value of a query parameter.
pub(super) fn encode(value: &str) -> String {
    let mut encoded = String::new();
    for byte in value.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._/".contains(&byte) {
            encoded.push(char::from(byte));
        } else {
            _ = write!(encoded, "%{byte:02X}");
        }
    }
    encoded
}

/// The detail view of `object`, which is a name that `sdm explain` accepts.
pub(super) fn object_url(object: &str) -> String {
    format!("object?name={}", encode(object))
}

pub(super) fn link(object: &str, label: &str) -> Html {
    html! { a href=(object_url(object)) { (label) } }
}

/// A link to the object of this kind and name.
pub(super) fn named(kind: &str, name: &str) -> Html {
    link(&format!("{kind}/{name}"), name)
}

/// A link with the label `kind/name`.
pub(super) fn object(object: &str) -> Html {
    html! { a.id href=(object_url(object)) title=(object) { (short(object)) } }
}

/// Shortens the name in `kind/name` if it is a UUID.
pub(super) fn short(object: &str) -> String {
    match object.split_once('/') {
        Some((kind, id)) if uuid::Uuid::try_parse(id).is_ok() => format!("{kind}/{}…", id.get(..8).unwrap_or(id)),
        _ => object.to_owned(),
    }
}

/// The style class of a state.
pub(super) fn tone(state: &str) -> &'static str {
    match state {
        "ok" | "live" | "reachable" | "committed" | "legal" | "valid" => "ok",
        "running" | "deleting" | "arriving" | "leaving" | "leader" | "locked" | "attached" | "migrating"
        | "syncing" | "removing" | "info" => "busy",
        "warn" | "paused" | "frozen" | "draining" | "maintenance" | "stale" | "unassigned" | "low space"
        | "unknown" | "blocked" | "unmapped" | "overdue" | "incomplete" | "interrupted" | "overcommitted"
        | "behind" => "warn",
        "error" | "lost" | "unreachable" | "aborted" | "refused" | "fencing" | "illegal" | "unfenced" | "failed"
        | "damaged" | "stalled" | "bad" => "error",
        _ if state.starts_with("waiting") => "warn",
        _ => "plain",
    }
}

/// A state as a word. The colour only repeats it.
pub(super) fn badge(state: &str) -> Html {
    html! { @if !state.is_empty() { span.badge.(tone(state)) { (state) } } }
}

/// A line in a cell with the finding about an object. An object without one stays quiet.
pub(super) fn finding(health: Option<&v1::Health>) -> Html {
    let health = health.filter(|health| !health.message.is_empty());
    html! { @if let Some(health) = health { small { (badge(&health.state)) " " (health.message) } } }
}

/// A second line in a cell. Nothing if the text is empty.
pub(super) fn note(text: &str) -> Html {
    html! { @if !text.is_empty() { small { (text) } } }
}

/// A bar of stacked segments, each with its style class. It is SVG because the security policy forbids inline styles.
/// The text beside it has the same figures.
pub(super) fn bar(segments: &[(&str, u64)], total: u64, mark_percent: Option<u64>) -> Html {
    let percent = |part: u64| format!("{:.1}%", part.min(total) as f64 * 100.0 / total.max(1) as f64);
    // Each segment starts at 0, and the earlier ones cover it.
    let end = |at: usize| segments.iter().take(at + 1).map(|(_, part)| *part).fold(0, u64::saturating_add);
    html! {
        svg.bar aria-hidden="true" {
            @for (at, (class, _)) in segments.iter().enumerate().rev() {
                rect.(class) width=(percent(end(at))) height="100%" {}
            }
            @if let Some(mark) = mark_percent { rect.mark x={ (mark) "%" } width="2" height="100%" {} }
        }
    }
}

/// A command with a button that copies it. The script enables the button.
pub(super) fn command(line: &str) -> Html {
    html! { span.command { code { (line) } button.copy type="button" aria-label={ "Copy " (line) } { "Copy" } } }
}

/// A hint with its commands set off. A command is in backticks, or ends a clause.
pub(super) fn hint(text: &str) -> Html {
    let clause = |clause: &str| match clause.split_once(": sdm ") {
        _ if clause.starts_with("sdm ") => command(clause),
        Some((condition, rest)) => html! { (condition) ": " (command(&format!("sdm {rest}"))) },
        None => html! { (clause) },
    };
    html! {
        @for (at, chunk) in text.split('`').enumerate() {
            @if at % 2 == 1 {
                (command(chunk))
            } @else {
                @for (at, text) in chunk.split("; ").enumerate() { @if at > 0 { "; " } (clause(text)) }
            }
        }
    }
}

/// A table, or `empty` if it has no rows. A heading that starts with `>` is a column of numbers, and one that starts with
/// `*` takes the remaining width. The script matches rows by their keys.
pub(super) fn table<const N: usize>(
    headings: [&str; N],
    rows: impl Iterator<Item = (String, [Html; N])>,
    empty: &str,
) -> Html {
    let columns = headings.map(|heading| match heading.split_at_checked(1) {
        Some((">", label)) => (Some("number"), label),
        Some(("*", label)) => (Some("main"), label),
        _ => (None, heading),
    });
    let rows: Vec<_> = rows.collect();
    if rows.is_empty() {
        return html! { p.empty { (empty) } };
    }
    html! {
        table {
            thead { tr { @for (class, label) in columns { th scope="col" class=[class] { (label) } } } }
            tbody {
                @for (key, cells) in rows {
                    tr data-key=(key) {
                        @for ((class, label), cell) in columns.iter().zip(cells) {
                            td class=[class] data-label=(label) { (cell) }
                        }
                    }
                }
            }
        }
    }
}

/// A labelled field of a filter.
pub(super) fn field(label: &str, name: &str, kind: &str, value: &str, example: &str) -> Html {
    html! {
        label { (label) input type=(kind) name=(name) value=(value) placeholder=(example) maxlength="256" autocapitalize="off"; }
    }
}

/// A labelled choice of a filter. Each option has its value and its text.
pub(super) fn choice(label: &str, name: &str, options: &[(&str, &str)], chosen: &str) -> Html {
    html! {
        label {
            (label)
            select name=(name) {
                @for (value, text) in options { option value=(value) selected[*value == chosen] { (text) } }
            }
        }
    }
}

/// A wall-clock time to the minute, or a dash if it is unknown.
pub(super) fn date(unix_ms: u64) -> Html {
    html! {
        @match human::known_utc_text(unix_ms) {
            Some(text) => time datetime=(text) { (format!("{:.16} UTC", text.replace('T', " "))) },
            None => "-",
        }
    }
}

/// A section with a title and a summary beside it.
pub(super) fn card(id: &str, title: &str, summary: Html, body: Html) -> Html {
    html! {
        section.card id=(id) aria-labelledby={ (id) "-title" } tabindex="-1" {
            header { h2 id={ (id) "-title" } { (title) } p { (summary) } }
            (body)
        }
    }
}

/// Shows each control character of a document as its code point. They come only from users, and could hide or reorder the
/// text around them.
pub(super) fn reveal_controls(document: &str) -> String {
    let mut shown = String::with_capacity(document.len());
    for c in document.chars() {
        if human::is_control(c) {
            _ = write!(shown, "&lt;U+{:04X}&gt;", u32::from(c));
        } else {
            shown.push(c);
        }
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_grouped_and_links_are_encoded() {
        assert_eq!([0, 999, 1000, 100_000, 1_234_567].map(count), ["0", "999", "1,000", "100,000", "1,234,567"]);
        assert_eq!(object_url("user/a+b&c#\"é"), "object?name=user/a%2Bb%26c%23%22%C3%A9");
    }

    #[test]
    fn commands_are_found_in_each_form_of_hint() {
        let commands = |text: &str| -> Vec<String> {
            let html = hint(text).into_string();
            html.split("<code>").skip(1).filter_map(|rest| Some(rest.split_once("</code>")?.0.to_owned())).collect()
        };
        assert_eq!(commands("sdm worker undrain a"), ["sdm worker undrain a"]);
        assert_eq!(commands("start it; if lost: `sdm member remove a`, or `sdm b`"), ["sdm member remove a", "sdm b"]);
        assert_eq!(commands("if stopped: sdm disk detach a; if down: sdm b"), ["sdm disk detach a", "sdm b"]);
        assert_eq!(commands("upgrade these members"), [""; 0]);
    }
}
