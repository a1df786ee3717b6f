//! Derives from the state what a task does next, and what a whole task would do (docs/adr/0044). Members call these
//! functions and propose the results; `apply` calls none of them.
//!
//! - `builds`: the next step of a clone, an import or a restore, and the definitions of their VMs.
//! - `drains`: the next step of a drain, and what it leaves.
//! - `repairs`: the wait of a repair for its rewrites.
//! - `next`: the next action of any task, with its waits.
//! - `demand`: the space that several steps need together.
//! - `preview`: the checks and the plan of a new task.

mod builds;
mod demand;
mod drains;
mod next;
mod preview;
mod repairs;

pub use crate::state::tasks::open_step;
pub use crate::state::tasks::open_tasks;
pub use drains::drain_goal;
pub use next::Next;
pub use next::after_failure;
pub use next::collectable;
pub use next::next;
pub use preview::Preview;
pub use preview::preview;
pub use preview::volumes_to_count;

use crate::plan::tasks::space::step_bytes;
use crate::state::State;
use crate::tables::tasks::Amount;
use crate::tables::tasks::Leftover;
use crate::tables::tasks::NextStep;
use crate::tables::txn::Spec;
use sdm_proto::ids::DomainId;
use sdm_proto::values::labels::Labels;

/// What a goal needs now, whether or not that is possible.
enum Need {
    Step(Box<NextStep>),
    /// The import of the next disk.
    Upload(Amount),
    /// `otherwise` follows if the domain's hosts do not release what they still use.
    Release {
        domain: DomainId,
        otherwise: Vec<Leftover>,
    },
    Collection(DomainId),
    Reading(DomainId),
    Metadata,
    End(Vec<Leftover>),
}

impl Need {
    /// `remaining` includes this step.
    fn step(state: &State, spec: Spec, remaining: Amount, is_last: bool) -> Self {
        let bytes = step_bytes(state, &spec);
        Self::Step(Box::new(NextStep { spec, labels: Labels::new(), bytes, remaining, is_last, refusal: None }))
    }
}
