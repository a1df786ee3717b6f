//! One power cut: shuts down the file systems, kills the processes, and mounts the file systems again.

use crate::harness::cluster::Cluster;
use crate::harness::loop_fs::PowerSwitch;
use anyhow::Result;
use std::path::Path;
use std::sync::Barrier;
use std::time::Duration;

/// Cuts the power of these members at once. Their processes run on for `linger`, and anything they acknowledge in that
/// time must be durable too. The images are copied to `crash_images` before they are mounted again. The members are not
/// restarted.
pub fn cut_power(cluster: &mut Cluster, victims: &[usize], linger: Duration, crash_images: &Path) -> Result<()> {
    let mut switches = Vec::new();
    for node in pick(cluster, victims) {
        switches.push(node.switch()?);
    }
    throw(switches)?;
    std::thread::sleep(linger);
    for node in pick(cluster, victims) {
        node.send_kill();
    }
    std::fs::create_dir_all(crash_images)?;
    for node in pick(cluster, victims) {
        let copy = crash_images.join(format!("{}.img", node.name()));
        node.power_on(Some(&copy))?;
    }
    Ok(())
}

fn pick<'a>(
    cluster: &'a mut Cluster,
    victims: &'a [usize],
) -> impl Iterator<Item = &'a mut crate::harness::cluster::Node> {
    let numbered = cluster.nodes.iter_mut().enumerate();
    numbered.filter(|(number, _)| victims.contains(number)).map(|(_, node)| node)
}

/// Shuts down all these file systems at the same time.
pub fn throw(switches: Vec<PowerSwitch>) -> Result<()> {
    let together = Barrier::new(switches.len());
    std::thread::scope(|scope| {
        let throwing: Vec<_> = switches
            .into_iter()
            .map(|switch| {
                let together = &together;
                scope.spawn(move || {
                    together.wait();
                    switch.cut()
                })
            })
            .collect();
        for thrown in throwing {
            thrown.join().unwrap_or_else(|_| Err(anyhow::anyhow!("a shutdown thread panicked")))?;
        }
        Ok(())
    })
}
