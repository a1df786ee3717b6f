//! The owner, group and mode of a domain's files: who can use them, and what an operator may ask for.

use serde::Deserialize;
use serde::Serialize;

use crate::reason::Reason;
use crate::refusal::Class;
use crate::refusal::Refusal;
use crate::text::quoted;

/// Permission bits of one class of users.
pub const READ: u32 = 0o4;
pub const READ_WRITE: u32 = 0o6;
pub const ALL: u32 = 0o7;

/// Linux's limit for the name of a user (`LOGIN_NAME_MAX`).
const NAME_BYTES_MAX: usize = 256;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ownership {
    pub uid: u32,
    pub gid: u32,
    /// Permission bits.
    pub mode: u32,
}

impl Ownership {
    /// Whether `found` gives this owner, this group and all other users the part of `access` that this mode gives them.
    /// The owner is taken to be a member of the group. Root needs no permission, and its group has no members that do.
    #[must_use]
    pub fn is_met_by(self, found: Self, access: u32) -> bool {
        let group = if found.gid == self.gid { found.mode >> 3 } else { found.mode };
        let owner = if found.uid == self.uid { found.mode >> 6 } else { group };
        let grants = |wanted: u32, given: u32| wanted & access & !given == 0;
        (self.uid == 0 || grants(self.mode >> 6, owner))
            && (self.gid == 0 || grants(self.mode >> 3, group))
            && grants(self.mode, found.mode)
    }
}

#[cfg(feature = "grpc")]
impl From<Ownership> for crate::wire::v1::Ownership {
    fn from(Ownership { uid, gid, mode }: Ownership) -> Self {
        Self { uid, gid, mode }
    }
}

impl std::fmt::Display for Ownership {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "owner {}:{} and mode {:04o}", self.uid, self.gid, self.mode)
    }
}

/// `--owner` and `--mode` of a new domain. The worker resolves names, because the client's host may not know them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnershipRequest {
    /// A name or number. Empty means the owner of the domain's path.
    pub user: String,
    /// A name or number. Empty means the group of the domain's path.
    pub group: String,
    /// The mode of files. 0 means the default.
    pub mode: u32,
}

impl OwnershipRequest {
    /// Parses `USER`, `USER:GROUP` or `:GROUP`, and an octal mode.
    pub fn parse(owner: Option<&str>, mode: Option<&str>) -> Result<Self, Refusal> {
        let text = owner.unwrap_or_default();
        let (user, group) = text.split_once(':').unwrap_or((text, ""));
        let user = user.trim().to_owned();
        let group = group.trim().to_owned();
        if owner.is_some() && user.is_empty() && group.is_empty() {
            return Err(bad_owner(text));
        }
        let octal = |text: &str| {
            let number = u32::from_str_radix(text.trim().trim_start_matches("0o"), 8).ok().filter(|mode| *mode > 0);
            number.ok_or_else(|| bad_mode(&quoted(text)))
        };
        Self { user, group, mode: mode.map_or(Ok(0), octal)? }.checked()
    }

    /// Refuses names that no account can have, and modes with which a volume cannot be used.
    pub fn checked(self) -> Result<Self, Refusal> {
        let is_bad = |name: &&String| {
            let is_number = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_digit());
            // The highest id means "unchanged" to chown.
            (is_number && !name.parse::<u32>().is_ok_and(|id| id < u32::MAX))
                || name.len() > NAME_BYTES_MAX
                || name.starts_with('-')
                || name.contains(|c: char| c == ':' || c.is_control())
        };
        if let Some(name) = [&self.user, &self.group].into_iter().find(is_bad) {
            return Err(bad_owner(name));
        }
        if self.mode != 0 && self.mode & !0o066 != 0o600 {
            return Err(bad_mode(&format!("{:04o}", self.mode)));
        }
        Ok(self)
    }

    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

fn bad_owner(text: &str) -> Refusal {
    Refusal::new(Class::Invalid, Reason::BadOwnership, format!("{} is not a valid user or group", quoted(text)))
        .hint("specify USER, USER:GROUP or :GROUP, as names or numbers, such as 36:36 or vdsm:kvm")
}

fn bad_mode(mode: &str) -> Refusal {
    Refusal::new(Class::Invalid, Reason::BadOwnership, format!("{mode} is not a valid mode for volumes")).hint(
        "specify an octal mode that lets the owner read and write and has no execute bits, such as 0660; sdm derives \
         the mode of directories from it",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owners_and_modes_are_parsed_as_chown_and_chmod_take_them() {
        for (owner, user, group) in [("36:36", "36", "36"), ("vdsm", "vdsm", ""), (" :kvm ", "", "kvm")] {
            let parsed = OwnershipRequest::parse(Some(owner), Some("660")).expect(owner);
            assert_eq!((parsed.user.as_str(), parsed.group.as_str(), parsed.mode), (user, group, 0o660));
        }
        for owner in ["", ":", "a:b:c", "-1", "4294967295", "99999999999", "a\0"] {
            assert!(OwnershipRequest::parse(Some(owner), None).is_err(), "{owner:?}");
        }
        for mode in ["", "0", "rw", "680", "770", "440", "2660"] {
            assert!(OwnershipRequest::parse(None, Some(mode)).is_err(), "{mode:?}");
        }
    }

    #[test]
    fn an_entry_must_admit_the_owner_and_the_group() {
        let of = |uid, gid, mode| Ownership { uid, gid, mode };
        for (found, access, is_met) in [
            (of(736, 36, 0o660), READ_WRITE, true),
            (of(0, 0, 0o666), READ_WRITE, true),
            (of(36, 36, 0o440), READ, true),
            (of(36, 36, 0o640), READ_WRITE, false),
            (of(36, 0, 0o660), READ, false),
            (of(0, 0, 0o660), READ, false),
        ] {
            assert_eq!(of(36, 36, 0o660).is_met_by(found, access), is_met, "{found}");
        }
        assert!(of(0, 0, 0o660).is_met_by(of(107, 107, 0o600), READ_WRITE));
    }
}
