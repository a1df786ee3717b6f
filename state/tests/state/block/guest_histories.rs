//! Random histories of guests that extend thin disks while their VMs migrate, their chains change and hosts are lost.

use super::relocation::drain_base;
use crate::block::fixture::BlockFixture;
use crate::block::guests::snapshot;
use crate::histories;
use crate::histories::Coverage;
use crate::histories::Driver;
use crate::histories::Garbage;
use crate::histories::History;
use crate::histories::InvariantChecks;
use crate::histories::Log;
use crate::histories::Rng;
use crate::histories::Step;
use crate::histories::Step::Own;
use crate::histories::Weights;
use crate::vm::fixture::HOSTS;
use crate::world::World;
use sdm_state::tables::runs::BeginKind;
use sdm_state::tables::txn::Spec;

#[derive(Clone, Copy, Debug)]
pub enum Action {
    /// Starts the VM, or migrates it if it runs.
    Start,
    End,
    Extend,
    ReportReserve,
    LoseHost,
    Snapshot,
    DeleteSnapshot {
        in_place: bool,
    },
    Move,
    /// Moves the disk off the LUN that has its base.
    Drain,
    Answer,
}

pub const WEIGHTS: &[(u64, Step<Action>)] = &[
    (5, Own(Action::Start)),
    (2, Own(Action::End)),
    (6, Own(Action::Extend)),
    (2, Own(Action::ReportReserve)),
    (1, Own(Action::LoseHost)),
    (2, Own(Action::Snapshot)),
    (1, Own(Action::DeleteSnapshot { in_place: true })),
    (1, Own(Action::DeleteSnapshot { in_place: false })),
    (1, Own(Action::Move)),
    (1, Own(Action::Drain)),
    (13, Own(Action::Answer)),
    (1, Step::Collect(Garbage::All)),
    (1, Step::Pass(2_000)),
];

/// How a lost host comes back.
#[derive(Clone, Copy)]
enum Recovery {
    Reconnect,
    Reboot,
    ConfirmDownAndReboot,
}

/// Each of the first two disks has its own VM.
pub struct GuestHistory {
    pub fixture: BlockFixture,
}

impl GuestHistory {
    fn recover(&mut self, host: &str, rng: &mut Rng) {
        let fixture = &mut self.fixture;
        match rng.one_of(&[Recovery::Reconnect, Recovery::Reboot, Recovery::ConfirmDownAndReboot]) {
            Recovery::Reconnect => {
                let boot_id = fixture.fixture.world.worker(host).identity.boot_id.clone();
                fixture.fixture.connect(host, &boot_id);
            }
            Recovery::Reboot => fixture.reboot(host),
            Recovery::ConfirmDownAndReboot => {
                fixture.fixture.confirm_down(host);
                fixture.reboot(host);
            }
        }
    }
}

impl History for GuestHistory {
    type Action = Action;

    const INVARIANT_CHECKS: InvariantChecks = InvariantChecks::EachEntry;

    fn world(&mut self) -> &mut World {
        &mut self.fixture.fixture.world
    }

    /// If the action needs a lost host, that host comes back instead.
    fn act(&mut self, action: Action, rng: &mut Rng) {
        let vm = rng.one_of(&[0_u8, 1]);
        let disk = usize::from(vm);
        let sides = self.fixture.fixture.hosts(vm);
        let other = rng.one_of(&HOSTS);
        let side = rng.pick(&sides);
        let host = side.as_deref().unwrap_or(other);
        if let Some(lost) = [host, other].into_iter().find(|host| !self.world().worker(host).is_live()) {
            return self.recover(lost, rng);
        }
        let fixture = &mut self.fixture;
        let id = fixture.fixture.disks[disk];
        match action {
            Action::Start => {
                let kind = if sides.is_empty() { BeginKind::Start } else { BeginKind::Incoming };
                fixture.fixture.begin(other, fixture.fixture.definition(vm, &[disk], kind));
            }
            Action::End if !sides.is_empty() => fixture.fixture.end(host, vm, false),
            Action::Extend => _ = fixture.extend(host, disk, 2),
            Action::ReportReserve => fixture.report(host),
            Action::LoseHost => fixture.fixture.world.lose(host),
            Action::Snapshot => _ = fixture.fixture.world.begin(snapshot(fixture, disk)),
            Action::DeleteSnapshot { in_place } => {
                let volumes: Vec<_> = fixture.fixture.world.state.chain(id).map(|row| row.id).collect();
                fixture.fixture.world.begin(Spec::DeleteSnapshot { disk: id, volume: rng.one_of(&volumes), in_place });
            }
            Action::Move => {
                let to = rng.one_of(&fixture.fixture.domains);
                fixture.fixture.world.begin(Spec::MoveDisk { disk: id, to });
            }
            Action::Drain => drain_base(&mut fixture.fixture.world, id),
            Action::Answer | Action::End => {
                if let Some(assignment) = rng.pick(&fixture.fixture.world.assignments(host)) {
                    fixture.answer(host, &assignment);
                }
            }
        }
    }

    fn check(&mut self) {
        self.fixture.check();
    }

    fn finish(&mut self) -> Coverage {
        self.fixture.heal();
        Coverage::default()
    }
}

#[test]
fn no_extension_is_lost_and_no_disk_stays_locked() {
    let driver = Driver { histories: histories::count(6, 200), steps: 80..160, weights: vec![Weights::of(WEIGHTS)] };
    driver.run(|_| GuestHistory { fixture: BlockFixture::new(96) });
}

/// Histories for `golden::histories` to record.
pub fn logs() -> Vec<Log> {
    let driver = Driver { histories: 2, steps: 80..160, weights: vec![Weights::of(WEIGHTS)] };
    driver.logs(|_| GuestHistory { fixture: BlockFixture::new(96) })
}
