//! Faults of QEMU, libvirtd and their hosts, at random times and right after the steps of a live operation.

use super::Nemesis;
use super::between;
use super::millis;
use crate::sim::fault::Fault;
use crate::sim::fault::HOST_POWER_CUT;
use crate::sim::fault::WORKER_KILL;
use crate::sim::hypervisor::Libvirtd;
use crate::sim::hypervisor::Step;
use crate::sim::plan::pick;
use rand::RngExt;
use std::time::Duration;
use turmoil::Sim;
use uuid::Uuid;

/// The longest delay after a step. It covers what the worker does before its next call, such as writing the mark.
const DELAY_MS: u64 = 80;

/// Long enough for the session to expire, for sanlock to declare the host dead, and for its VMs to start elsewhere.
const FENCED_OUTAGE_MS: (u64, u64) = (22_000, 28_000);

/// Long enough that the target of a migration does not learn of the source's extensions before the guest arrives.
const BURST_OUTAGE_MS: (u64, u64) = (2_500, 4_000);

/// A fault that is aimed at a step.
#[derive(Debug)]
pub(super) struct Strike {
    at: Duration,
    step: Step,
    host: String,
    vm: Uuid,
}

/// One step in this many is struck. Steps that are rare, or after which a write could be lost, are preferred.
fn odds(step: Step) -> u32 {
    match step {
        Step::Burst => 1,
        Step::Pulled | Step::Resized | Step::Plugged => 3,
        Step::Ready | Step::Pivoted | Step::Committed | Step::HandedOver => 5,
        Step::SlowCall | Step::Suspended | Step::JobStarted => 9,
        Step::Prepared | Step::Frozen | Step::Snapshot => 14,
    }
}

impl Nemesis {
    pub(super) fn strike_at_steps(&mut self, sim: &mut Sim<'_>, now: Duration) {
        for host in Libvirtd::all(&self.shared) {
            if let Some((step, vm)) = host.take_step()
                && self.random.random_ratio(1, odds(step))
            {
                let longest = *pick(&mut self.random, &[0, DELAY_MS]);
                self.strikes.push(Strike { at: now + millis(&mut self.random, 0, longest), step, host: host.name, vm });
            }
        }
        for Strike { step, host, vm, .. } in self.strikes.extract_if(.., |strike| strike.at <= now).collect::<Vec<_>>()
        {
            let (fault, (shortest, longest)) = if step == Step::Burst && self.random.random_ratio(3, 4) {
                (Some(self.cut_off(host)), BURST_OUTAGE_MS)
            } else {
                (self.draw_against(host, vm), (40, 2_500))
            };
            if let Some(fault) = fault {
                self.shared.coverage().count(step.struck());
                let time = millis(&mut self.random, shortest, longest);
                self.start(sim, fault, now, time);
            }
        }
    }

    fn cut_off(&self, host: String) -> Fault {
        Fault::Cut("worker-cut-off", between(&[host], &self.plan().member_names()))
    }

    fn draw_against(&mut self, host: String, vm: Uuid) -> Option<Fault> {
        let away = self.away();
        match self.random.random_range(0..16) {
            _ if away.contains(&host) => None,
            0..5 => Some(Fault::DeadQemu(host, vm)),
            5..8 => Some(Fault::DeadLibvirtd(host)),
            8..11 => Some(Fault::Down(WORKER_KILL, vec![host])),
            11 => Some(Fault::Down(HOST_POWER_CUT, vec![host])),
            12 => Some(self.cut_off(host)),
            13..15 => self.full_storage(),
            _ => self.shared.leader().filter(|name| !away.contains(name)).map(|name| Fault::Down("kill", vec![name])),
        }
    }

    /// Strikes a running VM. Some outages last until the host is fenced, or would be if it could no longer write.
    pub(super) fn strike_a_vm(&mut self, sim: &mut Sim<'_>, now: Duration) {
        let hosts = Libvirtd::all(&self.shared);
        let vms: Vec<_> =
            hosts.iter().flat_map(|host| host.vms().into_iter().map(|vm| (host.name.clone(), vm))).collect();
        if vms.is_empty() {
            return;
        }
        let (host, vm) = pick(&mut self.random, &vms).clone();
        if self.has_lasting_fault() || self.away().contains(&host) || self.random.random_ratio(1, 2) {
            let time = millis(&mut self.random, 100, 6_000);
            if let Some(fault) = self.draw_against(host, vm) {
                self.start(sim, fault, now, time);
            }
            return;
        }
        let cut = Fault::Cut("vm-host-cut-off", between(std::slice::from_ref(&host), &self.plan().member_names()));
        let faults = match self.random.random_range(0..6) {
            0 => vec![cut],
            1 => vec![cut, Fault::HungStorage(host)],
            _ => vec![Fault::Down(HOST_POWER_CUT, vec![host])],
        };
        let time = millis(&mut self.random, FENCED_OUTAGE_MS.0, FENCED_OUTAGE_MS.1);
        for fault in faults {
            self.start_lasting(sim, fault, now, time);
        }
    }

    /// Starts libvirtd, unless a fault still keeps it or its host down.
    pub(super) fn restart_libvirtd(&self, host: &str) {
        let keeps_down = |fault: &Fault| match fault {
            Fault::DeadLibvirtd(name) => name == host,
            Fault::Down(how, hosts) => *how != WORKER_KILL && hosts.iter().any(|name| name == host),
            _ => false,
        };
        if self.shared.dirs.contains_key(host) && !self.active.iter().any(|active| keeps_down(&active.fault)) {
            Libvirtd::of(&self.shared, host).restart();
        }
    }
}
