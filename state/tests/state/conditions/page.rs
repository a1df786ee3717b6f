//! Generates the manual's page from the table.

use sdm_state::plan::conditions::Cell;
use sdm_state::plan::conditions::Condition;
use sdm_state::plan::conditions::Use;
use std::fmt::Write;
use strum::VariantArray;

const INTRODUCTION: &str = "# Operations by conditions

<!-- Generated from state/src/plan/conditions by the test `conditions::page`. SDM_BLESS=1 rewrites it. -->

This page says what you can do with a disk while a condition holds. If several conditions hold, the strictest answer applies.
`--dry-run` gives the same answer, and changes nothing; only that of a sync does not check its steps. An operation on a whole VM, and each step of a drain, needs the answer for each of its disks.

A warning goes to standard error, and the operation runs. `--discard-saved` goes on although a saved VM can then no longer be restored.
Below feature level 12, the cluster refuses only what release 0.5 refused.
";

fn heading(condition: Condition) -> (&'static str, &'static str) {
    match condition {
        Condition::OvfStore => {
            ("OVF_STORE", "The disk holds oVirt's VM definitions. It can be deleted once it is marked illegal.")
        }
        Condition::DamagedReplica => {
            ("Damaged replica", "The disk holds a replica's points, and the operation needs a damaged file of it.")
        }
        Condition::Replica => ("Replica", "The disk holds a replica's points."),
        Condition::Template => ("Template", "The disk is a template."),
        Condition::Migrating => ("Migrating VM", "A VM that writes the disk is migrating."),
        Condition::Paused => (
            "Paused VM",
            "A VM that writes the disk is paused. After an I/O error, a move to another domain does not wait.",
        ),
        Condition::Running => (
            "Running VM",
            "Another VM than the one that starts writes the disk. `sdm vm revert --stop` powers the VM off first.",
        ),
        Condition::Written => ("Attached for writing", "A host writes the disk without a VM."),
        Condition::Read => ("Attached for reading", "Hosts or VMs read the disk. A template can still be cloned."),
        Condition::Illegal => (
            "Illegal",
            "The disk has an illegal volume or a foreign chain. A revert to a snapshot below the illegal volumes is allowed.",
        ),
        Condition::Defined => (
            "Defined VM",
            "The definition of another VM has the disk. Several VMs can read a disk, but only one can write it.",
        ),
        Condition::Saved => (
            "Saved VM",
            "libvirt has saved the memory of a VM that has the disk, as `virsh save` and `virsh managedsave` do.",
        ),
        Condition::LongChain => ("Long chain", "The disk of a stopped VM has 22 to 24 volumes."),
        Condition::FullChain => ("Full chain", "The disk of a stopped VM has 25 volumes or more."),
        Condition::Damaged => ("Damaged", "A verification has found a volume damaged that the operation needs."),
        Condition::Shared => ("Shared volumes", "Linked clones, also those in the trash, use volumes of the disk."),
        Condition::BesideBackup => (
            "Beside its backup",
            "The operation's target, or else the disk's domain, has the disk's backup or its source.",
        ),
        Condition::Maintenance => {
            ("Maintenance", "The disk's domain is in maintenance. Such a domain gets no new disk either.")
        }
        Condition::Draining => {
            ("Draining", "A drain is emptying the domain that would get the disk, its copy or its replica.")
        }
        Condition::Unconfirmed => (
            "Unconfirmed",
            "The operation needs a volume that was not verified since its LUNs were accepted or repaired.",
        ),
        Condition::RestoredLuns => {
            ("Restored LUNs", "The LUNs of the disk's domain are older than the catalog, and are not accepted yet.")
        }
        Condition::MissingLun => ("Missing LUN", "The disk has data on a LUN that no host has."),
    }
}

/// The position of the answer in a section, and its text.
fn answer(cell: Cell) -> Option<(u8, String)> {
    Some(match cell {
        Cell::Refuse(_) => (0, "**Refused**".to_owned()),
        Cell::RefuseUnlessDiscarded => (1, "**Refused** without `--discard-saved`".to_owned()),
        Cell::WarnOrSkip(consequence) => (2, format!("**Warning**, and a drain leaves the disk: {consequence}")),
        Cell::Warn(consequence) => (2, format!("**Warning**: {consequence}")),
        Cell::Allow(reason) => (3, format!("Allowed: {reason}")),
        Cell::Like(other) => {
            let (title, _) = heading(other);
            (4, format!("See [{title}](#{})", title.to_lowercase().replace(' ', "-")))
        }
        Cell::Impossible(_) => return None,
    })
}

fn page() -> String {
    let mut page = INTRODUCTION.to_owned();
    for &condition in Condition::VARIANTS {
        let mut rows = std::collections::BTreeMap::<_, Vec<String>>::new();
        for &kind in Use::VARIANTS {
            if let Some(answer) = answer(condition.cell(kind)) {
                rows.entry(answer).or_default().push(format!("{} it", kind.verb()));
            }
        }
        let (title, description) = heading(condition);
        write!(page, "\n## {title}\n\n{description}\n\n| answer | operations |\n|---|---|\n").unwrap();
        let longest = rows.values().map(Vec::len).max().unwrap_or_default();
        let mut others = None;
        for ((_, answer), uses) in rows {
            if uses.len() == longest && longest > 15 && others.is_none() {
                others = Some(answer);
            } else {
                writeln!(page, "| {answer} | {} |", uses.join("; ")).unwrap();
            }
        }
        if let Some(answer) = others {
            writeln!(page, "| {answer} | all others |").unwrap();
        }
    }
    page
}

#[test]
fn the_manual_has_the_table() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/conditions.md");
    if std::env::var_os("SDM_BLESS").is_some() {
        std::fs::write(path, page()).unwrap();
    }
    assert!(std::fs::read_to_string(path).unwrap() == page(), "{path} is out of date; run the test with SDM_BLESS=1");
}
