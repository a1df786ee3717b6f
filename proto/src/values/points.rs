//! Finds a restore point by what an operator has typed.

use crate::reason::Reason;
use crate::refusal::Class;
use crate::refusal::Refusal;

/// The position of the point that `typed` names among `names`, which are sorted oldest first.
///
/// # Errors
/// POINT_NOT_FOUND.
pub fn find_point(replica: &str, typed: &str, names: &[&str]) -> Result<usize, Refusal> {
    // People type the time with a space, a T or colons.
    let wanted = typed.trim().replace([' ', 'T'], "-").replace(':', "");
    let exact = names.iter().position(|name| *name == wanted);
    if let Some(position) = exact.or_else(|| names.iter().rposition(|name| name.starts_with(&wanted))) {
        return Ok(position);
    }
    if names.is_empty() {
        return Err(no_point(replica));
    }
    let message = format!("replica {replica} has no point {typed:?}");
    Err(Refusal::new(Class::NotFound, Reason::PointNotFound, message).hint(format!("its points: {}", names.join(", "))))
}

#[must_use]
pub fn no_point(replica: &str) -> Refusal {
    Refusal::new(Class::NotFound, Reason::PointNotFound, format!("replica {replica} has no restore point"))
        .hint(format!("sdm replica sync {replica}"))
}

/// Refuses a wanted disk that is not among the point's `names`.
///
/// # Errors
/// DISK_NOT_FOUND.
pub fn check_disks(point: &str, wanted: &[String], names: &[&str]) -> Result<(), Refusal> {
    let Some(unknown) = wanted.iter().find(|wanted| !names.contains(&wanted.as_str())) else { return Ok(()) };
    let message = format!("point {point} of the replica has no disk {unknown:?}");
    Err(Refusal::new(Class::NotFound, Reason::DiskNotFound, message)
        .hint(format!("its disks: {}; `sdm replica show` lists those of the other points", names.join(", "))))
}

#[must_use]
pub fn missing_disk_note(point: &str, disk: &impl std::fmt::Display) -> String {
    format!("point {point} has no backup of disk {disk}; an older point may have one")
}

#[must_use]
pub fn damaged_source_note(point: &str, disk: &impl std::fmt::Display) -> String {
    format!("point {point} may have the damage that was found earlier in disk {disk}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_point_is_quoted_as_typed() {
        let refusal = find_point("web", "LAST", &["2026-12-24-020000"]).unwrap_err();
        assert!(refusal.message.as_str().contains("\"LAST\""), "{refusal:?}");
    }
}
