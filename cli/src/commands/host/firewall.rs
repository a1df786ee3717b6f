//! The step that opens sdm's ports in firewalld, for the interface at which the other hosts reach this one.

use super::steps::Steps;
use super::system;
use super::system::Service;
use crate::configuration::Configuration;
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::net::ToSocketAddrs;

const STEP: &str = "firewall";
const MIGRATION_PORTS: &str = "49152-49215";

/// The ports of the package's service `sdm`.
const SERVICE_PORTS: [&str; 3] = ["7400", "7500", MIGRATION_PORTS];

/// A zone in the running rules, or in those for the next start.
struct Zone<'n> {
    name: &'n str,
    is_permanent: bool,
}

impl Zone<'_> {
    fn command(&self, arguments: &[&str]) -> io::Result<String> {
        let scope: &[&str] = if self.is_permanent { &["--permanent"] } else { &[] };
        firewall_cmd(&[scope, &["--zone", self.name], arguments].concat())
    }

    fn closed_ports<'p>(&self, ports: &'p [String]) -> io::Result<Vec<&'p String>> {
        let listing = self.command(&["--list-all"])?;
        Ok(ports.iter().filter(|port| !allows(&listing, port)).collect())
    }

    fn open(&self, ports: &[String]) -> io::Result<()> {
        // A daemon that started before the package was installed lacks the service in its running rules. It then gets the
        // ports, because a reload would drop the operator's temporary rules.
        if self.closed_ports(ports)?.iter().any(|port| SERVICE_PORTS.contains(&port.as_str())) {
            _ = self.command(&["--add-service", "sdm"]);
        }
        for port in self.closed_ports(ports)? {
            self.command(&["--add-port", &format!("{port}/tcp")])?;
        }
        Ok(())
    }
}

/// `listing` is the output of `--list-all`.
fn allows(listing: &str, port: &str) -> bool {
    let has = |key: &str, value: &str| {
        let values = listing.lines().find_map(|line| line.trim().strip_prefix(key)).unwrap_or_default();
        values.split_whitespace().any(|one| one == value)
    };
    let is_in_service = SERVICE_PORTS.contains(&port) && has("services:", "sdm");
    is_in_service || has("ports:", &format!("{port}/tcp")) || has("target:", "ACCEPT")
}

pub fn prepare(steps: &mut Steps, configuration: &Configuration, runs_vms: bool) {
    if Service::find(&["firewalld.service"]).is_none_or(|daemon| !daemon.is_active()) {
        return;
    }
    let ports_by_zone = match ports_by_zone(configuration, runs_vms) {
        Ok(found) => found,
        Err(error) => {
            steps.require(STEP, "firewalld tells its zones", false, &error.to_string());
            return;
        }
    };
    for (name, ports) in &ports_by_zone {
        let zones = [false, true].map(|is_permanent| Zone { name, is_permanent });
        let is_met = || zones.iter().all(|zone| zone.closed_ports(ports).is_ok_and(|closed| closed.is_empty()));
        let requirement = format!("firewalld's zone {name} allows the ports {}", ports.join(", "));
        steps.ensure(STEP, &requirement, is_met, || zones.iter().try_for_each(|zone| zone.open(ports)));
    }
    if !ports_by_zone.is_empty() && firewall_cmd(&["--get-active-zones"]).is_ok_and(|zones| zones.contains("sources:"))
    {
        let risk = "firewalld has zones for source addresses, which take precedence and were not examined";
        let hint =
            "if one has the other hosts' addresses, add the service sdm to it; see `firewall-cmd --get-active-zones`";
        steps.warn("firewall_sources", risk.to_owned(), hint.to_owned());
    }
}

fn ports_by_zone(configuration: &Configuration, runs_vms: bool) -> io::Result<BTreeMap<String, Vec<String>>> {
    let mut found = BTreeMap::<String, Vec<String>>::new();
    for section in ["member", "worker"] {
        let text = |key| configuration.get(&format!("{section}.{key}")).map(|value| value.text());
        let Some(listen) = text("listen") else { continue };
        let Some((_, port)) = listen.rsplit_once(':') else { continue };
        let advertised = text("advertise").unwrap_or_else(|| listen.clone());
        let address = advertised.to_socket_addrs().ok().and_then(|mut all| all.next()).map(|address| address.ip());
        // A host's own name often leads to 127.0.1.1, so only the listening address shows that nothing can connect.
        if listen.parse::<std::net::SocketAddr>().is_ok_and(|listen| listen.ip().is_loopback()) {
            continue;
        }
        let ports = found.entry(zone_of(address)?).or_default();
        ports.push(port.to_owned());
        if section == "worker" && runs_vms {
            ports.push(MIGRATION_PORTS.to_owned());
        }
    }
    Ok(found)
}

fn firewall_cmd(arguments: &[&str]) -> io::Result<String> {
    system::run("firewall-cmd", arguments)
}

/// An interface without a zone of its own is in the default zone.
fn zone_of(address: Option<IpAddr>) -> io::Result<String> {
    let show = |address: IpAddr| system::run("ip", &["-oneline", "address", "show", "to", &address.to_string()]).ok();
    let line = address.and_then(show).unwrap_or_default();
    if let Some(interface) = line.split_whitespace().nth(1)
        && let Ok(zone) = firewall_cmd(&["--get-zone-of-interface", interface])
    {
        return Ok(zone);
    }
    firewall_cmd(&["--get-default-zone"])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_allowed_by_the_service_by_its_number_or_by_the_target() {
        let listings = [
            "public\n  target: default\n  services: ssh sdm\n  ports: \n  source-ports: 7401/tcp",
            "public\n  target: default\n  services: sdm-old\n  ports: 7400/udp 7401/tcp",
            "trusted\n  target: ACCEPT\n  services: \n  ports: ",
        ];
        let allowed = listings.map(|listing| ["7400", "7401"].map(|port| allows(listing, port)));
        assert_eq!(allowed, [[true, false], [false, true], [true, true]]);
    }
}
