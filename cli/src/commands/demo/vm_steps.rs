//! The steps of `sdm demo --vm`, in order.

use super::cluster::DemoCluster;
use super::cluster::Readiness;
use super::failover;
use super::steps;
use super::steps::DISK;
use super::steps::failed;
use super::steps::sdm;
use crate::output::Failure;
use sdm_demo_support::guest::Guest;
use sdm_demo_support::guest::LARGE_DISK_BYTES;
use sdm_demo_support::guest::Stamp;

const VM: &str = "web";

/// The move is limited to take about this long, so that the leader can be killed during it.
const MOVE_SECONDS: u64 = 4;

/// How many writes the guest makes between two steps.
const WRITES: usize = 25;

pub async fn run(demo: &mut DemoCluster, size: u64) -> Result<(), Failure> {
    demo.steps = 11;
    steps::start_members(demo).await?;
    demo.step("Start a worker that drives this host's libvirt.");
    steps::start_workers(demo, &[("host-1", vec!["domain-1", "domain-2"])], &["--vms"]).await?;
    steps::make_domains(demo).await?;
    let image = steps::make_image(demo, size).await?;
    steps::import(demo, &image).await?;

    demo.step("Start a VM. Its guest writes, zeroes and trims all over the disk, and reports each request.");
    let guest = Guest::create(VM, demo.directory()).map_err(failed)?;
    std::fs::write(demo.path("web.xml"), guest.xml(&[DISK])).map_err(failed)?;
    sdm(demo, "vm start web.xml").await?;
    let before_snapshot = more_writes(demo, &guest).await?;

    demo.step("Take a snapshot of the running VM, and grow its disk. The guest uses the new space at once.");
    sdm(demo, &format!("vm snapshot {VM} nightly")).await?;
    let grown = size + LARGE_DISK_BYTES;
    sdm(demo, &format!("disk resize {DISK} {}G", grown >> 30)).await?;
    more_writes(demo, &guest).await?;

    demo.step("Move the disk to the other domain under the guest, and kill the leader during the copy.");
    let moved = failover::move_and_kill(demo, "domain-2", image.data_bytes / MOVE_SECONDS).await?;
    let killed = moved.killed.ok_or_else(|| failed("the move finished before the leader could be killed"))?;
    more_writes(demo, &guest).await?;
    steps::restart_killed_member(demo, &killed).await?;

    demo.step("Back up the snapshot beside the guest, and then delete the snapshot.");
    sdm(demo, &format!("disk export {DISK} nightly.raw --snapshot nightly --format raw")).await?;
    verify(demo, &guest, "nightly.raw", &before_snapshot)?;
    std::fs::remove_file(demo.path("nightly.raw")).map_err(failed)?;
    sdm(demo, &format!("snapshot delete {DISK} nightly --yes")).await?;
    more_writes(demo, &guest).await?;

    demo.step("Cut the VM's power, and verify every write that the guest saw acknowledged.");
    sdm(demo, &format!("vm stop {VM} --force")).await?;
    sdm(demo, &format!("disk export {DISK} final.raw --format raw")).await?;
    verify(demo, &guest, "final.raw", &guest.acknowledged().map_err(failed)?)
}

/// Waits until the guest has written more, and returns all of its writes.
async fn more_writes(demo: &mut DemoCluster, guest: &Guest) -> Result<Vec<Stamp>, Failure> {
    let goal = guest.acknowledged().map_err(failed)?.len() + WRITES;
    let writes = demo.wait_until("the guest's writes", async |_| match guest.acknowledged() {
        Ok(writes) if writes.len() >= goal => Readiness::Ready(writes),
        Ok(writes) => Readiness::Pending(format!("{} of {goal}", writes.len())),
        Err(error) => Readiness::Pending(error.to_string()),
    });
    let writes = writes.await?;
    demo.result(&format!("the guest is writing: {} writes so far", writes.len()));
    Ok(writes)
}

fn verify(demo: &DemoCluster, guest: &Guest, image: &str, writes: &[Stamp]) -> Result<(), Failure> {
    let missing = guest.missing_writes(&demo.path(image), writes).map_err(failed)?;
    if !missing.is_empty() {
        return Err(failed(format!("{image} lacks {} of {} acknowledged writes", missing.len(), writes.len())));
    }
    demo.result(&format!("{image} has all {} acknowledged writes", writes.len()));
    Ok(())
}
