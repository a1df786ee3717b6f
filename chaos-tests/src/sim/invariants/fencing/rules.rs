//! Decides whether a change is allowed to the order that has made it.

use super::Change;
use super::OrderLabel;
use super::journal::Entries;
use super::label::DOMAIN;
use super::label::READ;
use super::place;
use sdm_proto::stamp::Stamp;

const DOT: &str = ".sdm-";

const LEASE: &str = ".lease";

pub(super) fn check_change(entries: &mut Entries, by: &OrderLabel, change: &Change) -> Option<&'static str> {
    if let Change::Write(path) = change
        && by.writes_in_place(path)
        && let (Some(volume), Some(attempt)) = (&by.in_place, by.attempt)
        && entries.writers.get(volume).is_some_and(|latest| attempt < *latest)
    {
        return Some("an attempt wrote a volume in place after its successor began");
    }
    if let Change::Remove(path) = change
        && place(path).is_some_and(|(dir, _)| entries.not_renamed.contains(&(dir.to_owned(), by.dots.clone())))
    {
        return None;
    }
    let is_published_lease =
        |path| place(path).is_some_and(|(dir, name)| !dir.starts_with(DOT) && name.ends_with(LEASE));
    match change {
        Change::Link(path) if is_published_lease(path) && by.kind != READ => None,
        Change::Create(path) | Change::Write(path) | Change::Remove(path) | Change::Rename(_, path)
            if is_published_lease(path) =>
        {
            Some("a published lease file was changed, although a host may hold its lease")
        }
        Change::Rename(from, to) => {
            let ((from_dir, from_name), (to_dir, to_name)) = (place(from)?, place(to)?);
            if from_name.is_empty() && to_name.is_empty() {
                return check_dir(entries, by, from_dir, to_dir);
            }
            let is_inherited = by.resumes.as_deref() == Some(from_dir);
            check_inside(by, from_dir, from_name)
                .filter(|_| !is_inherited)
                .or_else(|| check_inside(by, to_dir, to_name))
        }
        Change::Write(path) if entries.linked.contains(path) && !by.rebases(path) => {
            Some("bytes of another placement were written")
        }
        Change::Link(path) => {
            entries.linked.insert(path.clone());
            let (dir, name) = place(path)?;
            check_inside(by, dir, name)
        }
        Change::Create(path) | Change::Write(path) | Change::Remove(path) => {
            let (dir, name) = place(path)?;
            check_inside(by, dir, name)
        }
    }
}

fn check_inside(by: &OrderLabel, dir: &str, name: &str) -> Option<&'static str> {
    if !by.has_rules || by.dots.iter().any(|dot| dot == dir) {
        return None;
    }
    if dir.starts_with(DOT) {
        return Some("another attempt's directory was changed");
    }
    let is = |placement: &Option<String>| placement.as_deref() == Some(dir);
    let volume = !name.is_empty() && !name.contains('.');
    if volume {
        let may_write = by.in_place.as_ref().is_some_and(|(placement, volume)| placement == dir && volume == name);
        if may_write { None } else { Some("a published volume was changed by an order that may not write it") }
    } else {
        let is_own_switch = is(&by.switches) && name.contains("sdm.switch");
        let may_change = if name.parse::<Stamp>().is_ok() {
            by.may_stamp(dir)
        } else {
            is(&by.projects) || is_own_switch || by.kind == DOMAIN
        };
        if may_change { None } else { Some("a published placement was changed by an order that may not change it") }
    }
}

fn check_dir(entries: &mut Entries, by: &OrderLabel, from: &str, to: &str) -> Option<&'static str> {
    let own = |name: &str| by.dots.iter().any(|dot| dot == name);
    if from.starts_with(DOT) && !to.starts_with(DOT) {
        if entries.taken.contains(to) {
            entries.late += 1;
        }
        let before = entries.published.insert(to.to_owned(), by.worker.clone());
        if by.has_rules && (!own(from) || by.publishes.as_deref() != Some(to)) {
            return Some("an attempt published a directory or placement that it does not own");
        }
        return before.is_some().then_some("a name was published twice");
    }
    if !from.starts_with(DOT) {
        entries.taken.insert(from.to_owned());
        if by.has_rules && (by.deletes.as_deref() != Some(from) || !own(to)) {
            return Some("a published placement was deleted by an order that may not delete it");
        }
        return None;
    }
    (by.has_rules && !(own(from) && own(to))).then_some("another attempt's directory was renamed")
}

#[cfg(test)]
mod tests {
    use super::super::Journal;
    use super::super::label::DELETE;
    use super::*;
    use sdm_proto::token::Token;
    use std::sync::Arc;

    fn builder(dot: &str, placement: &str) -> OrderLabel {
        OrderLabel {
            dots: vec![dot.to_owned()],
            publishes: Some(placement.to_owned()),
            has_rules: true,
            ..OrderLabel::default()
        }
    }

    fn broken(by: &OrderLabel, changes: &[Change]) -> usize {
        let journal = Journal::new(Arc::default());
        for change in changes {
            journal.note(by, change.clone());
        }
        journal.take_broken().len()
    }

    fn path(rest: &str) -> String {
        format!("/srv/d/images/{rest}")
    }

    #[test]
    fn attempt_within_its_own_paths_is_accepted() {
        let changes = [
            Change::Create(path(".sdm-1/v")),
            Change::Write(path(".sdm-1/v")),
            Change::Rename(path(".sdm-1"), path("p1")),
        ];
        assert_eq!(broken(&builder(".sdm-1", "p1"), &changes), 0);
    }

    #[test]
    fn late_mkdir_is_allowed_only_after_its_deletion_started() {
        let journal = Journal::new(Arc::default());
        let deletion = OrderLabel { kind: DELETE, dots: vec![".sdm-1".into(), ".sdm-9".into()], ..Default::default() };
        journal.note(&builder(".sdm-1", "p1"), Change::Create(path(".sdm-1")));
        journal.begins(&deletion);
        journal.note(&deletion, Change::Rename(path(".sdm-1"), path(".sdm-9")));
        journal.note(&builder(".sdm-2", "p2"), Change::Create(path(".sdm-2")));
        assert_eq!(journal.take_deleted(), [".sdm-1"]);
        assert!(!journal.was_made_late(".sdm-1"));
        journal.note(&builder(".sdm-1", "p1"), Change::Create(path(".sdm-1")));
        assert!(journal.was_made_late(".sdm-1") && !journal.was_made_late(".sdm-2"));
    }

    #[test]
    fn only_the_deletion_whose_rename_lacked_space_may_empty_a_published_placement() {
        let deletion = |name: &str| OrderLabel {
            kind: DELETE,
            dots: vec![".sdm-1".into(), name.into()],
            deletes: Some("p1".into()),
            has_rules: true,
            ..OrderLabel::default()
        };
        let (first, second) = (deletion(".sdm-8"), deletion(".sdm-9"));
        let journal = Journal::new(Arc::default());
        let is_broken = |by: &OrderLabel, change: Change| {
            journal.note(by, change);
            !journal.take_broken().is_empty()
        };
        assert!(is_broken(&first, Change::Remove(path("p1/v"))));
        for placement in ["p1", "p2"] {
            journal.note_rename_without_space(&first, &path(placement));
        }
        assert_eq!(journal.take_deleted(), ["p1"]);
        assert!(!is_broken(&first, Change::Remove(path("p1/v"))));
        assert!(is_broken(&first, Change::Write(path("p1/v"))));
        assert!(is_broken(&first, Change::Remove(path("p2/v"))));
        assert!(is_broken(&second, Change::Remove(path("p1/v"))));
    }

    #[test]
    fn change_outside_own_paths_is_detected() {
        let by = builder(".sdm-1", "p1");
        for change in [
            Change::Create(path(".sdm-2/v")),
            Change::Write(path("p1/v")),
            Change::Remove(path("p2/v.meta")),
            Change::Rename(path(".sdm-1"), path("p2")),
            Change::Rename(path("p1"), path(".sdm-1")),
        ] {
            assert_eq!(broken(&by, std::slice::from_ref(&change)), 1, "{change:?}");
        }
    }

    #[test]
    fn write_through_a_link_and_second_publish_are_detected() {
        let by = builder(".sdm-1", "p1");
        assert_eq!(broken(&by, &[Change::Link(path(".sdm-1/v")), Change::Write(path(".sdm-1/v"))]), 1);
        let publish = Change::Rename(path(".sdm-1"), path("p1"));
        assert_eq!(broken(&by, &[publish.clone(), publish]), 1);
    }

    #[test]
    fn published_lease_file_may_only_be_added() {
        let (by, lease) = (OrderLabel { projects: Some("p1".into()), ..builder(".sdm-1", "p2") }, path("p1/v.lease"));
        assert_eq!(broken(&by, &[Change::Link(lease.clone()), Change::Link(path(".sdm-1/v.lease"))]), 0);
        let replace = Change::Rename("/srv/d/dom_md/staged".into(), lease.clone());
        assert_eq!(broken(&by, &[Change::Write(lease.clone()), Change::Remove(lease), replace]), 3);
    }

    #[test]
    fn stale_in_place_write_is_detected() {
        let attempt = |index| OrderLabel {
            in_place: Some(("p1".into(), "v".into())),
            attempt: Some(Token { epoch: 1, index, ordinal: 0 }),
            has_rules: true,
            ..OrderLabel::default()
        };
        let journal = Journal::new(Arc::default());
        for index in [4, 4, 7] {
            journal.opens_in_place(&attempt(index));
            journal.note(&attempt(index), Change::Write(path("p1/v")));
        }
        assert_eq!(journal.take_broken().len(), 0);
        for index in [9, 7] {
            journal.opens_in_place(&attempt(index));
        }
        journal.note(&attempt(7), Change::Write(path("p1/v")));
        assert_eq!(journal.take_broken().len(), 1, "attempt 9 has begun, although it has not written");
    }

    #[test]
    fn in_place_merge_writes_one_volume_and_its_chain_order_only_that_header() {
        let merge = OrderLabel { in_place: Some(("p1".into(), "v".into())), has_rules: true, ..OrderLabel::default() };
        assert_eq!(broken(&merge, &[Change::Write(path("p1/v"))]), 0);
        for change in [
            Change::Write(path("p1/w")),
            Change::Write(path("p2/v")),
            Change::Write(path("p1/v.meta")),
            Change::Write(path(".sdm-1/v")),
        ] {
            assert_eq!(broken(&merge, std::slice::from_ref(&change)), 1, "{change:?}");
        }
        let chain = OrderLabel { in_place: merge.in_place, ..builder(".sdm-1", "p2") };
        let link = |name: &str| [Change::Link(path(name)), Change::Write(path(name))];
        assert_eq!(broken(&chain, &link(".sdm-1/v")), 0);
        assert_eq!(broken(&chain, &link(".sdm-1/w")), 1);
    }
}
