//! Named points at which a test can make the program fail, hang or abort. They exist in debug builds and with the
//! feature `failpoints`; in a normal release build they compile to nothing.
//!
//! A process reads its plan once from `SDM_FAILPOINTS`, as `name=action[@N];...`. N is the first call that is affected
//! (default 1). The actions are:
//! - `eio`, `enospc`: return that error.
//! - `abort`: end the process without cleanup.
//! - `hang`: block forever.
//! - `pause`: block call N only, until `disarm` is called.
//! - `skip`: make `skips` return true, to plant a bug that a test must find.
//!
//! Tests in the same process use `arm`, `disarm` and `is_paused`.
//!
//! A test can also hold a running process, or one of its children, at a point. It sets `SDM_FAILPOINT_GATES` to a
//! directory, and later creates a file with the point's name there. The first call renames that file to `NAME.reached`,
//! and blocks until the test removes it.

use std::io;

/// Does nothing in this build.
#[cfg(not(any(debug_assertions, feature = "failpoints")))]
#[inline(always)]
pub fn hit(_name: &str) -> io::Result<()> {
    Ok(())
}

/// Always false in this build.
#[cfg(not(any(debug_assertions, feature = "failpoints")))]
#[inline(always)]
pub const fn holds(_name: &str) -> bool {
    false
}

/// Always false in this build.
#[cfg(not(any(debug_assertions, feature = "failpoints")))]
#[inline(always)]
pub const fn skips(_name: &str) -> bool {
    false
}

#[cfg(any(debug_assertions, feature = "failpoints"))]
pub use planned::{arm, disarm, hit, holds, is_paused, skips};

#[cfg(any(debug_assertions, feature = "failpoints"))]
mod planned {
    use super::io;
    use std::collections::BTreeMap;
    use std::path::PathBuf;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::sync::{Condvar, LazyLock, Mutex, PoisonError};

    #[derive(Clone, Copy, Debug)]
    enum Action {
        Errno(i32),
        Abort,
        Hang,
        Pause,
        Skip,
    }

    #[derive(Debug)]
    struct Plan {
        action: Action,
        from_call: u64,
        calls: u64,
        paused: bool,
    }

    static PLANS: LazyLock<Mutex<BTreeMap<String, Plan>>> = LazyLock::new(|| {
        let text = std::env::var("SDM_FAILPOINTS").unwrap_or_default();
        let plans: BTreeMap<String, Plan> = text.split(';').filter_map(parse).collect();
        ANY.store(!plans.is_empty(), Ordering::Release);
        Mutex::new(plans)
    });

    /// Lets callers skip the lock on `PLANS` when no plan was ever set.
    static ANY: AtomicBool = AtomicBool::new(false);

    static DISARMED: Condvar = Condvar::new();

    static GATES: LazyLock<Option<PathBuf>> =
        LazyLock::new(|| std::env::var_os("SDM_FAILPOINT_GATES").map(PathBuf::from));

    /// Whether the point's gate is closed. Async code polls this, because `hit` would block its whole runtime.
    pub fn holds(name: &str) -> bool {
        let Some(gates) = GATES.as_ref() else { return false };
        let reached = gates.join(format!("{name}.reached"));
        std::fs::rename(gates.join(name), &reached).is_ok() || reached.exists()
    }

    fn wait_at_gate(name: &str) {
        let Some(gates) = GATES.as_ref() else { return };
        let reached = gates.join(format!("{name}.reached"));
        if std::fs::rename(gates.join(name), &reached).is_ok() {
            while reached.exists() {
                std::thread::sleep(std::time::Duration::from_millis(10));
            }
        }
    }

    fn parse(item: &str) -> Option<(String, Plan)> {
        let (name, rest) = item.trim().split_once('=')?;
        let (action, from_call) = rest.split_once('@').unwrap_or((rest, "1"));
        let action = match action {
            "eio" => Action::Errno(5),
            "enospc" => Action::Errno(28),
            "abort" => Action::Abort,
            "hang" => Action::Hang,
            "pause" => Action::Pause,
            "skip" => Action::Skip,
            _ => return None,
        };
        Some((name.to_owned(), Plan { action, from_call: from_call.parse().ok()?, calls: 0, paused: false }))
    }

    /// Adds a plan in the syntax of `SDM_FAILPOINTS`. Returns false if it cannot be parsed.
    pub fn arm(item: &str) -> bool {
        let Some((name, plan)) = parse(item) else { return false };
        PLANS.lock().unwrap_or_else(PoisonError::into_inner).insert(name, plan);
        ANY.store(true, Ordering::Release);
        true
    }

    /// Removes the plan for `name` and resumes a call that is paused there.
    pub fn disarm(name: &str) {
        PLANS.lock().unwrap_or_else(PoisonError::into_inner).remove(name);
        DISARMED.notify_all();
    }

    /// Whether a call is paused at this name.
    pub fn is_paused(name: &str) -> bool {
        PLANS.lock().unwrap_or_else(PoisonError::into_inner).get(name).is_some_and(|plan| plan.paused)
    }

    fn pause(name: &str) {
        let mut plans = PLANS.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(plan) = plans.get_mut(name) else { return };
        plan.paused = true;
        let disarmed = DISARMED.wait_while(plans, |plans| plans.get(name).is_some_and(|plan| plan.paused));
        drop(disarmed);
    }

    /// Performs the action planned for `name`, if any.
    pub fn hit(name: &str) -> io::Result<()> {
        wait_at_gate(name);
        match next_action(name) {
            None | Some(Action::Skip) => Ok(()),
            Some(Action::Errno(number)) => Err(io::Error::from_raw_os_error(number)),
            Some(Action::Abort) => std::process::abort(),
            Some(Action::Pause) => {
                pause(name);
                Ok(())
            }
            Some(Action::Hang) => loop {
                std::thread::park();
            },
        }
    }

    /// Whether the caller should skip the operation at `name`.
    pub fn skips(name: &str) -> bool {
        matches!(next_action(name), Some(Action::Skip))
    }

    /// Counts a call and returns the action planned for it.
    fn next_action(name: &str) -> Option<Action> {
        let plans = LazyLock::force(&PLANS);
        if !ANY.load(Ordering::Acquire) {
            return None;
        }
        let mut plans = plans.lock().unwrap_or_else(PoisonError::into_inner);
        let plan = plans.get_mut(name)?;
        plan.calls += 1;
        // A pause affects one call only.
        let is_planned = match plan.action {
            Action::Pause => plan.calls == plan.from_call,
            _ => plan.calls >= plan.from_call,
        };
        is_planned.then_some(plan.action)
    }
}
