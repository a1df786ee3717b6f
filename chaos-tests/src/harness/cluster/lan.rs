//! A network of hosts: each has a network namespace and a control group of its own, all are plugged into one bridge, and
//! that loses what it is told to lose, in one direction or both.
//!
//! All of it lies in a network namespace of this process (`janitor::own_network`): nothing of the machine's network is
//! touched, and the kernel takes it away with the last process in it.

use super::cgroups::Cgroups;
use super::late_links::LateLinks;
use super::network::Host;
use super::network::PORT;
use super::network::Place;
use crate::harness::loop_fs::tool;
use anyhow::Context;
use anyhow::Result;
use std::ffi::OsStr;
use std::fs::File;
use std::path::Path;
use std::path::PathBuf;

/// The bridge, and this process's own address at it. No other network is near: any range would do.
const BRIDGE: &str = "chaos0";
const HERE: &str = "10.213.0.254/24";

/// What passes between hosts, and between them and this process, is looked at in one place each; ARP is let through.
const FILTER: &str = "table bridge chaos {
    set lost { type ipv4_addr . ipv4_addr; }
    chain between { type filter hook forward priority 0; ip saddr . ip daddr @lost drop; }
}";

/// Packets that a lossy network loses, of a hundred, whoever sends them to whom.
const LOST_PERCENT: u32 = 10;

/// Every host takes packets of so many bytes (RFC 791); what is larger need not fit through each link on the way.
const NARROW_BYTES: u32 = 576;

/// What a slow link lets through. What does not fit into its queue is lost, and sent again by the kernel.
const SLOW: &str = "tbf rate 400kbit burst 8kb latency 500ms";

/// Hosts on one bridge.
#[derive(Debug)]
pub struct Lan {
    hosts: Vec<Host>,
    // After the hosts: it removes their groups.
    cgroups: Cgroups,
}

impl Lan {
    /// So many hosts; their namespaces are held by files in `folder`, the run's.
    ///
    /// # Errors
    /// A tool fails.
    pub fn make(folder: &Path, hosts: usize) -> Result<Self> {
        run("ip", "link set lo up")?;
        run("ip", &format!("link add {BRIDGE} type bridge forward_delay 0"))?;
        run("ip", &format!("address add {HERE} dev {BRIDGE}"))?;
        run("ip", &format!("link set {BRIDGE} up"))?;
        let mut lan = Self { hosts: Vec::new(), cgroups: Cgroups::make(folder)? };
        for number in 0..hosts {
            let namespace = folder.join(format!("host-{number}.net"));
            File::create_new(&namespace).with_context(|| format!("making {}", namespace.display()))?;
            lan.plug_in(number, &namespace)?;
            let group = lan.cgroups.add(number)?;
            lan.hosts.push(Host { namespace, group });
        }
        tool("nft", &[FILTER.as_ref()])?;
        Ok(lan)
    }

    fn plug_in(&self, number: usize, namespace: &Path) -> Result<()> {
        let held = format!("--net={}", namespace.display());
        tool("unshare", &[held.as_ref(), "true".as_ref()])?;
        let (port, own) = (format!("port{number}"), format!("own{number}"));
        run("ip", &format!("link add {port} type veth peer name {own}"))?;
        tool("ip", &["link".as_ref(), "set".as_ref(), own.as_ref(), "netns".as_ref(), namespace.as_os_str()])?;
        run("ip", &format!("link set {port} master {BRIDGE} up"))?;
        let address = address(number);
        for line in ["link set lo up", &format!("address add {address}/24 dev {own}"), &format!("link set {own} up")] {
            let mut words: Vec<&OsStr> = vec![held.as_ref(), "ip".as_ref()];
            words.extend(line.split(' ').map(OsStr::new));
            tool("nsenter", &words)?;
        }
        Ok(())
    }

    /// Where the process of this host listens.
    pub fn place(&self, number: usize) -> Place {
        Place { address: format!("{}:{PORT}", address(number)), host: self.hosts.get(number).cloned() }
    }

    /// From now on, and at once, these hosts and the others do not hear each other. This process hears all.
    ///
    /// # Errors
    /// nft fails.
    pub fn part(&self, apart: &[usize]) -> Result<()> {
        let others: Vec<usize> = (0..self.hosts.len()).filter(|number| !apart.contains(number)).collect();
        let pairs = apart.iter().flat_map(|one| others.iter().flat_map(move |other| [(*one, *other), (*other, *one)]));
        lose(pairs)
    }

    /// From now on these two do not hear each other.
    ///
    /// # Errors
    /// nft fails.
    pub fn separate(&self, one: usize, other: usize) -> Result<()> {
        lose([(one, other), (other, one)].into_iter())
    }

    /// From now on nobody hears this host, and it hears everybody. This process hears all.
    ///
    /// # Errors
    /// nft fails.
    pub fn mute(&self, host: usize) -> Result<()> {
        lose((0..self.hosts.len()).filter(|other| *other != host).map(|other| (host, other)))
    }

    /// From now on one packet of ten between hosts is lost.
    ///
    /// # Errors
    /// nft fails.
    pub fn lose_packets(&self) -> Result<()> {
        let rules = format!(
            "add chain bridge chaos lossy {{ type filter hook forward priority 1; }}
             add rule bridge chaos lossy numgen random mod 100 < {LOST_PERCENT} drop"
        );
        tool("nft", &[rules.as_ref()])
    }

    /// None is lost by chance any more.
    ///
    /// # Errors
    /// nft fails.
    pub fn lose_no_packets(&self) -> Result<()> {
        tool("nft", &["flush chain bridge chaos lossy; delete chain bridge chaos lossy".as_ref()])
    }

    /// From now on no packet between hosts arrives that is larger than some links carry. Nobody is told.
    ///
    /// # Errors
    /// nft fails.
    pub fn lose_large_packets(&self) -> Result<()> {
        let rules = format!(
            "add chain bridge chaos narrow {{ type filter hook forward priority 2; }}
             add rule bridge chaos narrow meta length > {NARROW_BYTES} drop"
        );
        tool("nft", &[rules.as_ref()])
    }

    /// They arrive again.
    ///
    /// # Errors
    /// nft fails.
    pub fn lose_no_large_packets(&self) -> Result<()> {
        tool("nft", &["flush chain bridge chaos narrow; delete chain bridge chaos narrow".as_ref()])
    }

    /// From now on each host is sent so little at a time that all of it comes late.
    ///
    /// # Errors
    /// tc fails.
    pub fn slow_down(&self) -> Result<()> {
        self.each_port(|port| format!("qdisc add dev {port} root {SLOW}"))
    }

    /// Links are as fast as at first.
    ///
    /// # Errors
    /// tc fails.
    pub fn speed_up(&self) -> Result<()> {
        self.each_port(|port| format!("qdisc del dev {port} root"))
    }

    /// From now on, and until that is dropped, everything between hosts comes late.
    ///
    /// # Errors
    /// nft fails, or a thread cannot be started.
    pub fn make_late(&self) -> Result<LateLinks> {
        let namespaces: Vec<PathBuf> = self.hosts.iter().map(|host| host.namespace.clone()).collect();
        LateLinks::begin(&namespaces)
    }

    fn each_port(&self, line: impl Fn(&str) -> String) -> Result<()> {
        (0..self.hosts.len()).try_for_each(|number| run("tc", &line(&format!("port{number}"))))
    }

    /// Everybody hears everybody again.
    ///
    /// # Errors
    /// nft fails.
    pub fn heal(&self) -> Result<()> {
        run("nft", "flush set bridge chaos lost")
    }
}

/// Loses what the first host of each pair sends to the second, and nothing else, at once.
fn lose(pairs: impl Iterator<Item = (usize, usize)>) -> Result<()> {
    let lost: Vec<String> = pairs.map(|(from, to)| format!("{} . {}", address(from), address(to))).collect();
    let rules = format!("flush set bridge chaos lost; add element bridge chaos lost {{ {} }}", lost.join(", "));
    tool("nft", &[rules.as_ref()])
}

fn address(number: usize) -> String {
    format!("10.213.0.{}", number + 1)
}

fn run(program: &str, line: &str) -> Result<()> {
    let words: Vec<&OsStr> = line.split(' ').map(OsStr::new).collect();
    tool(program, &words)
}
