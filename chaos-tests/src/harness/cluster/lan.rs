//! A network of hosts on one bridge, with packet filters for partitions and loss. Each host has its own network
//! namespace and cgroup.
//!
//! Everything is inside this process's network namespace (`namespaces::own_network`), so the machine's network is
//! untouched and the kernel cleans up after the last process.

use super::cgroups::Cgroups;
use super::late_links::LateLinks;
use super::network::Host;
use super::network::Place;
use anyhow::Context;
use anyhow::Result;
use sdm_test_processes::PORT;
use sdm_test_processes::run_tool;
use std::ffi::OsStr;
use std::fs::File;
use std::path::Path;
use std::path::PathBuf;

/// The bridge and this process's address on it. The namespace is isolated, so any range works.
const BRIDGE: &str = "chaos0";
const HERE: &str = "10.213.0.254/24";

/// Drops IP packets between the pairs of hosts in the set `lost`. ARP and this process's traffic always pass.
const FILTER: &str = "table bridge chaos {
    set lost { type ipv4_addr . ipv4_addr; }
    chain between { type filter hook forward priority 0; ip saddr . ip daddr @lost drop; }
}";

const LOST_PERCENT: u32 = 10;

/// Every host must accept packets of this size (RFC 791).
const NARROW_BYTES: u32 = 576;

/// The queueing discipline of a slow link. Packets that overflow its queue are dropped.
const SLOW: &str = "tbf rate 400kbit burst 8kb latency 500ms";

#[derive(Debug)]
pub struct Lan {
    hosts: Vec<Host>,
    // Declared after `hosts`, because dropping it removes their cgroups.
    cgroups: Cgroups,
}

impl Lan {
    /// Creates the hosts. Files in the run directory keep their namespaces alive.
    pub fn make(dir: &Path, hosts: usize) -> Result<Self> {
        run("ip", "link set lo up")?;
        run("ip", &format!("link add {BRIDGE} type bridge forward_delay 0"))?;
        run("ip", &format!("address add {HERE} dev {BRIDGE}"))?;
        run("ip", &format!("link set {BRIDGE} up"))?;
        let mut lan = Self { hosts: Vec::new(), cgroups: Cgroups::make(dir)? };
        for number in 0..hosts {
            let namespace = dir.join(format!("host-{number}.net"));
            File::create_new(&namespace).with_context(|| format!("creating {}", namespace.display()))?;
            lan.plug_in(number, &namespace)?;
            let group = lan.cgroups.add(number)?;
            lan.hosts.push(Host { namespace, group });
        }
        run_tool("nft", &[FILTER.as_ref()])?;
        Ok(lan)
    }

    fn plug_in(&self, number: usize, namespace: &Path) -> Result<()> {
        let held = format!("--net={}", namespace.display());
        run_tool("unshare", &[held.as_ref(), "true".as_ref()])?;
        let (port, own) = (format!("port{number}"), format!("own{number}"));
        run("ip", &format!("link add {port} type veth peer name {own}"))?;
        run_tool("ip", &["link".as_ref(), "set".as_ref(), own.as_ref(), "netns".as_ref(), namespace.as_os_str()])?;
        run("ip", &format!("link set {port} master {BRIDGE} up"))?;
        let address = address(number);
        for line in ["link set lo up", &format!("address add {address}/24 dev {own}"), &format!("link set {own} up")] {
            let mut argv: Vec<&OsStr> = vec![held.as_ref(), "ip".as_ref()];
            argv.extend(line.split(' ').map(OsStr::new));
            run_tool("nsenter", &argv)?;
        }
        Ok(())
    }

    pub fn place(&self, number: usize) -> Place {
        Place { address: format!("{}:{PORT}", address(number)), host: self.hosts.get(number).cloned() }
    }

    /// Atomically partitions these hosts from the others. This process still reaches all.
    pub fn part(&self, apart: &[usize]) -> Result<()> {
        let others: Vec<usize> = (0..self.hosts.len()).filter(|number| !apart.contains(number)).collect();
        let pairs = apart.iter().flat_map(|one| others.iter().flat_map(move |other| [(*one, *other), (*other, *one)]));
        lose(pairs)
    }

    /// Partitions two hosts from each other.
    pub fn separate(&self, one: usize, other: usize) -> Result<()> {
        lose([(one, other), (other, one)].into_iter())
    }

    /// Drops everything that this host sends to other hosts.
    pub fn mute(&self, host: usize) -> Result<()> {
        lose((0..self.hosts.len()).filter(|other| *other != host).map(|other| (host, other)))
    }

    /// Drops the packets that other hosts send to this host's port.
    pub fn block_port(&self, host: usize) -> Result<()> {
        let rules = format!(
            "add chain bridge chaos blocked {{ type filter hook forward priority 3; }}
             add rule bridge chaos blocked ip daddr {} tcp dport {PORT} drop",
            address(host)
        );
        run_tool("nft", &[rules.as_ref()])
    }

    pub fn unblock_port(&self) -> Result<()> {
        run_tool("nft", &["flush chain bridge chaos blocked; delete chain bridge chaos blocked".as_ref()])
    }

    /// Drops one packet in ten between hosts.
    pub fn lose_packets(&self) -> Result<()> {
        let rules = format!(
            "add chain bridge chaos lossy {{ type filter hook forward priority 1; }}
             add rule bridge chaos lossy numgen random mod 100 < {LOST_PERCENT} drop"
        );
        run_tool("nft", &[rules.as_ref()])
    }

    pub fn lose_no_packets(&self) -> Result<()> {
        run_tool("nft", &["flush chain bridge chaos lossy; delete chain bridge chaos lossy".as_ref()])
    }

    /// Silently drops packets larger than `NARROW_BYTES` between hosts.
    pub fn lose_large_packets(&self) -> Result<()> {
        let rules = format!(
            "add chain bridge chaos narrow {{ type filter hook forward priority 2; }}
             add rule bridge chaos narrow meta length > {NARROW_BYTES} drop"
        );
        run_tool("nft", &[rules.as_ref()])
    }

    pub fn lose_no_large_packets(&self) -> Result<()> {
        run_tool("nft", &["flush chain bridge chaos narrow; delete chain bridge chaos narrow".as_ref()])
    }

    /// Limits the bandwidth to each host.
    pub fn slow_down(&self) -> Result<()> {
        self.each_port(|port| format!("qdisc add dev {port} root {SLOW}"))
    }

    pub fn speed_up(&self) -> Result<()> {
        self.each_port(|port| format!("qdisc del dev {port} root"))
    }

    /// Delays all traffic between hosts until the result is dropped.
    pub fn make_late(&self) -> Result<LateLinks> {
        let namespaces: Vec<PathBuf> = self.hosts.iter().map(|host| host.namespace.clone()).collect();
        LateLinks::begin(&namespaces)
    }

    fn each_port(&self, line: impl Fn(&str) -> String) -> Result<()> {
        (0..self.hosts.len()).try_for_each(|number| run("tc", &line(&format!("port{number}"))))
    }

    /// Ends all partitions.
    pub fn heal(&self) -> Result<()> {
        run("nft", "flush set bridge chaos lost")
    }
}

/// Atomically replaces the set of (sender, receiver) pairs whose packets are dropped.
fn lose(pairs: impl Iterator<Item = (usize, usize)>) -> Result<()> {
    let lost: Vec<String> = pairs.map(|(from, to)| format!("{} . {}", address(from), address(to))).collect();
    let rules = format!("flush set bridge chaos lost; add element bridge chaos lost {{ {} }}", lost.join(", "));
    run_tool("nft", &[rules.as_ref()])
}

fn address(number: usize) -> String {
    format!("10.213.0.{}", number + 1)
}

fn run(program: &str, line: &str) -> Result<()> {
    let argv: Vec<&OsStr> = line.split(' ').map(OsStr::new).collect();
    run_tool(program, &argv)
}
