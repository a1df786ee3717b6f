//! Requests to the HTTP listeners of a cluster that was started with `Topology::http`.

use super::Cluster;
use sdm_test_support::TIMEOUT;

/// The HTTP port of every process, on the same loopback address as its gRPC port.
const HTTP_PORT: u16 = 7480;

/// The HTTP address of the process that has this gRPC address.
pub(super) fn http_address(address: &str) -> String {
    format!("{}:{HTTP_PORT}", address.rsplit_once(':').map_or(address, |(host, _)| host))
}

/// Sends a GET request, and returns the status and the body.
pub fn http_get(url: &str) -> Result<(u16, String), String> {
    let config = ureq::Agent::config_builder().proxy(None).http_status_as_error(false).timeout_global(Some(TIMEOUT));
    let mut response = config.build().new_agent().get(url).call().map_err(|error| format!("{url}: {error}"))?;
    let body = response.body_mut().read_to_string().map_err(|error| format!("{url}: {error}"))?;
    Ok((response.status().as_u16(), body))
}

impl Cluster {
    /// The `host:port` of a node's HTTP listener.
    pub fn http_address_of(&self, name: &str) -> String {
        http_address(self.address_of(name))
    }

    /// The URL of `path` at a node.
    pub fn url(&self, name: &str, path: &str) -> String {
        format!("http://{}{path}", self.http_address_of(name))
    }

    /// Returns the body of a request that must succeed.
    #[track_caller]
    pub fn get(&self, name: &str, path: &str) -> String {
        match http_get(&self.url(name, path)) {
            Ok((200, body)) => body,
            other => panic!("GET {path} at {name}: {other:?}"),
        }
    }
}
