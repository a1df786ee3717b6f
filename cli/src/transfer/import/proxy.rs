//! Chooses the proxy of a request from the environment, by curl's rules.

use ipnet::IpNet;
use std::net::IpAddr;
use ureq::Proxy;
use ureq::ProxyProtocol;
use ureq::http::Uri;

/// Returns `None` for a direct connection. The error is a cause for a message, without the proxy's password.
pub fn proxy_for(uri: &Uri, environment: impl Fn(&str) -> Option<String>) -> Result<Option<Proxy>, String> {
    let variable = |name: &str| {
        let mut names = [name.to_owned(), name.to_uppercase()].into_iter();
        names.find_map(|name| Some((environment(&name).filter(|value| !value.is_empty())?, name)))
    };
    if variable("no_proxy").is_some_and(|(list, _)| is_exempt(uri.host().unwrap_or_default(), &list)) {
        return Ok(None);
    }
    let of_scheme = variable(&format!("{}_proxy", uri.scheme_str().unwrap_or_default()));
    let Some((value, name)) = of_scheme.or_else(|| variable("all_proxy")) else { return Ok(None) };
    let proxy = Proxy::new(value.trim()).map_err(|_| format!("{name} is not the URL of a proxy"))?;
    // ureq is built without SOCKS, and would connect directly.
    if !matches!(proxy.protocol(), ProxyProtocol::Http | ProxyProtocol::Https) {
        return Err(format!("{name} names a SOCKS proxy, which is not supported"));
    }
    Ok(Some(proxy))
}

fn is_exempt(host: &str, list: &str) -> bool {
    let host = host.trim_matches(['[', ']', '.']).to_ascii_lowercase();
    let list = list.to_ascii_lowercase();
    let address = host.parse::<IpAddr>().ok();
    list.split([',', ' ', '\t']).filter(|entry| !entry.is_empty()).any(|entry| {
        let name = entry.trim_matches(['[', ']', '.']);
        let is_named = match address {
            Some(address) => name.parse() == Ok(address) || name.parse().is_ok_and(|net: IpNet| net.contains(&address)),
            None => host.strip_suffix(name).is_some_and(|rest| rest.is_empty() || rest.ends_with('.')),
        };
        // For compatibility with release 0.2, `*.example.org`, `10.*` and `10.` match too.
        let prefix = if entry.ends_with('.') { Some(entry) } else { entry.strip_suffix('*') };
        let has_prefix = prefix.is_some_and(|prefix| host.starts_with(prefix));
        let has_suffix = entry.strip_prefix('*').is_some_and(|suffix| host.ends_with(suffix));
        is_named || has_prefix || has_suffix
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_proxy_covers_domains_and_address_ranges() {
        let list = "a.org, .B.org c.org.,10.0.0.0/8 ,::1,fd00::/8,*.d.org,192.168.*,172.16.,2.3.4";
        let exempt = "a.org x.A.org. b.org x.b.org c.org 10.1.2.3 [0::1] [fd00::2] x.d.org 192.168.0.1 172.16.0.1";
        for host in exempt.split(' ') {
            assert!(is_exempt(host, list), "{host}");
        }
        for host in ["xa.org", "a.org.net", "11.0.0.1", "[::2]", "1.2.3.4", "172.160.0.1"] {
            assert!(!is_exempt(host, list) && !is_exempt(host, " ,") && is_exempt(host, "*"), "{host}");
        }
    }

    #[test]
    fn proxy_of_the_scheme_comes_first() {
        let chosen = |uri: &'static str, variables: &str| {
            let value = |name: &str| variables.split(' ').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
            let proxy = proxy_for(&Uri::from_static(uri), |name| value(name).map(str::to_owned));
            proxy.map(|proxy| proxy.map(|proxy| proxy.host().to_owned()).unwrap_or_default())
        };
        let variables = "ALL_PROXY=all HTTP_PROXY=upper http_proxy=lower https_proxy=";
        assert_eq!(chosen("http://a/", variables).unwrap(), "lower");
        assert_eq!(chosen("https://a/", variables).unwrap(), "all");
        assert_eq!(chosen("http://a/", "HTTPS_PROXY=secure").unwrap(), "");
        assert_eq!(
            chosen("http://a/", "HTTP_PROXY=ftp://me:secret@b").unwrap_err(),
            "HTTP_PROXY is not the URL of a proxy"
        );
    }
}
