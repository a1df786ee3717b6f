//! The guests: their power, their links, and shell commands in them.

use super::Lab;
use super::Output;
use super::POLL;
use super::TIMEOUT;
use super::child::die_with_thread;
use anyhow::Context;
use anyhow::Result;
use anyhow::bail;
use anyhow::ensure;
use rustix::process::Signal;
use sdm_demo_support::Process;
use std::cell::RefCell;
use std::fmt;
use std::io::ErrorKind;
use std::io::Read;
use std::io::Write;
use std::net::SocketAddr;
use std::net::TcpStream;
use std::time::Instant;

/// The port and the last line of `lab/guest/agent`.
const AGENT_PORT: u16 = 24000;
const EXIT_MARK: &str = "@lab-exit@";

/// The number is the last part of the guest's addresses. A host's worker has the guest's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Guest {
    A = 1,
    B = 2,
    Server = 3,
}

impl Guest {
    pub const HOSTS: [Guest; 2] = [Guest::A, Guest::B];

    /// The other host.
    pub fn other(self) -> Guest {
        if self == Guest::A { Guest::B } else { Guest::A }
    }
}

impl fmt::Display for Guest {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str(match self {
            Guest::A => "a",
            Guest::B => "b",
            Guest::Server => "server",
        })
    }
}

/// A guest's link to a network. The harness reaches the guests through a third network, which is never cut.
#[derive(Clone, Copy, Debug)]
pub enum Link {
    /// The member, the `sdm` commands and the other worker.
    Members = 0,
    Storage = 1,
}

impl Lab {
    pub(super) fn boot(&mut self, guests: &[Guest]) -> Result<()> {
        for guest in guests {
            let mut command = self.equipment.script();
            command.arg("boot").arg(&self.dir).arg(guest.to_string());
            die_with_thread(&mut command);
            let qemu = Process::start(&mut command, &self.dir.join(format!("{guest}.console")));
            let qemu = qemu.with_context(|| format!("booting {guest}"))?;
            self.guests.insert(*guest, RefCell::new(qemu));
        }
        guests.iter().try_for_each(|guest| self.run(*guest, "true").map(drop))
    }

    /// Cuts the power. The guest loses its memory and keeps its disk.
    pub fn power_off(&mut self, guest: Guest) {
        self.step(&format!("{guest} loses power"));
        self.libvirt_hosts.remove(&guest);
        self.guests.remove(&guest);
    }

    /// Boots a guest again. The server serves its exports, and a host mounts them but does not start its worker.
    pub fn power_on(&mut self, guest: Guest) -> Result<()> {
        self.step(&format!("{guest} boots"));
        self.guests.remove(&guest);
        self.boot(&[guest])?;
        match guest {
            Guest::Server => self.start_server(),
            host => self.exports.iter().try_for_each(|export| self.mount(host, export)),
        }
    }

    /// Stops the guest's processor. Its clock goes on.
    pub fn freeze(&self, guest: Guest) -> Result<()> {
        self.step(&format!("{guest} freezes"));
        self.signal(guest, Signal::STOP)
    }

    pub fn thaw(&self, guest: Guest) -> Result<()> {
        self.step(&format!("{guest} thaws"));
        self.signal(guest, Signal::CONT)
    }

    fn signal(&self, guest: Guest, signal: Signal) -> Result<()> {
        ensure!(self.is_running(guest), "it has no power");
        Ok(self.guests[&guest].borrow_mut().signal(signal)?)
    }

    /// False after a power cut, and after a reset by the guest's watchdog.
    pub fn is_running(&self, guest: Guest) -> bool {
        self.guests.get(&guest).is_some_and(|qemu| qemu.borrow_mut().exit_status().is_none())
    }

    /// Drops all packets on the link. The guest sees no loss of carrier.
    pub fn cut(&self, guest: Guest, link: Link) -> Result<()> {
        self.step(&format!("{guest} loses its link: {link:?}"));
        self.run_here(&format!("ip link set {guest}{} down", link as u8)).map(drop)
    }

    pub fn reconnect(&self, guest: Guest, link: Link) -> Result<()> {
        self.step(&format!("{guest} regains its link: {link:?}"));
        self.run_here(&format!("ip link set {guest}{} up", link as u8)).map(drop)
    }

    /// Runs a shell command that must succeed, and returns its output without the surrounding whitespace.
    pub fn run(&self, guest: Guest, command: &str) -> Result<String> {
        self.try_run(guest, command)?.success(command).with_context(|| format!("on {guest}"))
    }

    /// Runs a command as root in bash, with `-e` and `pipefail`. The text has both output streams. A process that is
    /// left in the background needs `setsid` and its own output file.
    pub fn try_run(&self, guest: Guest, command: &str) -> Result<Output> {
        self.record(&format!("{guest}$ {command}"));
        let output = self
            .ask_agent(guest, &self.beside_libvirtd(guest, command))
            .with_context(|| format!("running `{command}` on {guest}"))?;
        self.record(&format!("exit {}: {}", output.code, output.text));
        Ok(output)
    }

    fn ask_agent(&self, guest: Guest, command: &str) -> Result<Output> {
        let begun = Instant::now();
        let may_wait = || {
            ensure!(self.is_running(guest), "the guest is not running; see {guest}.console");
            ensure!(begun.elapsed() < TIMEOUT, "no answer within {TIMEOUT:?}");
            Ok(())
        };
        let address = SocketAddr::from(([10, 77, 2, guest as u8], AGENT_PORT));
        let mut stream = loop {
            may_wait()?;
            match TcpStream::connect_timeout(&address, 4 * POLL) {
                Ok(stream) => break stream,
                Err(_) => std::thread::sleep(POLL),
            }
        };
        stream.set_read_timeout(Some(POLL))?;
        stream.write_all(format!("{command}\0").as_bytes())?;
        let (mut answer, mut buffer) = (Vec::new(), [0; 16384]);
        loop {
            match stream.read(&mut buffer) {
                Ok(0) => bail!("the agent closed the connection after: {}", String::from_utf8_lossy(&answer)),
                Ok(count) => answer.extend_from_slice(&buffer[..count]),
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                Err(error) => return Err(error.into()),
            }
            // A daemon may inherit the connection, so its end cannot be awaited.
            if let Some((text, rest)) = String::from_utf8_lossy(&answer).split_once(EXIT_MARK)
                && let Some((code, _)) = rest.split_once('\n')
            {
                return Ok(Output { code: code.parse()?, text: text.to_owned() });
            }
            may_wait()?;
        }
    }
}
