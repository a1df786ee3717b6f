//! Simulated implementations of `Transport` and `Clock`, on turmoil's links and time.

use super::firewall::Filtered;
use super::firewall::Firewalls;
use crate::harness::libc_overrides;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use sdm_proto::net::Connection;
use sdm_proto::net::Incoming;
use sdm_proto::net::Transport;
use sdm_proto::runtime::Clock;
use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::time::Duration;

/// The directed links that drop all messages, and the machines without power. turmoil reports a dropped connection
/// attempt as refused, but only a reachable machine can refuse, so `SimTransport` hangs instead.
#[derive(Clone, Debug, Default)]
pub struct NetworkCuts {
    lost: Arc<Mutex<Lost>>,
    pub firewalls: Firewalls,
}

#[derive(Debug, Default)]
struct Lost {
    links: BTreeSet<(String, String)>,
    powered_off: BTreeSet<String>,
}

impl NetworkCuts {
    pub fn set_links(&self, links: BTreeSet<(String, String)>) {
        self.lost.lock().unwrap_or_else(PoisonError::into_inner).links = links;
    }

    pub fn links(&self) -> BTreeSet<(String, String)> {
        self.lost.lock().unwrap_or_else(PoisonError::into_inner).links.clone()
    }

    /// Cuts or restores a machine's power.
    pub fn set_powered_off(&self, host: &str, powered_off: bool) {
        let mut lost = self.lost.lock().unwrap_or_else(PoisonError::into_inner);
        if powered_off {
            lost.powered_off.insert(host.to_owned());
        } else {
            lost.powered_off.remove(host);
        }
    }

    fn answers(&self, from: &str, to: &str) -> bool {
        let lost = self.lost.lock().unwrap_or_else(PoisonError::into_inner);
        let way = |a: &str, b: &str| !lost.links.contains(&(a.to_owned(), b.to_owned()));
        way(from, to) && way(to, from) && !lost.powered_off.contains(to)
    }
}

#[derive(Clone, Debug)]
pub struct SimTransport {
    host: String,
    cuts: NetworkCuts,
}

impl SimTransport {
    pub fn of(host: &str, cuts: &NetworkCuts) -> Arc<dyn Transport> {
        Arc::new(Self { host: host.to_owned(), cuts: cuts.clone() })
    }
}

fn invalid(address: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, format!("{address:?} is not HOST:PORT"))
}

impl Transport for SimTransport {
    fn connect(&self, address: String) -> BoxFuture<'static, io::Result<Connection>> {
        let (from, cuts) = (self.host.clone(), self.cuts.clone());
        async move {
            let (to, _) = address.rsplit_once(':').ok_or_else(|| invalid(&address))?;
            let firewalls = cuts.firewalls.clone();
            std::future::poll_fn(|cx| firewalls.poll_pass(to, io::ErrorKind::ConnectionRefused, cx)).await?;
            match turmoil::net::TcpStream::connect(address.as_str()).await {
                Ok(stream) if cuts.answers(&from, to) => {
                    Ok(Connection::new(Filtered { stream, host: to.to_owned(), firewalls }, address))
                }
                Err(error) if cuts.answers(&from, to) => Err(error),
                // A real connection attempt would hang too.
                _ => std::future::pending().await,
            }
        }
        .boxed()
    }

    fn listen(&self, address: String) -> BoxFuture<'static, io::Result<(String, Incoming)>> {
        async move {
            let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
            let port = port.ok_or_else(|| invalid(&address))?;
            let listener = turmoil::net::TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await?;
            let accepted = futures_util::stream::unfold(listener, |listener| async move {
                let accepted = listener.accept().await;
                Some((accepted.map(|(stream, peer)| Connection::new(stream, peer.to_string())), listener))
            });
            Ok((address, Box::pin(accepted) as Incoming))
        }
        .boxed()
    }
}

/// A planted bug: the wall clock in place of a monotonic clock.
#[derive(Clone, Copy, Debug)]
pub struct JumpingClock;

impl Clock for JumpingClock {
    fn now_ms(&self) -> u64 {
        SimClock::default().now_ms().saturating_add_signed(libc_overrides::wall_ahead_ms())
    }

    fn sleep_until(&self, at_ms: u64) -> BoxFuture<'static, ()> {
        async move {
            // The clock may jump during the sleep.
            while JumpingClock.now_ms() < at_ms {
                tokio::time::sleep(JUMP_POLL_INTERVAL).await;
            }
        }
        .boxed()
    }
}

const JUMP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The monotonic clock of a simulated host, with that host's drift.
#[derive(Clone, Copy, Debug, Default)]
pub struct SimClock {
    /// How much faster than true time it runs, in parts per million.
    pub fast_ppm: i64,
}

const MILLION: i128 = 1_000_000;

impl Clock for SimClock {
    fn now_ms(&self) -> u64 {
        let shown_us =
            libc_overrides::since_start().as_micros().cast_signed() * (MILLION + i128::from(self.fast_ppm)) / MILLION;
        u64::try_from(shown_us / 1_000).unwrap_or(u64::MAX)
    }

    fn sleep_until(&self, at_ms: u64) -> BoxFuture<'static, ()> {
        let clock = *self;
        async move {
            // With drift, one sleep may not reach the deadline.
            while let Some(left) = at_ms.checked_sub(clock.now_ms()).filter(|left| *left > 0) {
                tokio::time::sleep(Duration::from_millis(left)).await;
            }
        }
        .boxed()
    }
}
