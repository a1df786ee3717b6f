//! Describes a domain's storage: the last probe, each host's mount, and what is unsafe or costly about them.

use sdm_proto::reason::Reason;
use sdm_proto::storage::Mount;
use sdm_proto::storage::StorageProbe;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::tables::catalog::Domain;
use sdm_state::tables::catalog::LastProbe;

/// Keeps the answer within one message.
const HOSTS_MAX: usize = 1000;

/// How many hosts a warning names. The rest are counted.
const NAMED_MAX: usize = 4;

/// Mount options that need a warning.
struct Rule {
    code: Reason,
    /// Returns the option, if the mount has it.
    find: fn(&Domain, &Mount) -> Option<&'static str>,
    consequence: &'static str,
    fix: &'static str,
}

const LOCAL_LOCKS: Rule = Rule {
    code: Reason::MountLocalLocks,
    find: |_, mount| mount.local_lock_option(),
    consequence: "other hosts do not see QEMU's image locks, so garbage collection can delete a file that a virtual \
                  machine uses without an attachment",
    fix: "mount it with NFS 4.2, or without nolock and local_lock; until then, stop a virtual machine before you \
          detach its disks",
};

const UNSAFE_MOUNTS: &[Rule] = &[
    LOCAL_LOCKS,
    Rule {
        code: Reason::MountHard,
        find: |domain, mount| {
            let has_leases_on_nfs = mount.is_nfs() && domain.sanlock.is_some();
            if has_leases_on_nfs { mount.any_of(&["hard"]) } else { None }
        },
        consequence: "if the server stops answering during work in place, the writes of a killed lease holder stay \
                      pending, and the watchdog resets the host with all its virtual machines",
        fix: "mount it with soft,timeo=100,retrans=3, as oVirt does, unless you prefer the reset to the small risk of a \
              late write",
    },
    Rule {
        code: Reason::MountUnsafe,
        find: |_, mount| mount.any_of(&["nocto"]),
        consequence: "an open can return old data and sizes, so a copy can miss what another host wrote",
        fix: "mount it without nocto",
    },
    Rule {
        code: Reason::MountUnsafe,
        find: |_, mount| mount.any_of(&["proto=udp", "proto=udp6"]),
        consequence: "fragments of different packets can be joined on a fast network, which corrupts data",
        fix: "mount it with proto=tcp",
    },
    Rule {
        code: Reason::MountUnsafe,
        find: |_, mount| mount.any_of(&["nobarrier", "barrier=0"]),
        consequence: "a power failure can lose data that was synced",
        fix: "mount it without that option",
    },
];

/// A read-only mount can be intended, so `status` does not report it.
const READ_ONLY: Rule = Rule {
    code: Reason::MountReadOnly,
    find: |_, mount| mount.read_only.then_some("ro"),
    consequence: "disks can be attached there only for reading, and changes need another host",
    fix: "mount it read-write, unless this is intended",
};

fn notice(code: Reason, message: String, hint: &str) -> v1::HealthCheck {
    super::check(code, "info", message, hint)
}

impl Rule {
    /// One warning for all hosts that have the option.
    fn check(&self, domain: &Domain, mounts: &[(&str, &Mount)]) -> Option<v1::HealthCheck> {
        let found: Vec<(&str, &str)> =
            mounts.iter().filter_map(|(host, mount)| Some((*host, (self.find)(domain, mount)?))).collect();
        let named: Vec<&str> = found.iter().take(NAMED_MAX).map(|(host, _)| *host).collect();
        let subject = match found.len() {
            0 => return None,
            1 => format!("host {} mounts", named.join(", ")),
            2..=NAMED_MAX => format!("hosts {} mount", named.join(", ")),
            all => format!("hosts {} and {} more mount", named.join(", "), all - NAMED_MAX),
        };
        let mut options: Vec<&str> = found.iter().map(|(_, option)| *option).collect();
        options.sort_unstable();
        options.dedup();
        let message = format!("{subject} domain {} with {}: {}", domain.name, options.join(" or "), self.consequence);
        Some(notice(self.code, message, self.fix))
    }
}

/// The live hosts that reach the domain, by name. A worker of the first release reports no mount, and no host
/// mounts a block domain.
fn hosts<'s>(state: &'s State, domain: &Domain) -> Vec<(&'s str, Option<&'s Mount>)> {
    if domain.location.is_block() {
        return Vec::new();
    }
    let workers = state.workers_reaching(domain.id);
    let mut hosts: Vec<_> = workers.map(|worker| (worker.identity.name.as_str(), worker.mount(domain.id))).collect();
    hosts.sort_unstable_by_key(|(name, _)| *name);
    hosts
}

fn known<'s>(hosts: &[(&'s str, Option<&'s Mount>)]) -> Vec<(&'s str, &'s Mount)> {
    hosts.iter().filter_map(|(name, mount)| Some((*name, (*mount)?))).collect()
}

/// The notices of `status`.
pub(crate) fn unsafe_mounts(state: &State, domain: &Domain) -> Vec<v1::HealthCheck> {
    let mounts = known(&hosts(state, domain));
    UNSAFE_MOUNTS.iter().filter_map(|rule| rule.check(domain, &mounts)).collect()
}

/// The warning for the end of a write attachment, if other hosts may not see the host's locks.
pub(crate) fn detach_warning(
    domain: &Domain,
    host: &str,
    mount: Option<&Mount>,
    is_tested: bool,
) -> Option<v1::HealthCheck> {
    let local = mount.and_then(|mount| LOCAL_LOCKS.check(domain, &[(host, mount)]));
    if is_tested {
        return local;
    }
    let untested = format!("host {host} could not test whether a process still writes the disk");
    let hint = format!("make sure that no virtual machine on host {host} uses the disk before you move or delete it");
    match local {
        Some(local) => Some(notice(LOCAL_LOCKS.code, format!("{untested}; {}", local.message), &hint)),
        None => mount.is_none_or(Mount::may_hide_locks).then(|| notice(Reason::LocksNotTested, untested, &hint)),
    }
}

fn missing_features(domain: &Domain, probe: &StorageProbe) -> Vec<v1::HealthCheck> {
    let newer = if probe.mount.is_nfs() && probe.mount.nfs_version() != Some("4.2") {
        "mount it with vers=4.2, if the server has that version"
    } else {
        "use a file system that has it, such as XFS or ext4"
    };
    let lock_fix = if probe.mount.is_nfs() { "mount it with NFS 4.2, or start rpc.statd on every host" } else { newer };
    let is_durable = Some(!matches!(probe.mount.file_system.as_str(), "tmpfs" | "ramfs"));
    let features = [
        (
            is_durable,
            Reason::StorageVolatile,
            "is in memory: a reboot loses all its disks",
            "keep only test data in it",
        ),
        (
            probe.hard_links,
            Reason::NoHardLinks,
            "has no hard links: snapshots, merges and linked clones fail",
            "use a file system that has them, such as XFS or ext4",
        ),
        (
            probe.locks,
            Reason::NoLocks,
            "has no working locks: moves, copies and snapshots fail, and sdm cannot see a running QEMU",
            lock_fix,
        ),
        (
            probe.hole_map,
            Reason::NoHoleMap,
            "has no hole map: a move, copy or export also reads the unwritten parts of a raw disk, which qcow2 avoids",
            newer,
        ),
        (
            probe.fallocate,
            Reason::NoFallocate,
            "has no fallocate: preallocating a disk writes all of its blocks",
            newer,
        ),
    ];
    let missing = features.into_iter().filter(|(found, ..)| *found == Some(false));
    missing.map(|(_, code, text, fix)| notice(code, format!("domain {} {text}", domain.name), fix)).collect()
}

pub(crate) fn storage(state: &State, domain: &Domain, last: Option<&LastProbe>, now_ms: u64) -> v1::DomainStorage {
    let mut hosts = hosts(state, domain);
    // The first regular report follows the creation of a domain, and level 7 stores none.
    for (name, mount) in &mut hosts {
        *mount = mount.or(last.filter(|last| last.worker.as_str() == *name).map(|last| &last.probe.mount));
    }
    let mounts = known(&hosts);
    let rules = UNSAFE_MOUNTS.iter().chain([&READ_ONLY]);
    let mut warnings: Vec<_> = rules.filter_map(|rule| rule.check(domain, &mounts)).collect();
    warnings.extend(last.into_iter().flat_map(|last| missing_features(domain, &last.probe)));
    let host = |(name, mount): &(&str, Option<&Mount>)| v1::HostMount {
        worker: (*name).to_owned(),
        mount: mount.cloned().map(Into::into),
    };
    v1::DomainStorage {
        probe: last.map(|last| v1::StorageProbe {
            worker: last.worker.to_string(),
            age_ms: now_ms.saturating_sub(last.at_ms),
            ..last.probe.clone().into()
        }),
        hosts: hosts.iter().take(HOSTS_MAX).map(host).collect(),
        warnings,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;

    fn nfs(options: &str) -> Mount {
        let options = options.split(',').map(str::to_owned).collect();
        Mount { file_system: "nfs".to_owned(), options, ..Mount::default() }
    }

    #[test]
    fn only_unsafe_options_get_a_warning() {
        let sample = Sample::new();
        let codes = |options: &str| -> Vec<String> {
            let mount = nfs(options);
            let found = UNSAFE_MOUNTS.iter().filter_map(|rule| rule.check(sample.domain("nfs1"), &[("a", &mount)]));
            found.map(|warning| warning.code).collect()
        };
        for safe in ["vers=4.2,hard,local_lock=none", "vers=3,soft,mountproto=udp,local_lock=flock"] {
            assert_eq!(codes(safe), [""; 0], "{safe}");
        }
        assert_eq!(codes("vers=3,nolock,local_lock=all"), ["MOUNT_LOCAL_LOCKS"]);
        assert_eq!(codes("vers=4.1,nocto,local_lock=posix"), ["MOUNT_LOCAL_LOCKS", "MOUNT_UNSAFE"]);
    }

    #[test]
    fn hosts_share_a_warning_and_a_detach_says_whether_the_locks_were_tested() {
        let (sample, mount) = (Sample::new(), nfs("nolock"));
        let domain = sample.domain("nfs1");
        let mounts = ["a", "b", "c", "d", "e", "f"].map(|host| (host, &mount));
        let message = LOCAL_LOCKS.check(domain, &mounts).expect("a warning").message;
        assert!(message.starts_with("hosts a, b, c, d and 2 more mount domain nfs1 with nolock: "), "{message}");
        let message = detach_warning(domain, "a", Some(&mount), false).expect("a warning").message;
        assert!(message.starts_with("host a could not test"), "{message}");
        assert_eq!(detach_warning(domain, "a", Some(&nfs("vers=4.2")), false), None);
    }
}
