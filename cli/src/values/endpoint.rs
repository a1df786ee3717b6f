//! Parses the `HOST:PORT` addresses of members and workers, without resolving them.

use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;
use std::net::Ipv6Addr;

const ADDRESS_HINT: &str = "use a host name or IP address and a port; members usually listen on port 7400";

/// The port of a member whose address has none.
const MEMBER_PORT: u16 = 7400;

pub fn parse_address(option: &str, text: &str) -> Result<String, Refusal> {
    let address = without_url_parts(text);
    if address.rsplit_once(':').is_some_and(|(host, port)| is_host(host) && is_port(port)) {
        return Ok(address.to_owned());
    }
    let message = format!("{option}: {} is not HOST:PORT (examples: 10.0.0.11:7400, [::1]:7400)", quoted(text.trim()));
    Err(Refusal::new(Class::Invalid, Reason::BadAddress, message).hint(ADDRESS_HINT))
}

/// Parses the address of a member, whose port is optional.
pub fn parse_member_address(option: &str, text: &str) -> Result<String, Refusal> {
    let host = without_url_parts(text);
    let is_ipv6 = |text: &str| text.parse::<Ipv6Addr>().is_ok();
    // A number alone is a port, and `::1:7400` could be an address or an address with a port.
    if is_host(host) && !is_port(host) {
        Ok(format!("{host}:{MEMBER_PORT}"))
    } else if is_ipv6(host) && !host.rsplit_once(':').is_some_and(|(host, port)| is_ipv6(host) && is_port(port)) {
        Ok(format!("[{host}]:{MEMBER_PORT}"))
    } else {
        parse_address(option, text)
    }
}

fn without_url_parts(text: &str) -> &str {
    let text = text.trim();
    text.strip_prefix("http://").unwrap_or(text).trim_end_matches('/')
}

/// Parses the addresses of one or more members, separated by commas or blanks. Drops duplicates and keeps the order.
pub fn parse_addresses(option: &str, texts: &[String]) -> Result<Vec<String>, Refusal> {
    let mut addresses: Vec<String> = Vec::new();
    for text in texts.iter().flat_map(|text| text.split(',')).flat_map(str::split_whitespace) {
        let address = parse_member_address(option, text)?;
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    if addresses.is_empty() {
        let message = format!("{option}: no address given (example: 10.0.0.11:7400,10.0.0.12:7400)");
        return Err(Refusal::new(Class::Invalid, Reason::BadAddress, message).hint(ADDRESS_HINT));
    }
    Ok(addresses)
}

fn is_host(host: &str) -> bool {
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    match bare {
        Some(ipv6) => ipv6.parse::<Ipv6Addr>().is_ok(),
        None => !host.is_empty() && host.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_')),
    }
}

fn is_port(port: &str) -> bool {
    port.bytes().all(|b| b.is_ascii_digit()) && port.parse::<u16>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_and_port_are_accepted() {
        for text in ["127.0.0.1:7400", "node-a:1", "[::1]:7400", "node_a.example:65535", "127.0.0.1:0"] {
            assert_eq!(parse_address("--endpoints", text).as_deref(), Ok(text));
        }
        assert_eq!(parse_address("--endpoints", "http://a:1").as_deref(), Ok("a:1"));
    }

    #[test]
    fn missing_host_or_port_is_refused() {
        for text in ["", "a", ":1", "a:", "a:x", "a:65536", "::1:7400", "a b:1", "a/b:1", "[x]:1", "u@a:1"] {
            assert_eq!(parse_address("--endpoints", text).unwrap_err().reason, "BAD_ADDRESS", "{text:?}");
        }
    }

    #[test]
    fn members_have_a_default_port() {
        let texts = ["a http://b/\n10.0.0.1".to_owned(), " c:1/ [::1] fe80::1".to_owned()];
        let expected = ["a:7400", "b:7400", "10.0.0.1:7400", "c:1", "[::1]:7400", "[fe80::1]:7400"];
        assert_eq!(parse_addresses("--endpoints", &texts).unwrap(), expected);
        for text in ["7400", "::1:7400", "a:", "a/b"] {
            assert!(parse_member_address("--join", text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn duplicates_and_empty_parts_are_dropped() {
        let texts = ["a:1".to_owned(), String::new(), "b:1".to_owned(), "a:1".to_owned()];
        assert_eq!(parse_addresses("--endpoints", &texts), Ok(vec!["a:1".to_owned(), "b:1".to_owned()]));
        assert!(parse_addresses("--endpoints", &[String::new()]).is_err());
    }
}
