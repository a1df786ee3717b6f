//! The configuration that cloud-init reads from a VM's seed disk.

use crate::reason::Reason;
use crate::refusal::Class;
use crate::refusal::Refusal;
use crate::text::quoted;
use serde::Deserialize;
use serde::Serialize;

/// The size of a seed disk.
pub const SEED_BYTES: u64 = 4 << 20;

/// It follows the VM's name in the name of the seed disk.
pub const SEED_SUFFIX: &str = "-seed";

/// The same for a new VM's medium with drivers.
pub const DRIVERS_SUFFIX: &str = "-drivers";

/// In a host name, it stands for the VM's name.
pub const NAME_PLACEHOLDER: &str = "{name}";

/// What the seeds of several clones have in common. Empty parts get their defaults.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seed {
    pub hostname: String,
    pub ssh_keys: Vec<String>,
    pub user_data: Vec<u8>,
    pub network_config: String,
}

/// User data often has passwords, which must stay out of logs.
impl std::fmt::Debug for Seed {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Seed").field("hostname", &self.hostname).finish_non_exhaustive()
    }
}

/// The seed of one VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmSeed {
    /// Its host name has no placeholder.
    pub seed: Seed,
    /// cloud-init configures the guest again, and makes new SSH host keys, if it has not seen this id before.
    pub instance: String,
}

impl Seed {
    /// # Errors
    /// BAD_SEED, if the result is no host name.
    pub fn hostname_of(&self, vm: &str) -> Result<String, Refusal> {
        let pattern = if self.hostname.is_empty() { NAME_PLACEHOLDER } else { &self.hostname };
        let hostname = pattern.replace(NAME_PLACEHOLDER, &vm.replace('_', "-"));
        let is_label = |label: &str| {
            let has_valid_letters = label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
            (1..=63).contains(&label.len()) && has_valid_letters && label.trim_matches('-') == label
        };
        if hostname.len() <= 253 && hostname.split('.').all(is_label) {
            return Ok(hostname);
        }
        let message = format!("{} is not a host name", quoted(&hostname));
        Err(Refusal::new(Class::Invalid, Reason::BadSeed, message)
            .hint("pass a --hostname with up to 63 letters, digits and hyphens between its dots"))
    }

    /// # Errors
    /// Those of [`Self::hostname_of`].
    pub fn for_vm(&self, vm: &str, instance: String) -> Result<VmSeed, Refusal> {
        Ok(VmSeed { seed: Self { hostname: self.hostname_of(vm)?, ..self.clone() }, instance })
    }
}
