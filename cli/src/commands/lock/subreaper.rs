//! Adopts, reaps and terminates descendants of the locked command that left its process group.

use rustix::process::Pid;
use rustix::process::Signal;
use rustix::process::WaitOptions;
use rustix::process::getpgid;
use rustix::process::getpid;
use rustix::process::kill_process;
use rustix::process::set_child_subreaper;
use rustix::process::waitpid;
use std::collections::BTreeSet;
use std::io;
use tokio::signal::unix::SignalKind;
use tokio::signal::unix::signal;

/// Makes orphaned descendants children of this process.
pub fn enable() -> io::Result<()> {
    Ok(set_child_subreaper(Some(getpid()))?)
}

/// Reaps orphans while the command runs, as init would. A script would otherwise see a zombie as still running.
pub async fn reap_beside(command: Pid) -> ! {
    match signal(SignalKind::child()) {
        Ok(mut ended) => loop {
            for pid in children().into_iter().filter(|pid| *pid != command) {
                _ = waitpid(Some(pid), WaitOptions::NOHANG);
            }
            ended.recv().await;
        },
        Err(error) => {
            tracing::warn!(%error, "cannot listen for SIGCHLD; orphaned processes will be reaped only after the \
                command exits");
            std::future::pending().await
        }
    }
}

/// The adopted orphans. Use this only after waiting for the command, which is also a child.
#[derive(Debug, Default)]
pub struct Orphans {
    signalled: BTreeSet<i32>,
    /// A process group that already got SIGTERM. Many programs skip their cleanup on a second signal.
    pub signalled_group: Option<Pid>,
}

impl Orphans {
    /// Sends SIGTERM once to each orphan, and returns whether any are left.
    pub fn terminate(&mut self) -> bool {
        let left = left();
        for pid in &left {
            let has_heard = self.signalled_group.is_some_and(|group| getpgid(Some(*pid)) == Ok(group));
            if self.signalled.insert(pid.as_raw_nonzero().get()) && !has_heard {
                // An error means that the process has just exited.
                _ = kill_process(*pid, Signal::TERM);
            }
        }
        !left.is_empty()
    }

    /// Kills all orphans and returns whether there were any. Their own children appear in the next call.
    pub fn kill() -> bool {
        let left = left();
        for pid in &left {
            _ = kill_process(*pid, Signal::KILL);
        }
        !left.is_empty()
    }
}

/// Reaps exited children and returns the running ones.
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

/// Reads the parent's id from /proc. It follows the process name, which may contain any character.
fn parent(pid: i32) -> Option<i32> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.split(' ').nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parent_pid_is_parsed_after_the_process_name() {
        let own = getpid().as_raw_nonzero().get();
        let mut child = std::process::Command::new("/bin/sleep").arg("1000").spawn().expect("a child");
        assert_eq!(parent(i32::try_from(child.id()).expect("a pid")), Some(own));
        child.kill().expect("it runs");
        child.wait().expect("it ends");
    }
}
