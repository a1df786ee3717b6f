//! Parses lock resources: `KIND/NAME`, optionally followed by `:MODE`. A bare name means `user/NAME`. An unknown kind
//! or mode is refused, because treating a typo as a user-defined name would lock the wrong resource.

use sdm_proto::names::is_lock_name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;

const KINDS: [&str; 4] = ["user", "disk", "domain", "name"];

const KINDS_HINT: &str = "valid resources are user/NAME (a user-defined lock; NAME alone means the same), \
    disk/NAME, domain/NAME, name/disk/NAME and name/domain/NAME";

pub const MODES: [&str; 4] = ["X", "S", "IX", "IS"];

/// Splits a text into a resource and an optional mode.
pub fn split(text: &str) -> Result<(String, Option<&'static str>), Refusal> {
    let (name, mode) = match text.rsplit_once(':') {
        Some((name, word)) => (name, Some(mode_of(text, word)?)),
        None => (text, None),
    };
    Ok((resource_of(text, name)?, mode))
}

fn mode_of(text: &str, word: &str) -> Result<&'static str, Refusal> {
    MODES.into_iter().find(|mode| mode.eq_ignore_ascii_case(word)).ok_or_else(|| {
        bad(text, &format!(": {} is not a lock mode, and a name cannot contain a colon", quoted(word)))
            .hint(format!("the modes are {}", MODES.join(", ")))
    })
}

fn resource_of(text: &str, name: &str) -> Result<String, Refusal> {
    let (word, rest) = name.split_once('/').unwrap_or(("user", name));
    if rest.is_empty() || name.contains(':') {
        return Err(bad(text, " is not a lockable resource").hint(KINDS_HINT));
    }
    let Some(kind) = KINDS.into_iter().find(|kind| kind.eq_ignore_ascii_case(word)) else {
        let own =
            if is_lock_name(name) { format!("; for a user-defined lock, use user/{name}") } else { String::new() };
        return Err(bad(text, &format!(": {} is not a resource kind", quoted(word))).hint(format!("{KINDS_HINT}{own}")));
    };
    if kind == "user" && !is_lock_name(rest) {
        return Err(bad(text, " is not a valid name for a user-defined lock")
            .hint("a lock name has 1 to 200 letters, digits or the characters ._@+-/"));
    }
    Ok(format!("{kind}/{rest}"))
}

fn bad(text: &str, problem: &str) -> Refusal {
    Refusal::new(Class::Invalid, Reason::BadResource, quoted(text) + problem)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_has_kind_name_and_optional_mode() {
        let read = |text: &str| split(text).unwrap();
        assert_eq!(read("backup"), ("user/backup".to_owned(), None));
        assert_eq!(read("user/backup/db-1:IS"), ("user/backup/db-1".to_owned(), Some("IS")));
        assert_eq!(read("domain/nfs2:IX"), ("domain/nfs2".to_owned(), Some("IX")));
        assert_eq!(read("Domain/NFS2:ix"), ("domain/NFS2".to_owned(), Some("IX")));
        assert_eq!(read("name/disk/web-01"), ("name/disk/web-01".to_owned(), None));
    }

    #[test]
    fn a_typo_gets_a_hint_with_the_right_spelling() {
        let hint = |text: &str| {
            let refusal = split(text).unwrap_err();
            assert_eq!((refusal.class, refusal.reason.as_str()), (Class::Invalid, "BAD_RESOURCE"), "{text}");
            assert!(refusal.message.as_str().contains(text), "{refusal}");
            refusal.hint
        };
        assert!(hint("vm:7").as_str().contains("X, S, IX, IS"));
        assert!(hint("foo/z").as_str().contains("user/foo/z") && hint("foo/z").as_str().contains("domain/NAME"));
        assert!(hint("disks/web-01:X").as_str().contains("disk/NAME"));
        for text in ["", ":X", "disk/", "user/", "a:b:X", "a b", "user/\u{e4}"] {
            assert!(!split(text).unwrap_err().hint.is_empty(), "{text:?}");
        }
    }
}
