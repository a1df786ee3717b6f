//! Selects the point and the disks that a restore reads from a directory.

use crate::directory::StoredChain;
use crate::directory::StoredDisk;
use crate::directory::StoredPoint;
use crate::directory::StoredReplica;
use crate::stored_files::Defect;
use crate::stored_files::Depth;
use crate::stored_files::FileTests;
use sdm_client::Error;
use sdm_proto::names::Name;
use sdm_proto::refusal::Refusal;
use sdm_proto::values::points::check_disks;
use sdm_proto::values::points::find_point;

/// What the user has asked for. Empty parts select the newest point and all disks.
pub struct Selection<'s> {
    pub replica: &'s str,
    pub point: &'s str,
    pub disks: &'s [String],
    pub allows_damage: bool,
}

pub struct Chosen<'p> {
    pub point: &'p StoredPoint,
    /// The wanted disks, each with its verified chain. A damaged disk has none.
    pub disks: Vec<(&'p StoredDisk, Option<&'p StoredChain>)>,
    /// The newest point, if it is skipped because it is incomplete.
    pub skipped: Option<&'p StoredPoint>,
}

impl Selection<'_> {
    fn wants(&self, disk: &str) -> bool {
        self.disks.is_empty() || self.disks.iter().any(|wanted| wanted == disk)
    }

    /// The newest of the points that has all wanted disks intact.
    async fn newest_intact<'p>(
        &self,
        points: &'p [StoredPoint],
        tests: &mut FileTests,
        depth: Depth,
    ) -> Result<Option<&'p StoredPoint>, Error> {
        for point in points.iter().rev() {
            let has_all = self.disks.iter().all(|name| point.disks.iter().any(|disk| disk.source.as_str() == name));
            let wanted = point.disks.iter().filter(|disk| self.wants(disk.source.as_str()));
            if has_all && tests.defects(wanted, depth).await?.is_empty() {
                return Ok(Some(point));
            }
        }
        Ok(None)
    }

    /// Says why the disk cannot be restored, and what can.
    async fn refusal(
        &self,
        points: &[StoredPoint],
        point: &StoredPoint,
        tests: &mut FileTests,
        disk: &Name,
        defect: Defect,
    ) -> Result<Refusal, Error> {
        let mut remedies = Vec::new();
        match self.newest_intact(points, tests, Depth::Digest).await? {
            Some(sound) => remedies.push(format!("the newest sound point is {0}: --point {0}", sound.name)),
            None => remedies.push(
                "no point has all these disks intact; `sdm replica verify` with --dir lists what each has".to_owned(),
            ),
        }
        let mut intact = Vec::new();
        for other in &point.disks {
            if tests.intact_chain(other, Depth::Digest).await?.is_ok() {
                intact.push(other.source.as_str());
            }
        }
        if !intact.is_empty() {
            remedies.push(format!(
                "for the intact disks of this point: --point {} --disks {}",
                point.name,
                intact.join(",")
            ));
        }
        remedies.push(format!("for what is left of it: --point {} --allow-damaged", point.name));
        let message = format!("disk {disk} of point {} cannot be restored: {}", point.name, defect.message);
        Ok(Refusal::new(defect.class, defect.reason, message).hint(remedies.join("; ")))
    }

    /// Without a named point, this skips the points whose files have not all arrived in the directory.
    pub async fn choose<'p>(&self, stored: &'p StoredReplica, tests: &mut FileTests) -> Result<Chosen<'p>, Error> {
        let names: Vec<&str> = stored.points.iter().map(|point| point.name.as_str()).collect();
        let named = &stored.points[find_point(self.replica, self.point, &names)?];
        let mut point = named;
        if self.point.is_empty() && !self.allows_damage {
            point = self.newest_intact(&stored.points, tests, Depth::Presence).await?.unwrap_or(named);
        }
        let sources: Vec<&str> = point.disks.iter().map(|disk| disk.source.as_str()).collect();
        check_disks(point.name.as_str(), self.disks, &sources)?;
        let mut disks = Vec::new();
        for disk in point.disks.iter().filter(|disk| self.wants(disk.source.as_str())) {
            match tests.intact_chain(disk, Depth::Digest).await? {
                Ok(chain) => disks.push((disk, Some(chain))),
                Err(_) if self.allows_damage => disks.push((disk, None)),
                Err(defect) => {
                    return Err(self.refusal(&stored.points, point, tests, &disk.source, defect).await?.into());
                }
            }
        }
        Ok(Chosen { point, disks, skipped: (point.name != named.name).then_some(named) })
    }
}
