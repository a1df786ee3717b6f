//! Parses new names, references to existing objects (a name or an id), and paths on worker hosts.

use sdm_proto::ids::DomainId;
use sdm_proto::names::Name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;
use uuid::Uuid;

/// Parses the name of a new object.
pub fn parse_name(option: &str, text: &str) -> Result<Name, Refusal> {
    text.parse().map_err(|error| {
        Refusal::new(Class::Invalid, Reason::BadName, format!("{option}: {error}"))
            .hint("names have 1 to 128 letters, digits, '.', '_' or '-', and begin with a letter or digit")
    })
}

/// Parses the name or id of an existing object.
pub fn parse_reference(option: &str, text: &str) -> Result<String, Refusal> {
    match Uuid::try_parse(text) {
        Ok(id) => Ok(id.hyphenated().to_string()),
        Err(_) => parse_name(option, text).map(String::from),
    }
}

/// Returns an empty text for an absent reference, as the API expects.
pub fn parse_optional_reference(option: &str, text: Option<&str>) -> Result<String, Refusal> {
    text.map_or(Ok(String::new()), |text| parse_reference(option, text))
}

/// Parses a path on a worker's host. It must be absolute, because workers do not share this command's working
/// directory.
pub fn parse_absolute_path(option: &str, text: &str) -> Result<String, Refusal> {
    if text.starts_with('/') && !text.contains('\0') {
        // Paths are compared as text, so trailing slashes are removed.
        let trimmed = text.trim_end_matches('/');
        return Ok(if trimmed.is_empty() { "/" } else { trimmed }.to_owned());
    }
    let message = format!("{option}: {} is not an absolute path", quoted(text));
    Err(Refusal::new(Class::Invalid, Reason::BadPath, message)
        .hint("pass the absolute path as it appears on the worker hosts"))
}

/// The path and the id of a domain whose own directory this is. Any other directory is the path, with an empty id.
pub fn split_domain_directory(directory: &str) -> (String, String) {
    match directory.rsplit_once('/').map(|(path, id)| (path, id.parse::<DomainId>())) {
        Some(("", Ok(id))) => ("/".to_owned(), id.to_string()),
        Some((path, Ok(id))) => (path.to_owned(), id.to_string()),
        Some((_, Err(_))) | None => (directory.to_owned(), String::new()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reference_is_a_name_or_an_id_and_a_new_name_is_never_an_id() {
        let id = "0F0F0F0F-1111-4222-8333-444444444444";
        assert_eq!(parse_reference("DISK", id).as_deref(), Ok("0f0f0f0f-1111-4222-8333-444444444444"));
        assert_eq!(parse_reference("DISK", "web-01").as_deref(), Ok("web-01"));
        assert_eq!(parse_name("NAME", id).unwrap_err().reason, "BAD_NAME");
        assert_eq!(parse_reference("DISK", "../x").unwrap_err().reason, "BAD_NAME");
    }

    #[test]
    fn a_relative_path_is_refused() {
        for (text, path) in [("/srv/images", "/srv/images"), ("/srv/images//", "/srv/images"), ("/", "/"), ("//", "/")]
        {
            assert_eq!(parse_absolute_path("--path", text).as_deref(), Ok(path));
        }
        for text in ["", "srv", "./srv", "~/srv"] {
            assert_eq!(parse_absolute_path("--path", text).unwrap_err().reason, "BAD_PATH", "{text:?}");
        }
    }
}
