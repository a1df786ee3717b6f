//! Random histories that add fencing by SCSI reservations to those of thin guests.

use crate::block::fixture::BlockFixture;
use crate::block::guest_histories;
use crate::block::guest_histories::GuestHistory;
use crate::histories;
use crate::histories::Coverage;
use crate::histories::Driver;
use crate::histories::History;
use crate::histories::InvariantChecks;
use crate::histories::Log;
use crate::histories::Rng;
use crate::histories::Step;
use crate::histories::Step::Own;
use crate::histories::Weights;
use crate::live::fixture::failure;
use crate::vm::fixture::HOSTS;
use crate::world::World;
use sdm_proto::order::Order;
use sdm_proto::reason::Reason;
use sdm_state::tables::shared_storage::leases::HostState;

#[derive(Clone, Copy, Debug)]
enum Action {
    Guest(guest_histories::Action),
    SetFencing,
    /// A host reports what sanlock sees of a lost one.
    Observe,
    /// An order on keys fails, before or after it has changed the array.
    FailKeys,
    AnswerKeys,
}

fn weights() -> Weights<Step<Action>> {
    let guests = Weights::of(guest_histories::WEIGHTS).map(|step| step.map(Action::Guest));
    Weights::of(&[
        (1, Own(Action::SetFencing)),
        (3, Own(Action::Observe)),
        (1, Own(Action::FailKeys)),
        (9, Own(Action::AnswerKeys)),
        (2, Step::LoseWorker),
    ])
    .with(36, guests)
}

struct FencingHistory {
    guests: GuestHistory,
}

impl History for FencingHistory {
    type Action = Action;

    const INVARIANT_CHECKS: InvariantChecks = InvariantChecks::EachEntry;

    fn world(&mut self) -> &mut World {
        self.guests.world()
    }

    fn act(&mut self, action: Action, rng: &mut Rng) {
        let fixture = &mut self.guests.fixture;
        let observer = rng.one_of(&HOSTS);
        let is_joined = fixture.fixture.world.worker(observer).joined(fixture.fixture.domains[0]).is_some();
        match action {
            Action::Guest(action) => self.guests.act(action, rng),
            Action::SetFencing => _ = fixture.fixture.world.begin(fixture.fencing(rng.chance(67))),
            Action::Observe if is_joined => {
                let seen = rng.weighted(&[(1, HostState::Live), (2, HostState::Silent)]);
                if let Some(lost) = HOSTS.into_iter().find(|host| !fixture.fixture.world.worker(host).is_live()) {
                    fixture.fixture.see(observer, 0, lost, seen);
                }
            }
            Action::FailKeys => {
                let Some((host, assignment, _)) = rng.pick(&fixture.key_orders()) else { return };
                if let Order::ChangeKeys(order) = &assignment.order
                    && rng.chance(50)
                {
                    fixture.array.execute(host, order);
                }
                let world = &mut fixture.fixture.world;
                world.report(world.session_of(host), assignment.token, failure(Reason::ReservationFailed));
            }
            Action::AnswerKeys | Action::Observe => {
                if let Some((host, assignment, _)) = rng.pick(&fixture.key_orders()) {
                    fixture.answer(host, &assignment);
                }
            }
        }
    }

    fn check(&mut self) {
        self.guests.check();
    }

    fn finish(&mut self) -> Coverage {
        let coverage = self.guests.finish();
        let fixture = &self.guests.fixture;
        assert!(["on", "off"].contains(&fixture.fencing_state()), "{:?}", fixture.fixture.world.state.workers);
        assert!(HOSTS.iter().all(|host| fixture.reaches(host) && fixture.array.accepts_writes(host)));
        assert_eq!(fixture.array.is_reserved, fixture.fencing_state() == "on");
        coverage
    }
}

#[test]
fn no_fenced_host_can_write_and_no_other_guest_is_cut_off() {
    let driver = Driver { histories: histories::count(6, 200), steps: 80..160, weights: vec![weights()] };
    driver.run(|seed| {
        let has_sanlock = seed.is_multiple_of(2);
        FencingHistory { guests: GuestHistory { fixture: BlockFixture::fenced(has_sanlock) } }
    });
}

/// Histories for `golden::histories` to record.
pub fn logs() -> Vec<Log> {
    let driver = Driver { histories: 2, steps: 80..160, weights: vec![weights()] };
    driver
        .logs(|seed| FencingHistory { guests: GuestHistory { fixture: BlockFixture::fenced(seed.is_multiple_of(2)) } })
}
