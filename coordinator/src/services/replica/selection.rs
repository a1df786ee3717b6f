//! Finds the point and the disks that a restore means.

use sdm_proto::names::Name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::values::points::damaged_source_note;
use sdm_proto::values::points::find_point;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::replicas::coverage::present_source;
use sdm_state::replicas::health;
use sdm_state::replicas::vm_at;
use sdm_state::tables::replicas::Point;
use sdm_state::tables::replicas::Replica;
use sdm_state::tables::replicas::ReplicaDisk;
use sdm_vm_xml as xml;

pub(super) fn point<'r>(
    state: &State,
    replica: &'r Replica,
    request: &v1::RestoreReplicaRequest,
    notes: &mut Vec<String>,
) -> Result<&'r Point, Refusal> {
    let names: Vec<&str> = replica.points.iter().map(|point| point.name.as_str()).collect();
    let newest = &replica.points[find_point(replica.name.as_str(), &request.point, &names)?];
    if !request.point.is_empty() || request.vm_id.is_empty() {
        return Ok(newest);
    }
    let has_disks = |point: &&Point| {
        let own: Vec<String> = replica.sources_of(point).iter().map(Name::to_string).collect();
        sources(state, replica, point, request).is_ok_and(|wanted| wanted.iter().all(|name| own.contains(name)))
    };
    let point = replica.points.iter().rfind(has_disks).unwrap_or(newest);
    if point.name != newest.name {
        notes.push(format!("the points after {} lack {}", point.name, request.disks.join(" or ")));
    }
    Ok(point)
}

/// Says that the point was made from a disk with known damage.
pub(super) fn damage_note(state: &State, replica: &Replica, disk: &ReplicaDisk, point: &Point) -> Option<String> {
    if !point.damaged_sources.contains(&disk.name) {
        return None;
    }
    let note = damaged_source_note(point.name.as_str(), &disk.name);
    // A later point can have the same data without a finding, as after a restore of this one.
    let position = replica.points.iter().position(|other| other.name == point.name)?;
    Some(match health::best_point(state, &replica.points[..position], disk) {
        Some(earlier) => {
            format!("{note}; the last point from before is {}, which you can pass to --point", earlier.name)
        }
        None => note,
    })
}

/// The names in the replica of the disks that the user means: by those names, their present ones, or the VM's devices.
pub(super) fn sources(
    state: &State,
    replica: &Replica,
    point: &Point,
    request: &v1::RestoreReplicaRequest,
) -> Result<Vec<String>, Refusal> {
    let mut names = Vec::new();
    for typed in &request.disks {
        let has_name = |disk: &&ReplicaDisk| {
            state.disks.get(&present_source(state, disk)).is_some_and(|source| source.name.as_str() == typed)
        };
        let by_present_name = replica.current_disks().find(has_name).map(|disk| disk.name.to_string());
        if replica.disks.iter().all(|disk| disk.name.as_str() != typed) {
            let by_device = || xml::disk_of_device(&vm_at(state, replica, point)?.xml, typed);
            names.push(by_present_name.or_else(by_device).unwrap_or_else(|| typed.clone()));
        } else if request.replace
            && (by_present_name.is_some_and(|name| name != *typed) || is_reused(state, replica, typed))
        {
            let message = format!("the backup has an earlier disk as {typed}, and another disk has that name now");
            return Err(Refusal::new(Class::Invalid, Reason::Usage, message).hint("name the device, as in --disk vdb"));
        } else {
            names.push(typed.clone());
        }
    }
    Ok(names)
}

/// Whether the source that the replica has under this name was renamed, and another disk has taken the name.
fn is_reused(state: &State, replica: &Replica, name: &str) -> bool {
    let Some(own) = replica.current_disks().find(|own| own.name.as_str() == name) else { return false };
    let source = present_source(state, own);
    state.disks.contains(&source) && state.disk_named(&own.name).is_some_and(|disk| disk.id != source)
}
