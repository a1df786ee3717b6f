//! Finds the IP addresses of a guest.

use super::Libvirt;
use super::requests::Procedure;
use super::xdr::Arguments;
use super::xdr::Values;
use crate::hypervisor::HypervisorError;
use crate::hypervisor::xml;
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::Duration;
use uuid::Uuid;

/// libvirt's numbers of the guest agent, of its own DHCP server and of the host's ARP table. The later ones can be outdated.
const SOURCES: [u32; 3] = [1, 0, 2];

/// A guest decides when its agent answers.
const SOURCE_WAIT: Duration = Duration::from_millis(1_500);

/// A guest also decides how many addresses its agent lists.
const ADDRESSES_MAX: usize = 32;

/// An interface of the guest, by its MAC address.
type Interface = (String, Vec<IpAddr>);

impl Libvirt {
    pub(super) async fn guest_addresses(&self, vm: Uuid) -> Result<Option<Vec<IpAddr>>, HypervisorError> {
        let mut unknown = xml::mac_addresses(&self.xml_of(vm).await?);
        if unknown.is_empty() {
            return Ok(None);
        }
        let mut addresses = BTreeSet::new();
        for source in SOURCES {
            let arguments = Arguments::of(vm).u32(source).u32(0);
            let call = self.ask(Procedure::GetInterfaceAddresses, arguments, |reply| reply.list(decode_interface));
            // libvirt refuses a source that the VM does not have.
            let Ok(Ok(mut interfaces)) = tokio::time::timeout(SOURCE_WAIT, call).await else { continue };
            interfaces.retain(|(mac, found)| unknown.contains(mac) && !found.is_empty());
            for (mac, found) in interfaces {
                unknown.remove(&mac);
                addresses.extend(found);
            }
            if unknown.is_empty() {
                break;
            }
        }
        Ok(Some(addresses.into_iter().take(ADDRESSES_MAX).collect()))
    }
}

fn decode_interface(reply: &mut Values<'_>) -> io::Result<Interface> {
    let _name = reply.string()?;
    let has_mac = reply.u32()? != 0;
    let mac = if has_mac { reply.string()?.to_lowercase() } else { String::new() };
    let texts = reply.list(|address| {
        let _family = address.u32()?;
        let text = address.string()?;
        let _prefix = address.u32()?;
        Ok(text)
    })?;
    Ok((mac, texts.iter().filter_map(|text| text.parse().ok()).filter(is_routable).collect()))
}

fn is_routable(address: &IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => !address.is_link_local() && !address.is_loopback(),
        IpAddr::V6(address) => !address.is_unicast_link_local() && !address.is_loopback(),
    }
}
