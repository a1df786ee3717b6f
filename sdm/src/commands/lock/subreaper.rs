//! What a command left running whose process group is not its own: this process takes its orphans in, finds them among
//! its children, and ends them.

use rustix::process::Pid;
use rustix::process::Signal;
use rustix::process::WaitOptions;
use rustix::process::getpgid;
use rustix::process::getpid;
use rustix::process::kill_process;
use rustix::process::set_child_subreaper;
use rustix::process::waitpid;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use tokio::signal::unix::SignalKind;
use tokio::signal::unix::signal;

/// From now on orphans among the descendants of this process become its children.
///
/// # Errors
/// The kernel refuses.
pub fn take_in() -> io::Result<()> {
    Ok(set_child_subreaper(Some(getpid()))?)
}

/// Reaps those that end while the command runs, as init would have: to a script that asks, a zombie is still there.
pub async fn reap_beside(command: Pid) -> Infallible {
    match signal(SignalKind::child()) {
        Ok(mut ended) => loop {
            for pid in children().into_iter().filter(|pid| *pid != command) {
                _ = waitpid(Some(pid), WaitOptions::NOHANG);
            }
            ended.recv().await;
        },
        Err(error) => {
            tracing::warn!(%error, "what the command leaves behind is reaped only when it ends");
            std::future::pending().await
        }
    }
}

/// Those that were taken in. Only to be asked once the command itself was waited for: it is a child, too.
#[derive(Debug, Default)]
pub struct Orphans {
    asked: BTreeSet<i32>,
    /// A process group that was asked as a whole: many programs take a second signal for an order to skip their tidying.
    pub asked_group: Option<Pid>,
}

impl Orphans {
    /// Asks each to end, once; says whether any are left.
    pub fn ask(&mut self) -> bool {
        let left = left();
        for pid in &left {
            let has_heard = self.asked_group.is_some_and(|group| getpgid(Some(*pid)) == Ok(group));
            if self.asked.insert(pid.as_raw_nonzero().get()) && !has_heard {
                // One that has just ended needs no signal.
                _ = kill_process(*pid, Signal::TERM);
            }
        }
        !left.is_empty()
    }

    /// Kills all; says whether there were any. Those of these come to light with the next call.
    pub fn kill() -> bool {
        let left = left();
        for pid in &left {
            _ = kill_process(*pid, Signal::KILL);
        }
        !left.is_empty()
    }
}

/// Children that run; those that have ended are taken notice of.
fn left() -> Vec<Pid> {
    let running = |pid: &Pid| matches!(waitpid(Some(*pid), WaitOptions::NOHANG), Ok(None));
    children().into_iter().filter(running).collect()
}

fn children() -> Vec<Pid> {
    let Ok(entries) = std::fs::read_dir("/proc") else { return Vec::new() };
    let numbers = entries.flatten().filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    let own = getpid().as_raw_nonzero().get();
    numbers.filter(|number| parent(*number) == Some(own)).filter_map(Pid::from_raw).collect()
}

/// The parent of a process; its name, which may hold anything, stands in parentheses before.
fn parent(pid: i32) -> Option<i32> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.split(' ').nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parent_of_a_process_is_read_behind_its_name() {
        let own = getpid().as_raw_nonzero().get();
        let mut child = std::process::Command::new("sleep").arg("1000").spawn().expect("a child");
        assert_eq!(parent(i32::try_from(child.id()).expect("a pid")), Some(own));
        child.kill().expect("it runs");
        child.wait().expect("it ends");
    }
}
