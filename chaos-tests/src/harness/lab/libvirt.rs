//! libvirt and QEMU in the lab's hosts, nested in the emulation. `lab/libvirt.sh` runs them.

use super::Guest;
use super::Lab;
use anyhow::Result;
use sdm_proto::text::shell_word;

pub(super) const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/lab/libvirt.sh");
const SCRIPT_IN_HOST: &str = "/opt/sdm/chaos-tests/lab/libvirt.sh";

impl Lab {
    /// Starts libvirtd in these hosts, with further options of `libvirt.sh host`. QEMU runs as oVirt's user. All later
    /// commands in these hosts share libvirtd's namespaces, and their workers get `--vms`.
    pub fn start_libvirt(&mut self, hosts: &[Guest], options: &str) -> Result<()> {
        let repository = shell_word(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
        let (packages, programs) = (self.equipment.libvirt.join("root"), self.dir.join("programs"));
        let (packages, programs) = (packages.to_string_lossy(), programs.to_string_lossy());
        let (packages, programs) = (shell_word(&packages), shell_word(&programs));
        self.run_here(&format!(
            "cp -a {packages} {programs}/libvirt
             cd {repository}; cp --parents -r chaos-tests/lab packaging/libvirt {programs}"
        ))?;
        for host in hosts {
            let script = format!(
                "export LIBVIRT_DIR=/run/unpacked; mkdir -p $LIBVIRT_DIR/capabilities /var/cache
                 ln -s /opt/sdm/libvirt $LIBVIRT_DIR/root; touch $LIBVIRT_DIR/prepared
                 setsid {SCRIPT_IN_HOST} host /data/{host} --sdm /opt/sdm/sdm --qemu-user qemu {options} \
                   >>/share/libvirt-{host}.log 2>&1 &"
            );
            self.run(*host, &script)?;
        }
        for host in hosts {
            self.run(*host, &format!("{SCRIPT_IN_HOST} wait /data/{host}"))?;
            self.libvirt_hosts.insert(*host);
        }
        self.step("libvirtd runs");
        Ok(())
    }

    /// Wraps a shell command so that it runs beside the guest's libvirtd, if there is one.
    pub(super) fn beside_libvirtd(&self, guest: Guest, command: &str) -> String {
        if !self.libvirt_hosts.contains(&guest) {
            return command.to_owned();
        }
        format!("{SCRIPT_IN_HOST} run /data/{guest} bash -eo pipefail -c {}", shell_word(command))
    }
}
