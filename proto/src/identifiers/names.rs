//! Validation of names and paths. A name has 1 to 128 characters from `[A-Za-z0-9._-]` and starts with a letter or
//! digit. It never parses as a UUID, so names and ids cannot be confused.

use crate::reason::Reason;
use crate::refusal::Class;
use crate::refusal::Refusal;
use serde::Deserialize;
use serde::Serialize;
use std::fmt;
use std::str::FromStr;

/// Longest name, in bytes. It fits oVirt's description field and a resource name in every message.
pub const NAME_BYTES_MAX: usize = 128;

/// Longest domain path. Leaves room for the directories and files under it within the kernel's limit of 4096.
pub const DOMAIN_PATH_BYTES_MAX: usize = 1024;

/// Whether `path` is absolute, normalized and short enough for a domain.
#[must_use]
pub fn is_domain_path(path: &str) -> bool {
    let parts_ok = path.split('/').skip(1).all(|part| !matches!(part, "" | "." | ".."));
    let plain = path.starts_with('/') && path.len() > 1 && parts_ok && !path.chars().any(char::is_control);
    plain && path.len() <= DOMAIN_PATH_BYTES_MAX
}

/// Whether `path` is among the devices under `/dev`. `/dev/shm` is an ordinary file system.
#[must_use]
pub fn is_device_path(path: &str) -> bool {
    path.strip_prefix("/dev/").is_some_and(|rest| rest.split('/').next() != Some("shm"))
}

/// Refuses a path that fails [`is_domain_path`], and names the cause.
pub fn check_domain_path(path: &str) -> Result<(), Refusal> {
    if is_domain_path(path) {
        return Ok(());
    }
    let (message, hint) = if path.len() > DOMAIN_PATH_BYTES_MAX {
        let length = path.len();
        (
            format!("the path is too long: {length} bytes, and the limit is {DOMAIN_PATH_BYTES_MAX}"),
            "use a shorter path",
        )
    } else if let Some(control) = path.chars().find(|c| c.is_control()) {
        (
            format!("the path {path:?} contains the control character {control:?}"),
            "remove that character, or mount the storage at a path without it",
        )
    } else {
        (
            format!("{path:?} is not a valid absolute directory path"),
            "use an absolute path without '.', '..', doubled or trailing slashes",
        )
    };
    Err(Refusal::new(Class::Invalid, Reason::BadPath, message).hint(hint))
}

/// Longest lock name under `user/`.
pub const LOCK_NAME_BYTES_MAX: usize = 200;

/// Whether `name` is valid under `user/`: 1 to 200 letters, digits and `._:@+-/`.
#[must_use]
pub fn is_lock_name(name: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._:@+-/".contains(&byte);
    (1..=LOCK_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(plain)
}

/// A checked name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Name(String);

/// Why a string is not a valid name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadName {
    #[error("a name must not be empty")]
    Empty,
    #[error("a name has at most {NAME_BYTES_MAX} characters, but this one has {length}")]
    TooLong { length: usize },
    #[error(
        "{name:?} is not a name: {character:?} is not allowed at position {position} \
         (use letters, digits, '.', '_' and '-', and start with a letter or digit)"
    )]
    Character {
        name: String,
        character: char,
        /// Starts at 1.
        position: usize,
    },
    #[error("{name:?} is not a name: UUIDs are reserved for ids")]
    IsUuid { name: String },
}

impl Name {
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Name {
    type Err = BadName;

    fn from_str(text: &str) -> Result<Self, BadName> {
        if text.is_empty() {
            return Err(BadName::Empty);
        }
        if text.len() > NAME_BYTES_MAX {
            return Err(BadName::TooLong { length: text.len() });
        }
        let allowed =
            |position: usize, c: char| c.is_ascii_alphanumeric() || (position > 0 && matches!(c, '.' | '_' | '-'));
        if let Some((position, character)) = text.chars().enumerate().find(|(at, c)| !allowed(*at, *c)) {
            return Err(BadName::Character { name: text.to_owned(), character, position: position + 1 });
        }
        if uuid::Uuid::try_parse(text).is_ok() {
            return Err(BadName::IsUuid { name: text.to_owned() });
        }
        Ok(Self(text.to_owned()))
    }
}

impl TryFrom<String> for Name {
    type Error = BadName;

    fn try_from(text: String) -> Result<Self, BadName> {
        text.parse()
    }
}
impl From<Name> for String {
    fn from(name: Name) -> Self {
        name.0
    }
}
impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
impl fmt::Debug for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_names_are_accepted_unchanged() {
        for text in ["a", "web-01", "9.x_y-z", &"n".repeat(NAME_BYTES_MAX)] {
            assert_eq!(text.parse::<Name>().map(String::from).as_deref(), Ok(text));
        }
    }

    #[test]
    fn invalid_names_are_refused_with_reason() {
        assert_eq!("".parse::<Name>(), Err(BadName::Empty));
        assert!(matches!("a".repeat(129).parse::<Name>(), Err(BadName::TooLong { length: 129 })));
        for (text, at) in [("-a", 1), (".a", 1), ("a/b", 2), ("a b", 2), ("../x", 1), ("ä", 1), ("a\n", 2)] {
            assert!(
                matches!(text.parse::<Name>(), Err(BadName::Character { position, .. }) if position == at),
                "{text:?}"
            );
        }
        let uuid = "0f0f0f0f-1111-4222-8333-444444444444";
        for text in [uuid, &uuid.replace('-', "")] {
            assert!(matches!(text.parse::<Name>(), Err(BadName::IsUuid { .. })), "{text:?}");
        }
    }

    #[test]
    fn domain_paths_must_be_plain_absolute_and_bounded() {
        let of_length = |length: usize| format!("/{}", "a".repeat(length - 1));
        for path in ["/srv/a", "/mnt/nfs 2/images", &of_length(DOMAIN_PATH_BYTES_MAX)] {
            assert!(is_domain_path(path), "{path}");
        }
        for path in ["", "/", "srv/a", "/srv//a", "/srv/a/", "/srv/../etc", "/srv/./a", "/srv/a\n"] {
            assert!(!is_domain_path(path), "{path:?}");
        }
        assert!(!is_domain_path(&of_length(DOMAIN_PATH_BYTES_MAX + 1)));
        for (path, cause) in [("srv/a", "absolute"), (of_length(DOMAIN_PATH_BYTES_MAX + 1).as_str(), "too long")] {
            assert!(check_domain_path(path).unwrap_err().to_string().contains(cause), "{path}");
        }
        let refusal = check_domain_path("/mnt/a\tb").unwrap_err().to_string();
        assert!(refusal.contains("control character '\\t'") && !refusal.contains("slashes"), "{refusal}");
    }
}
