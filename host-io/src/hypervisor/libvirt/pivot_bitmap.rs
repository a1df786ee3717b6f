//! Removes the bitmap that libvirt adds at a pivot, and then leaves on a raw volume.
//!
//! If the volume's block device grows, QEMU takes the new size when a commit reopens the volume, but does not grow that
//! bitmap. The first write beyond the old size then aborts QEMU.

use super::Libvirt;
use super::is_refusal;
use super::requests::Procedure;
use super::xdr::Arguments;
use crate::hypervisor::HypervisorError;
use serde_json::Value;
use serde_json::json;
use uuid::Uuid;

const BITMAP: &str = "libvirt-tmp-activewrite";

impl Libvirt {
    /// libvirt has no call for this. If it denies QEMU's monitor, the commit goes ahead, because most do not grow.
    pub(super) async fn remove_pivot_bitmap(&self, vm: Uuid, volume: Uuid) -> Result<(), HypervisorError> {
        let query = json!({ "execute": "query-named-block-nodes", "arguments": { "flat": true } });
        let nodes = match self.ask_qemu(vm, &query).await {
            Err(error) if is_refusal(&error) => {
                tracing::warn!(%vm, %error, "cannot ask QEMU for its bitmaps");
                return Ok(());
            }
            nodes => nodes?,
        };
        for node in nodes_with_bitmap(&nodes, volume) {
            let arguments = json!({ "node": node, "name": BITMAP });
            self.ask_qemu(vm, &json!({ "execute": "block-dirty-bitmap-remove", "arguments": arguments })).await?;
        }
        Ok(())
    }

    async fn ask_qemu(&self, vm: Uuid, command: &Value) -> Result<Value, HypervisorError> {
        let arguments = Arguments::of(vm).string(&command.to_string()).u32(0);
        let reply = self.ask_running(vm, (Procedure::QemuCommand, arguments), |reply| reply.string()).await?;
        let mut reply: Value = serde_json::from_str(&reply).unwrap_or_default();
        match reply.get_mut("return") {
            Some(result) => Ok(result.take()),
            None => Err(HypervisorError::Refused { message: format!("QEMU refused {}: {reply}", command["execute"]) }),
        }
    }
}

fn nodes_with_bitmap(nodes: &Value, volume: Uuid) -> Vec<&str> {
    let volume = volume.to_string();
    let is_stale = |node: &&Value| {
        let mut bitmaps = node["dirty-bitmaps"].as_array().into_iter().flatten();
        let is_volume = node["file"].as_str().is_some_and(|file| file.contains(&volume));
        is_volume && bitmaps.any(|bitmap| bitmap["name"] == BITMAP)
    };
    nodes.as_array().into_iter().flatten().filter(is_stale).filter_map(|node| node["node-name"].as_str()).collect()
}
