//! Validates the addresses of a member or worker: a non-loopback address needs TLS or a secret, and a wildcard address
//! needs an advertised address.

use crate::output::Failure;
use crate::values::parse_address;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::net::SocketAddr;

/// Validated addresses.
#[derive(Debug, PartialEq, Eq)]
pub struct Listening {
    pub listen: String,
    /// The address that other hosts use, if it differs from `listen`.
    pub advertise: Option<String>,
}

impl Listening {
    /// Validates the options before anything is bound.
    pub async fn resolve(listen: &str, advertise: Option<&str>, authenticates: bool) -> Result<Self, Failure> {
        let listen = parse_address("--listen", listen)?;
        let advertise = advertise.map(|address| parse_address("--advertise", address)).transpose()?;
        let addresses: Vec<SocketAddr> = match tokio::net::lookup_host(&listen).await {
            Ok(addresses) => addresses.collect(),
            Err(error) => {
                let message = format!("--listen: cannot resolve the host of {listen}: {error}");
                return Err(Refusal::new(Class::Invalid, Reason::BadAddress, message)
                    .hint("specify an address of this host, or a name that resolves to one (getent hosts NAME)")
                    .into());
            }
        };
        check(&listen, &addresses, advertise.is_some(), authenticates)?;
        Ok(Self { listen, advertise })
    }
}

fn check(listen: &str, addresses: &[SocketAddr], advertised: bool, authenticates: bool) -> Result<(), Refusal> {
    let is_open = addresses.iter().any(|address| !address.ip().to_canonical().is_loopback());
    if is_open && !authenticates {
        let message = format!("--listen {listen} is reachable from other hosts and requires TLS or a secret");
        return Err(Refusal::new(Class::Invalid, Reason::SecretRequired, message).hint(
            "pass an identity with --tls-dir, give every process of the cluster the same --secret-file \
             (head -c 32 /dev/urandom | base64 > FILE; chmod 600 FILE), or listen on 127.0.0.1",
        ));
    }
    let is_wildcard = addresses.iter().any(|address| address.ip().to_canonical().is_unspecified());
    if is_wildcard && !advertised {
        let message = format!("--listen {listen} is a wildcard address and requires --advertise");
        return Err(Refusal::new(Class::Invalid, Reason::AdvertiseRequired, message)
            .hint("pass --advertise HOST:PORT with the address at which other hosts reach this one"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(address: &str, advertised: bool, secret: bool) -> Result<(), String> {
        check(address, &[address.parse().unwrap()], advertised, secret).map_err(|refusal| refusal.reason)
    }

    #[test]
    fn loopback_needs_no_secret() {
        for address in ["127.0.0.1:0", "127.9.9.9:7400", "[::1]:7400"] {
            assert_eq!(outcome(address, false, false), Ok(()), "{address}");
        }
    }

    #[test]
    fn non_loopback_address_needs_a_secret() {
        for address in ["0.0.0.0:7400", "[::]:7400", "10.0.0.1:7400", "[::ffff:10.0.0.1]:7400"] {
            assert_eq!(outcome(address, true, false), Err("SECRET_REQUIRED".into()), "{address}");
            assert_eq!(outcome(address, true, true), Ok(()), "{address}");
        }
    }

    #[test]
    fn wildcard_needs_an_advertised_address() {
        for address in ["0.0.0.0:7400", "[::]:7400"] {
            assert_eq!(outcome(address, false, true), Err("ADVERTISE_REQUIRED".into()), "{address}");
        }
        assert_eq!(outcome("10.0.0.1:7400", false, true), Ok(()));
    }

    #[tokio::test]
    async fn an_unknown_host_is_refused_by_name() {
        let refused = Listening::resolve("no-such-host.invalid:7400", None, false).await;
        assert_eq!(refused.unwrap_err().refusal.reason, "BAD_ADDRESS");
    }
}
