//! Parses the URL of a download, and resolves redirects. Credentials and query strings are often secrets, so no message
//! contains them.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use iri_string::types::UriAbsoluteStr;
use iri_string::types::UriReferenceStr;
use percent_encoding::AsciiSet;
use percent_encoding::CONTROLS;
use percent_encoding::NON_ALPHANUMERIC;
use percent_encoding::percent_decode_str;
use percent_encoding::percent_encode;
use percent_encoding::percent_encode_byte;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use ureq::http::Uri;

/// What a request cannot contain, besides bytes that are not ASCII. The rest is sent as it is, because it may be signed.
const UNSENDABLE: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'`');

#[derive(Clone)]
pub struct Url {
    /// Without credentials and query.
    pub shown: String,
    /// Without credentials.
    pub(super) uri: Uri,
    /// The value of the header.
    pub(super) authorization: Option<String>,
}

impl Url {
    /// Returns `None` if `text` does not start with a scheme.
    pub fn parse(text: &str) -> Option<Result<Self, Refusal>> {
        let (scheme, rest) = text.trim().split_once("://")?;
        let is_scheme = !scheme.is_empty() && scheme.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'+');
        is_scheme.then(|| Self::of_parts(&scheme.to_ascii_lowercase(), rest))
    }

    fn of_parts(scheme: &str, rest: &str) -> Result<Self, Refusal> {
        let bad = |message: String, hint: &str| Refusal::new(Class::Invalid, Reason::BadUrl, message).hint(hint);
        if !matches!(scheme, "http" | "https") {
            let hint = "specify a file or an http or https URL, or pipe the image to standard input and specify -";
            return Err(bad(format!("{scheme} URLs are not supported"), hint));
        }
        let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let (user, host) = authority.rsplit_once('@').map_or((None, authority), |(user, host)| (Some(user), host));
        let uri = format!("{scheme}://{host}{}", percent_encode(path.as_bytes(), UNSENDABLE)).parse::<Uri>().ok();
        // What follows the colon is part of a password if it is not a port.
        let uri = uri.filter(|uri| !host.is_empty() && (uri.host() == Some(host) || uri.port().is_some()));
        let hint = "use the form https://HOST/PATH, and percent-encode special characters in a password";
        let uri = uri.ok_or_else(|| bad("the URL is not valid".to_owned(), hint))?;
        let shown = format!("{scheme}://{host}{}", uri.path());
        Ok(Self { shown, uri, authorization: user.map(basic_authorization) })
    }

    pub(super) fn file_name(&self) -> String {
        percent_decode_str(self.uri.path().rsplit('/').next().unwrap_or_default()).decode_utf8_lossy().into_owned()
    }

    /// Another file in the same directory, with the same credentials and query.
    pub(super) fn sibling(&self, name: &str) -> Option<Self> {
        const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_');
        let query = self.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
        let url = self.join(format!("{}{query}", percent_encode(name.as_bytes(), RESERVED)).as_bytes())?;
        Some(Self { authorization: self.authorization.clone(), ..url })
    }

    pub(super) fn is_https(&self) -> bool {
        self.uri.scheme_str() == Some("https")
    }

    /// Returns the target of a `Location` header, or `None` if it is not an http or https URL.
    pub(super) fn join(&self, location: &[u8]) -> Option<Self> {
        let location = percent_encode(location, UNSENDABLE).to_string();
        let location = location.split('#').next()?;
        let (reference, query) = location.split_at(location.find('?').unwrap_or(location.len()));
        let base = strictly_encoded(&self.shown);
        let reference = strictly_encoded(reference);
        let target = UriReferenceStr::new(&reference).ok()?.resolve_against(UriAbsoluteStr::new(&base).ok()?);
        Self::parse(&format!("{target}{query}"))?.ok()
    }

    /// The credentials of this URL, if `target` may have them: it has the same scheme, host and port, or is the upgrade
    /// from port 80 to https on port 443.
    pub(super) fn authorization_for(&self, target: &Self) -> Option<String> {
        let service =
            |url: &Self| (url.is_https(), url.uri.port_u16().unwrap_or(if url.is_https() { 443 } else { 80 }));
        let from = service(self);
        let to = service(target);
        let is_same_host = self.uri.host()?.eq_ignore_ascii_case(target.uri.host()?);
        let is_same_service = from == to;
        let is_upgrade = from == (false, 80) && to == (true, 443);
        if is_same_host && (is_same_service || is_upgrade) { self.authorization.clone() } else { None }
    }
}

/// Encodes what servers send and accept although RFC 3986 forbids it.
fn strictly_encoded(text: &str) -> String {
    if UriReferenceStr::new(text).is_ok() {
        return text.to_owned();
    }
    let is_escape = |at: usize| text.get(at + 1..at + 3).is_some_and(|hex| hex.bytes().all(|b| b.is_ascii_hexdigit()));
    let encode = |(at, byte): (usize, u8)| match text.get(at..=at) {
        Some(kept) if !b"[]\\^{|}".contains(&byte) && (byte != b'%' || is_escape(at)) => kept,
        _ => percent_encode_byte(byte),
    };
    text.bytes().enumerate().map(encode).collect()
}

/// The header value for `USER:PASSWORD`. ureq would send it without percent-decoding it.
fn basic_authorization(user: &str) -> String {
    let mut bytes: Vec<u8> = percent_decode_str(user).collect();
    if !user.contains(':') {
        bytes.push(b':');
    }
    format!("Basic {}", BASE64_STANDARD.encode(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url(text: &str) -> Url {
        Url::parse(text).unwrap().unwrap()
    }

    #[test]
    fn secrets_are_never_shown() {
        let url = Url::parse(" HTTPS://me:p%40s@s@host:8443/a b.xz?token=secret#part").unwrap().unwrap();
        assert_eq!(url.shown, "https://host:8443/a%20b.xz");
        assert_eq!(url.uri, "https://host:8443/a%20b.xz?token=secret");
        assert_eq!(url.authorization.as_deref(), Some("Basic bWU6cEBzQHM="));
        for text in ["ftp://me:secret@host/a", "http://me:secret/1@host/a", "http://", "http://me:secret@/a"] {
            let refusal = Url::parse(text).unwrap().err().expect(text);
            assert!(refusal.reason == "BAD_URL" && !refusal.to_string().contains("secret"), "{refusal}");
        }
        assert!(Url::parse("images/http://a").is_none());
    }

    #[test]
    fn locations_are_resolved_as_servers_send_them() {
        let base = url("http://host/a/b?old");
        for (location, target) in [
            ("c d?e f#g", "http://host/a/c%20d?e%20f"),
            ("/диск", "http://host/%D0%B4%D0%B8%D1%81%D0%BA"),
            ("../../../c", "http://host/c"),
            ("?new", "http://host/a/b?new"),
            ("//[::1]:81/c%2fd?e[]=%7e/../|", "http://[::1]:81/c%2fd?e[]=%7e/../|"),
            ("HTTPS://me:secret@other/100%/[1]%20", "https://other/100%25/%5B1%5D%20"),
        ] {
            assert_eq!(base.join(location.as_bytes()).expect(location).uri.to_string(), target);
        }
        for location in ["file:///a", "ftp://host/a", "http://", "mailto:a"] {
            assert!(base.join(location.as_bytes()).is_none(), "{location}");
        }
    }

    #[test]
    fn credentials_stay_with_their_origin() {
        let first = url("http://me:secret@host/a");
        for target in ["http://HOST:80/b", "https://host/b"] {
            assert!(first.authorization_for(&url(target)).is_some(), "{target}");
        }
        for target in ["http://host:81/a", "https://host:80/a", "http://cdn.host/a"] {
            assert_eq!(first.authorization_for(&url(target)), None, "{target}");
        }
    }
}
