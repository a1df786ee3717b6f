//! The step that opens sdm's ports in firewalld, for the interface at which the other hosts reach this one.

use super::steps::Steps;
use super::system;
use super::system::Service;
use crate::configuration::Configuration;
use std::io;
use std::net::IpAddr;
use std::net::ToSocketAddrs;

/// The sections of the configuration, and their ports in the package's service `sdm`. That also has libvirt's ports for
/// migration.
const SERVICE_PORTS: [(&str, u16); 2] = [("member", 7400), ("worker", 7500)];

pub fn prepare(steps: &mut Steps, configuration: &Configuration) {
    if Service::find(&["firewalld.service"]).is_none_or(|daemon| !daemon.is_active()) {
        return;
    }
    for (section, default_port) in SERVICE_PORTS {
        let text = |key| configuration.get(&format!("{section}.{key}")).map(|value| value.text());
        let Some(listen) = text("listen") else { continue };
        let Some(port) = listen.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok()) else { continue };
        let address = text("advertise").unwrap_or(listen).to_socket_addrs().ok().and_then(|mut found| found.next());
        match zone_of(address.map(|address| address.ip())) {
            Ok(zone) => {
                allow(steps, &zone, "service", "sdm");
                if port != default_port {
                    allow(steps, &zone, "port", &format!("{port}/tcp"));
                }
            }
            Err(error) => _ = steps.require("firewall", "firewalld tells its zones", false, &error.to_string()),
        }
    }
}

fn firewall_cmd(arguments: &[&str]) -> io::Result<String> {
    system::run("firewall-cmd", arguments)
}

/// An interface without a zone of its own is in the default zone.
fn zone_of(address: Option<IpAddr>) -> io::Result<String> {
    let line = address
        .and_then(|address| system::run("ip", &["-oneline", "address", "show", "to", &address.to_string()]).ok());
    if let Some(interface) = line.as_deref().and_then(|line| line.split_whitespace().nth(1))
        && let Ok(zone) = firewall_cmd(&["--get-zone-of-interface", interface])
    {
        return Ok(zone);
    }
    firewall_cmd(&["--get-default-zone"])
}

/// `kind` is `service` or `port`.
fn allow(steps: &mut Steps, zone: &str, kind: &str, name: &str) {
    let query = ["--zone", zone, &format!("--query-{kind}"), name];
    let add = ["--zone", zone, &format!("--add-{kind}"), name];
    let permanently = |arguments: &[&str]| firewall_cmd(&[&["--permanent"], arguments].concat());
    let is_met = || firewall_cmd(&query).is_ok() && permanently(&query).is_ok();
    steps.ensure("firewall", &format!("firewalld allows the {kind} {name} in the zone {zone}"), is_met, || {
        // A daemon that started before the package was installed does not know the service. A reload would drop the
        // operator's temporary rules, so it is the last resort.
        if firewall_cmd(&add).is_err() {
            firewall_cmd(&["--reload"])?;
            firewall_cmd(&add)?;
        }
        permanently(&add).map(drop)
    });
}
