//! The simulated side of transport and clock: turmoil's links between hosts by name, and the time of the simulated host.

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

/// Which links lose everything, by direction, and which machines are without power. turmoil loses what is sent there; it
/// also answers a connection attempt that it lost as if nobody listened, and that must not be believed: only a machine
/// that lives can refuse.
#[derive(Clone, Debug, Default)]
pub struct Cuts(Arc<Mutex<Lost>>);

#[derive(Debug, Default)]
struct Lost {
    links: BTreeSet<(String, String)>,
    dark: BTreeSet<String>,
}

impl Cuts {
    /// The links that lose everything from now on.
    pub fn set_links(&self, links: BTreeSet<(String, String)>) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).links = links;
    }

    /// The links that lose everything.
    pub fn links(&self) -> BTreeSet<(String, String)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).links.clone()
    }

    /// A machine loses its power, or has it again.
    pub fn set_dark(&self, host: &str, dark: bool) {
        let mut lost = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if dark {
            lost.dark.insert(host.to_owned());
        } else {
            lost.dark.remove(host);
        }
    }

    fn answers(&self, from: &str, to: &str) -> bool {
        let lost = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let way = |a: &str, b: &str| !lost.links.contains(&(a.to_owned(), b.to_owned()));
        way(from, to) && way(to, from) && !lost.dark.contains(to)
    }
}

/// A simulated host's way into the network.
#[derive(Clone, Debug)]
pub struct SimTransport {
    host: String,
    cuts: Cuts,
}

impl SimTransport {
    /// The way of this host.
    pub fn of(host: &str, cuts: &Cuts) -> Arc<dyn Transport> {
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
            match turmoil::net::TcpStream::connect(address.as_str()).await {
                Ok(stream) if cuts.answers(&from, to) => Ok(Connection::new(stream, address)),
                Err(error) if cuts.answers(&from, to) => Err(error),
                // Nobody answers, and nobody says so.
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

/// A planted defect: the wall clock, where one that only runs is meant.
#[derive(Clone, Copy, Debug)]
pub struct JumpingClock;

impl Clock for JumpingClock {
    fn now_ms(&self) -> u64 {
        SimClock::default().now_ms().saturating_add_signed(libc_overrides::wall_ahead_ms())
    }

    fn sleep_until(&self, at_ms: u64) -> BoxFuture<'static, ()> {
        async move {
            // It may jump meanwhile.
            while JumpingClock.now_ms() < at_ms {
                tokio::time::sleep(JUMP_LOOK).await;
            }
        }
        .boxed()
    }
}

/// How often the planted clock is looked at.
const JUMP_LOOK: Duration = Duration::from_millis(50);

/// The clock of the simulated host that runs, as fast as that host's is.
#[derive(Clone, Copy, Debug, Default)]
pub struct SimClock {
    /// How much faster than true time it runs, in millionths.
    pub fast_ppm: i64,
}

/// A millionth is one of so many.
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
            // What a fast clock shows is true a little later, and what a slow one shows earlier: asked again at the end.
            while let Some(left) = at_ms.checked_sub(clock.now_ms()).filter(|left| *left > 0) {
                tokio::time::sleep(Duration::from_millis(left)).await;
            }
        }
        .boxed()
    }
}
