//! Text and JSON forms of the plan that `--dry-run` prints.

use super::list::fields_text;
use crate::output::Report;
use crate::output::bytes_text;
use crate::output::one_line;
use sdm_proto::wire::v1;
use serde::Serialize;
use std::fmt::Write as _;

#[derive(Serialize)]
pub struct DryRunView {
    /// Always true, so that a script can tell a plan from the result of a change.
    dry_run: bool,
    #[serde(flatten)]
    plan: v1::DryRun,
}

impl From<v1::DryRun> for DryRunView {
    fn from(plan: v1::DryRun) -> Self {
        Self { dry_run: true, plan }
    }
}

impl Report for DryRunView {
    fn text(&self) -> String {
        let plan = &self.plan;
        let mut fields = Vec::new();
        let mut add_field = |name: &'static str, lines: Vec<String>, none: &str| {
            let lines = if lines.is_empty() && !none.is_empty() { vec![none.to_owned()] } else { lines };
            for (at, line) in lines.into_iter().enumerate() {
                fields.push((if at == 0 { name } else { "" }, line));
            }
        };
        let locks = plan.locks.iter().map(|lock| format!("{} {}", lock.name, lock.mode)).collect();
        add_field("locks", locks, "none");
        let steps = plan.steps.iter().enumerate().map(|(at, step)| format!("{}. {step}", at + 1)).collect();
        add_field("steps", steps, "none (metadata only)");
        for placement in &plan.placements {
            let layers = placement.layers.iter().map(|layer| format!("in {}: {layer}", placement.domain)).collect();
            add_field("new", layers, "");
        }
        add_field("space", vec![format!("{} reserved", bytes_text(plan.reserved_bytes))], "");
        add_field(
            "log",
            vec![format!("{} {}", plan.log_entries, if plan.log_entries == 1 { "entry" } else { "entries" })],
            "",
        );
        let blockers = plan.would_wait_for.iter().map(|b| format!("{} {}: {}", b.kind, b.id, b.description)).collect();
        add_field("waits for", blockers, "no lock");
        add_field("warning", plan.warnings.clone(), "");
        let mut text = format!("plan: {}\n", one_line(&plan.summary));
        for line in fields_text(&fields).lines() {
            _ = writeln!(text, "  {line}");
        }
        text + "dry run: nothing was changed\n"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan() -> v1::DryRun {
        v1::DryRun {
            summary: "move disk web-01 from nfs1 to nfs2".into(),
            locks: vec![
                v1::PlannedLock { resource: "domain/1".into(), name: "domain/nfs1".into(), mode: "IX".into() },
                v1::PlannedLock { resource: "disk/2".into(), name: "disk/web-01".into(), mode: "X".into() },
            ],
            steps: vec!["copy".into(), "verify".into()],
            reserved_bytes: 1 << 20,
            log_entries: 2,
            ..Default::default()
        }
    }

    #[test]
    fn a_plan_says_that_nothing_was_changed() {
        let text = DryRunView::from(plan()).text();
        let expected = "plan: move disk web-01 from nfs1 to nfs2\n  \
            locks      domain/nfs1 IX\n             disk/web-01 X\n  \
            steps      1. copy\n             2. verify\n  \
            space      1.0 MiB reserved\n  log        2 entries\n  \
            waits for  no lock\ndry run: nothing was changed\n";
        assert_eq!(text, expected);
    }

    #[test]
    fn blockers_are_listed() {
        let blocker = v1::Blocker { kind: "lock".into(), id: "7".into(), description: "held for 3 s".into() };
        let text = DryRunView::from(v1::DryRun { would_wait_for: vec![blocker], ..plan() }).text();
        assert!(text.contains("waits for  lock 7: held for 3 s\n"), "{text}");
    }
}
