//! Text and JSON forms of `sdm explain`: an object's state, its owners, what it waits for and blocks, safe and unsafe
//! actions, and recent events.

use super::ClusterEventView;
use crate::output::Report;
use crate::output::age_text;
use crate::output::one_line;
use sdm_proto::wire::v1;
use serde::Serialize;
use std::fmt::Write as _;

#[derive(Serialize)]
pub struct ExplanationView {
    #[serde(flatten)]
    pub explanation: v1::Explanation,
    /// Ages are shown relative to this.
    pub clock_ms: u64,
}

fn link_text(link: &v1::ExplainedLink, now_ms: u64) -> String {
    let mut line = format!("{:<12}  {}", link.role, link.name);
    if !link.state.is_empty() {
        _ = write!(line, "  {}", link.state);
    }
    if link.since_ms > 0 {
        _ = write!(line, " for {}", age_text(now_ms.saturating_sub(link.since_ms)));
    }
    if link.position > 0 {
        _ = write!(line, ", position {}", link.position);
    }
    if !link.text.is_empty() {
        _ = write!(line, "  {}", link.text);
    }
    one_line(&line)
}

impl Report for ExplanationView {
    fn text(&self) -> String {
        let Self { explanation, clock_ms } = self;
        let mut text = String::new();
        _ = writeln!(
            text,
            "{}  {}  {}",
            one_line(&explanation.name),
            one_line(&explanation.state),
            one_line(&explanation.title)
        );
        for link in explanation.chain.iter().chain(&explanation.waits_for) {
            _ = writeln!(text, " {}", link_text(link, *clock_ms));
        }
        for fact in &explanation.facts {
            _ = writeln!(text, " {:<12}  {}", one_line(&fact.name), one_line(&fact.value));
        }
        for (at, link) in explanation.blocks.iter().enumerate() {
            let line = link_text(link, *clock_ms);
            let rest = line.strip_prefix("waits").map_or(line.as_str(), str::trim_start);
            _ = writeln!(text, " {:<12}  {rest}", if at == 0 { "blocks" } else { "" });
        }
        if !explanation.ways_out.is_empty() {
            text.push_str(" safe actions\n");
        }
        for (at, remedy) in explanation.ways_out.iter().enumerate() {
            let command = if remedy.command.is_empty() { String::new() } else { format!("  -> {}", remedy.command) };
            _ = writeln!(text, "   {}. {}{command}", at + 1, one_line(&remedy.text));
        }
        for not_safe in &explanation.not_safe {
            _ = writeln!(text, "   not safe: {}", one_line(not_safe));
        }
        if !explanation.events.is_empty() {
            text.push_str(" recent events\n");
        }
        for event in &explanation.events {
            text.push_str(&ClusterEventView { event: event.clone(), clock_ms: *clock_ms }.text());
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_is_explained_with_numbered_actions() {
        let link = |role: &str, name: &str, state: &str, text: &str| v1::ExplainedLink {
            role: role.into(),
            name: name.into(),
            state: state.into(),
            since_ms: 1_000,
            text: text.into(),
            ..Default::default()
        };
        let explanation = v1::Explanation {
            name: "lock/812".into(),
            title: "X on disk/old, token 1-812-0".into(),
            state: "fencing".into(),
            chain: vec![
                link("held for", "txn/5512", "running", "merge, by alice"),
                link("at", "worker/node-d", "lost", ""),
            ],
            blocks: vec![v1::ExplainedLink { position: 1, ..link("waits", "lock/815", "waiting", "move") }],
            ways_out: vec![
                v1::WayOut { text: "it comes back".into(), command: String::new() },
                v1::WayOut { text: "it is down".into(), command: "sdm worker confirm-down node-d".into() },
            ],
            not_safe: vec!["lock break before that".into()],
            ..Default::default()
        };
        let expected = "lock/812  fencing  X on disk/old, token 1-812-0\n \
                        held for      txn/5512  running for 1m00s  merge, by alice\n \
                        at            worker/node-d  lost for 1m00s\n \
                        blocks        lock/815  waiting for 1m00s, position 1  move\n \
                        safe actions\n   1. it comes back\n   2. it is down  -> sdm worker confirm-down node-d\n   \
                        not safe: lock break before that\n";
        assert_eq!(ExplanationView { explanation, clock_ms: 61_000 }.text(), expected);
    }
}
