//! Checks and changes the SCSI reservations of a domain's LUNs, and frees the sanlock leases of the hosts that this has fenced.

use super::BLOCK_BYTES;
use super::guests::devices::ask;
use super::lease::first_block;
use super::lease::initialize_lease;
use crate::domain::DomainError;
use crate::domain::block::BlockDomains;
use crate::domain::block::LunError;
use crate::domain::block::Luns;
use crate::domain::block::layout::MIB;
use crate::domain::block::lifecycle::leases::initialize;
use sdm_host_io::driver::Storage;
use sdm_host_io::lease::format;
use sdm_host_io::mapper;
use sdm_host_io::mapper::KEY_LOST;
use sdm_host_io::mapper::KEY_TAKEN;
use sdm_host_io::mapper::KeyAction;
use sdm_host_io::mapper::Request;
use sdm_host_io::order::ChangeKeys;
use sdm_host_io::order::CheckKeys;
use sdm_host_io::order::KeyChange;
use sdm_host_io::order::RevokedHost;
use sdm_proto::block::LunFault;
use sdm_proto::guests::device_prefix;
use sdm_proto::reason::Reason;

impl<S: Storage> BlockDomains<'_, S> {
    /// `None` if the LUNs are files, or the mapper gives no answer. The probe reports a mapper that does not run.
    pub async fn check_keys(&self, order: &CheckKeys) -> Result<Option<Vec<LunFault>>, DomainError> {
        let luns = Luns::open(self.storage, &order.domain).await?;
        if !luns.all[0].properties()?.is_device || !luns.missing.is_empty() {
            return Ok(None);
        }
        let paths = luns.all.iter().map(|lun| lun.path().to_owned()).collect();
        let faults = mapper::check_keys(paths, order.expected.clone());
        Ok(faults.inspect_err(|error| tracing::debug!(%error, "cannot read the reservations")).ok())
    }

    pub async fn change_keys(&self, order: &ChangeKeys) -> Result<(), DomainError> {
        // A restored cluster needs a key before it can take the domain over.
        let luns = Luns::open_in_pool(self.storage, &order.domain).await?;
        if luns.owner().epoch > order.domain.epoch {
            Luns::open(self.storage, &order.domain).await?;
        }
        let run_dir = self.volume_context.run_dir.as_deref();
        let prefix = device_prefix(luns.domain());
        let failure = |reason, message| {
            LunError::refused(reason, message, "see \"Fencing by the storage\" in docs/use/block-vms.md")
        };
        let send = |action, skipped: usize| -> Result<(), LunError> {
            let paths: Vec<_> = luns.all.iter().skip(skipped).map(|lun| lun.path().to_owned()).collect();
            if paths.is_empty() {
                return Ok(());
            }
            let request = Request::ChangeKeys { prefix: prefix.clone(), luns: paths, key: order.key, action };
            let Err(error) = ask(run_dir, &request) else { return Ok(()) };
            let message = format!("cannot change the reservations: {error}");
            let reason = if message.contains(KEY_LOST) {
                Reason::ReservationKeyLost
            } else if message.contains(KEY_TAKEN) {
                Reason::ReservationKeyTaken
            } else {
                Reason::ReservationFailed
            };
            Err(failure(reason, message))
        };
        match &order.change {
            KeyChange::Register { fenced_attempts } => {
                if fenced_attempts.is_some() {
                    let devices = ask(run_dir, &Request::List { prefix: prefix.clone() })?;
                    if let Some(device) = devices.iter().find(|device| device.is_open) {
                        let message =
                            format!("the host was fenced, and a process still has the device {} open", device.name);
                        return Err(failure(Reason::ReservationFailed, message).into());
                    }
                }
                Ok(send(KeyAction::Register, order.registered_luns)?)
            }
            KeyChange::Reserve { revoked } => {
                send(KeyAction::Reserve { revoked: revoked.iter().map(|host| host.key).collect() }, 0)?;
                revoked.iter().try_for_each(|host| free_leases(&luns, host))
            }
            KeyChange::Clear => {
                send(KeyAction::Register, order.registered_luns)?;
                Ok(send(KeyAction::Clear, 0)?)
            }
        }
    }
}

/// Frees the leases of a fenced host. sanlock would keep them until the host's watchdog has fired, but the host can no
/// longer write, so that wait is unnecessary.
fn free_leases(luns: &Luns, host: &RevokedHost) -> Result<(), DomainError> {
    let is_held = |block: Vec<u8>| format::lease_holder(&block) == Some(host.host_id.into());
    for volume in host.volumes.iter().filter(|volume| luns.lease(volume.slot).is_some()) {
        if is_held(first_block(luns, volume)?.read()?) {
            initialize_lease(luns, volume)?;
        }
    }
    let offset = luns.layout().lease_offset(None);
    if is_held(luns.on_first(offset, BLOCK_BYTES as u64).read()?) {
        initialize(&luns.on_first(offset, MIB), &format::domain_lease(luns.geometry(), luns.domain()).data)?;
    }
    Ok(luns.flush()?)
}
