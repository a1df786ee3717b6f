//! The options for the memory, the CPUs and the networks of a VM, and `sdm vm set`. Their forms are virt-install's.

use super::definitions;
use super::definitions::Defined;
use super::notes;
use crate::commands::common::feature_level::require_level;
use crate::commands::common::submit::Change;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Printer;
use crate::output::bytes_text;
use crate::values::parse_size;
use clap::Args;
use sdm_client::services;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;
use sdm_proto::wire::v1;

const NETWORK_HINT: &str = "write NAME, bridge=NAME, user or none, and optionally ,model=MODEL and ,mac=ADDRESS";

#[derive(Args, Debug)]
pub(super) struct SettingOptions {
    /// The memory, such as 4G; a number without a unit means MiB
    #[arg(long, alias = "ram", value_name = "SIZE", help_heading = "Hardware")]
    memory: Option<String>,
    /// The number of CPUs
    #[arg(long, alias = "cpus", value_name = "N", value_parser = clap::value_parser!(u32).range(1..), help_heading = "Hardware")]
    vcpus: Option<u32>,
    /// A libvirt network's name, bridge=NAME, user or none, optionally with ,model=MODEL and ,mac=ADDRESS; repeat it to
    /// list all interfaces
    #[arg(long, value_name = "NETWORK", help_heading = "Hardware")]
    network: Vec<String>,
    /// The same as --network bridge=NAME
    #[arg(long, value_name = "NAME", conflicts_with = "network", help_heading = "Hardware")]
    bridge: Vec<String>,
}

impl SettingOptions {
    /// `None` if no option is given.
    pub fn read(&self, printer: Printer) -> Result<Option<v1::VmSettings>, Refusal> {
        let mut settings = v1::VmSettings {
            memory_bytes: parse_amount(printer, "--memory", self.memory.as_deref(), "M")?,
            cpus: self.vcpus.unwrap_or(0),
            ..Default::default()
        };
        let bridges = self.bridge.iter().map(|name| format!("bridge={name}"));
        for text in self.network.iter().cloned().chain(bridges) {
            if text.trim().eq_ignore_ascii_case("none") {
                settings.no_network = true;
            } else {
                settings.networks.push(parse_network(&text)?);
            }
        }
        Ok((settings != v1::VmSettings::default()).then_some(settings))
    }
}

/// From here on, a number without a unit was probably meant in a smaller one.
const BARE_BYTES_LIMIT: u64 = 1 << 40;

/// A size in bytes, or 0 without one. A bare number has the unit that it has in virt-install.
pub(super) fn parse_amount(printer: Printer, option: &str, text: Option<&str>, unit: &str) -> Result<u64, Refusal> {
    let Some(text) = text.map(str::trim) else { return Ok(0) };
    let is_bare = text.ends_with(|letter: char| letter.is_ascii_digit());
    if !is_bare {
        return parse_size(option, text);
    }
    let bytes = parse_size(option, &format!("{text}{unit}"))?;
    if bytes >= BARE_BYTES_LIMIT {
        let message = format!("{option}: {text} has no unit, so it means {text}{unit}, or {}", bytes_text(bytes));
        printer.warn(&message, "add a unit, such as K, M or G");
    }
    Ok(bytes)
}

fn parse_network(text: &str) -> Result<v1::VmNetwork, Refusal> {
    let invalid = |cause: &str| {
        Refusal::new(Class::Invalid, Reason::Usage, format!("--network: {} {cause}", quoted(text))).hint(NETWORK_HINT)
    };
    let mut network = v1::VmNetwork::default();
    for part in text.split(',').map(str::trim) {
        // `vm import` and old versions of virt-install write bridge:NAME.
        let (key, value) = part.split_once(['=', ':']).unwrap_or(("", part));
        let value = value.trim();
        let (kind, source) = match (key.trim(), value) {
            ("model" | "model.type", _) => {
                network.model = value.to_owned();
                continue;
            }
            ("mac" | "mac.address", _) => {
                network.mac = value.replace('-', ":");
                continue;
            }
            ("" | "type", "user") => ("user", ""),
            ("" | "network", _) => ("network", value),
            ("bridge", _) => ("bridge", value),
            _ => return Err(invalid(&format!("has the unknown key {}", quoted(key)))),
        };
        if !network.kind.is_empty() {
            return Err(invalid("names two networks; repeat the option instead"));
        }
        network.kind = kind.to_owned();
        network.source = source.to_owned();
    }
    if network.kind.is_empty() { Err(invalid("names no network")) } else { Ok(network) }
}

#[derive(Args, Debug)]
#[command(
    after_help = "A running VM gets the change at its next start.\n\nExample: sdm vm set web --memory 8G --vcpus 4"
)]
pub struct SetVm {
    /// VM name or UUID
    vm: String,
    #[command(flatten)]
    settings: SettingOptions,
    #[command(flatten)]
    change: Change,
}

impl SetVm {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let Some(settings) = self.settings.read(context.printer)? else {
            let refusal = Refusal::new(Class::Invalid, Reason::Usage, "no setting is given");
            return Err(refusal
                .hint("pass --memory, --vcpus, --network or --bridge; for others: sdm vm edit VM")
                .into());
        };
        require_level(context, "settings of VMs", LEVEL_11).await?;
        let send = async |header| {
            let request =
                v1::SetVmRequest { header: Some(header), vm: self.vm.clone(), settings: Some(settings.clone()) };
            context.cluster.call(async |link| services::vms(link).set_vm(request.clone()).await).await
        };
        let warnings = definitions::warnings(&header, &send).await;
        let txn = self.change.submit_call(context, &header, "change the VM", send(header.clone())).await?;
        let Some(transaction) = txn else { return Ok(ExitCode::Done) };
        notes::warn(context, &warnings);
        context.printer.print(&Defined::new(context, transaction, self.vm.clone()).await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_and_sizes_have_the_forms_of_virt_install() {
        let shown =
            |text| parse_network(text).map(|it| format!("{} {} {} {}", it.kind, it.source, it.model, it.mac)).ok();
        assert_eq!(shown("default").unwrap(), "network default  ");
        assert_eq!(shown("bridge:br0").unwrap(), "bridge br0  ");
        assert_eq!(shown("user").unwrap(), "user   ");
        assert_eq!(
            shown("model=e1000e, network=a,mac=52-54-00-00-00-01").unwrap(),
            "network a e1000e 52:54:00:00:00:01"
        );
        for bad in ["a,b", "model=virtio", "bridge=br0,vlan=5"] {
            assert_eq!(shown(bad), None, "{bad}");
        }
        let size = |text| parse_amount(Printer::new(Default::default()), "--memory", Some(text), "M").unwrap();
        assert_eq!([size("4096"), size("4G"), size(" 4 GiB ")], [4 << 30; 3]);
    }
}
