//! Detects this host's name, and the address at which other hosts reach it. Nothing is sent to the network.

use std::net::IpAddr;
use std::net::Ipv4Addr;
use std::net::Ipv6Addr;
use std::net::ToSocketAddrs;
use std::net::UdpSocket;

/// The host name without its domain.
pub fn host_name() -> String {
    let name = rustix::system::uname().nodename().to_string_lossy().to_ascii_lowercase();
    name.split('.').next().unwrap_or_default().to_owned()
}

/// The address from which this host would contact one of these members.
pub fn facing(members: &[String]) -> Option<IpAddr> {
    members.iter().filter_map(|member| member.to_socket_addrs().ok()).flatten().find_map(|member| {
        let any: IpAddr = if member.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        // Connecting a UDP socket only chooses a route.
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect(member).ok()?;
        Some(socket.local_addr().ok()?.ip())
    })
}

/// The IPv4 address on the interface of the default route, or else the only one that is not loopback.
pub fn primary() -> Option<IpAddr> {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    primary_of(&read("/proc/net/route"), &read("/proc/net/fib_trie")).map(IpAddr::V4)
}

fn primary_of(routes: &str, trie: &str) -> Option<Ipv4Addr> {
    let is_local = |(_, next): &(&str, &str)| next.trim() == "/32 host LOCAL";
    let leaves = trie.lines().zip(trie.lines().skip(1)).filter(is_local);
    let mut own: Vec<Ipv4Addr> = leaves.filter_map(|(leaf, _)| leaf.split_whitespace().last()?.parse().ok()).collect();
    own.retain(|address| !address.is_loopback() && !address.is_link_local());
    own.sort_unstable();
    own.dedup();
    let routes: Vec<(&str, u32, u32)> = routes.lines().filter_map(route).collect();
    // The kernel lists the default route with the lowest metric first.
    let default = routes.iter().find(|(_, _, mask)| *mask == 0).map(|(interface, _, _)| *interface);
    let is_primary = |address: &&Ipv4Addr| {
        let bits = u32::from_ne_bytes(address.octets());
        routes
            .iter()
            .any(|&(interface, network, mask)| Some(interface) == default && mask != 0 && bits & mask == network)
    };
    let only = if own.len() == 1 { own.first() } else { None };
    own.iter().find(is_primary).or(only).copied()
}

/// The interface, network and mask in a line of /proc/net/route.
fn route(line: &str) -> Option<(&str, u32, u32)> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let number = |at: usize| u32::from_str_radix(fields.get(at)?, 16).ok();
    Some((fields.first()?, number(1)?, number(7)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_route_chooses_between_addresses() {
        let hex = |octets| format!("{:08X}", u32::from_ne_bytes(octets));
        let route = |interface, network, mask| format!("{interface} {} 0 1 0 0 0 {} 0 0 0\n", hex(network), hex(mask));
        let subnets =
            route("br0", [10, 1, 0, 0], [255, 255, 0, 0]) + &route("eth0", [192, 0, 2, 0], [255, 255, 255, 0]);
        let trie = |own: &[&str]| own.iter().map(|one| format!("  |-- {one}\n  /32 host LOCAL\n")).collect::<String>();
        let both = trie(&["10.1.0.1", "127.0.0.1", "192.0.2.7"]);
        let with_default = route("eth0", [0; 4], [0; 4]) + &subnets;
        assert_eq!(primary_of(&with_default, &both), Some([192, 0, 2, 7].into()));
        assert_eq!(primary_of(&subnets, &both), None);
        assert_eq!(primary_of(&subnets, &trie(&["10.1.0.1", "127.0.0.1", "10.1.0.1"])), Some([10, 1, 0, 1].into()));
    }
}
