//! The member and the worker of one host: builds them from the configuration, and runs them in one process.

use crate::commands::coordinator;
use crate::commands::worker;
use clap::Parser;
use sdm_cli::cli::Cli;
use sdm_cli::commands::Command;
use sdm_cli::commands::server::ServerCommand;
use sdm_cli::commands::server::args::CoordinatorCommand;
use sdm_cli::commands::server::member_address;
use sdm_cli::commands::worker::WorkerCommand;
use sdm_cli::configuration::Configuration;
use sdm_cli::configuration::Section;
use sdm_cli::options::GlobalOptions;
use sdm_cli::output::Failure;
use sdm_cli::service_manager::ServiceManager;
use sdm_cli::shutdown::Shutdown;
use sdm_proto::net::Transport;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::tls::Role;
use sdm_proto::tls::Tls;
use sdm_proto::tls::date_text;
use std::net::SocketAddr;
use tokio_util::sync::CancellationToken;

const NO_MEMBER_HINT: &str = "check that the data directory is mounted. If its data is lost, run `sdm member remove NAME` \
    on another host, and set member.join to that host's member. Only for the first start of a new cluster, run `sdm \
    serve --bootstrap`";

pub struct Host {
    configuration: Configuration,
    member: Option<(CoordinatorCommand, GlobalOptions)>,
    worker: Option<(WorkerCommand, GlobalOptions)>,
    identities: Vec<Identity>,
}

/// The TLS identity of the member or the worker.
struct Identity {
    tls: Tls,
    /// The host's member, if there is one. It replaces an invalid certificate of the worker, which would stop both.
    signer: Tls,
    address: String,
}

impl Identity {
    fn check(
        transport: &dyn Transport,
        role: Role,
        name: &str,
        address: &str,
        member: Option<&Self>,
    ) -> Result<Option<Self>, Failure> {
        let Some(tls) = transport.tls() else { return Ok(None) };
        let signer = member.map_or(tls, |member| &member.tls);
        tls.inspect_server(role, name, signer)?;
        Ok(Some(Self { tls: tls.clone(), signer: signer.clone(), address: address.to_owned() }))
    }
}

/// Adds the defaults that depend on other keys.
pub fn add_defaults(configuration: &mut Configuration) {
    if configuration.has(Section::Worker)
        && let Some(address) = member_address(configuration)
    {
        configuration.set_default("worker.coordinators", address);
    }
}

impl Host {
    /// Validates the values of these sections, without changing a file, opening a port or locking a data directory.
    pub async fn check(mut configuration: Configuration, sections: &[Section]) -> Result<Self, Failure> {
        add_defaults(&mut configuration);
        let mut member = None;
        let mut worker = None;
        let mut identities = Vec::new();
        let mut addresses = Vec::new();
        for &section in sections {
            configuration.require_keys(section)?;
            let Cli { global, command } = Cli::try_parse_from(configuration.command_line(section))
                .map_err(|error| configuration.rejected(section, &error))?;
            let located = |failure| configuration.locate(section, failure);
            match command {
                Command::Server(ServerCommand::Coordinator(command)) => {
                    let config = coordinator::resolve(&command, &global).await.map_err(located)?;
                    coordinator::check_data_dir(&config).map_err(located)?;
                    let address = config.advertise.as_ref().unwrap_or(&config.listen);
                    let identity =
                        Identity::check(&*config.transport, Role::Member, config.name.as_str(), address, None);
                    identities.extend(identity.map_err(located)?);
                    check_http(&*config.transport, config.http_listen.as_deref()).map_err(located)?;
                    claim_addresses(&mut addresses, config.listen, config.http_listen).map_err(located)?;
                    member = Some((command, global));
                }
                Command::Worker(command) => {
                    let config = worker::resolve(&command, &global).await.map_err(located)?;
                    let address = config.advertise.as_ref().unwrap_or(&config.listen);
                    let identity =
                        Identity::check(&*config.transport, Role::Worker, &config.name, address, identities.first());
                    identities.extend(identity.map_err(located)?);
                    check_http(&*config.transport, config.http_listen.as_deref()).map_err(located)?;
                    claim_addresses(&mut addresses, config.listen, config.http_listen).map_err(located)?;
                    worker = Some((command, global));
                }
                _ => {}
            }
        }
        Ok(Self { configuration, member, worker, identities })
    }

    /// The certificates that the next start replaces, each with a hint.
    pub fn warnings(&self) -> Vec<(String, &'static str)> {
        let mut warnings = Vec::new();
        for Identity { tls, signer, address } in &self.identities {
            let certificate = tls.certificate();
            let dir = tls.dir().display();
            if tls.needs_signature_of(signer) {
                let [from, until] = [certificate.not_before, certificate.not_after].map(date_text);
                let hint = "check this host's clock; the next start replaces the certificate";
                warnings.push((format!("the certificate in {dir} is valid only from {from} to {until}"), hint));
            }
            if let Some(host) = certificate.missing_host(address) {
                let hint = "the cluster adds the host after the next start; with your own CA, get a new certificate";
                warnings.push((
                    format!("the certificate in {dir} does not name {host}, which clients other than sdm verify"),
                    hint,
                ));
            }
        }
        warnings
    }

    /// Runs until `shutdown` completes or either part fails. `ready` starts once both listen and the member belongs to
    /// its cluster, which does not need a quorum after the first start. `admitted` is cancelled when the worker has a session.
    ///
    /// The worker starts after the member and stops before it, so that it can close its session.
    pub async fn run(
        self,
        shutdown: Shutdown,
        admitted: CancellationToken,
        ready: impl Future<Output = ()>,
    ) -> Result<(), Failure> {
        let Self { configuration, member, worker, identities } = self;
        identities.iter().try_for_each(|identity| identity.tls.renew_if_invalid(&identity.signer))?;
        let mut manager = ServiceManager::default();
        let member = member.map(|part| (part, manager.heartbeat()));
        let worker = worker.map(|part| (part, manager.heartbeat()));
        let stop_member = CancellationToken::new();
        let stop_worker = CancellationToken::new();
        let member_ready = CancellationToken::new();
        let worker_ready = CancellationToken::new();
        let member = async {
            let Some(((command, global), heartbeat)) = member else {
                member_ready.cancel();
                return Ok(());
            };
            let _stops_worker = stop_worker.drop_guard_ref();
            let started = |core| {
                coordinator::watch_member(heartbeat, core);
                member_ready.cancel();
            };
            coordinator::serve(command, &global, stop_member.cancelled(), started).await.map_err(|failure| {
                let mut failure = configuration.locate(Section::Member, failure);
                if failure.refusal.reason == Reason::NoMemberHere {
                    failure.refusal.hint = NO_MEMBER_HINT.into();
                }
                failure
            })
        };
        let worker = async {
            let _stops_member = stop_member.drop_guard_ref();
            let may_start = stop_worker.run_until_cancelled(member_ready.cancelled()).await.is_some();
            let mut worker = worker;
            if !may_start {
                // This drops the heartbeat before the wait below.
                worker = None;
            }
            let Some(((command, global), heartbeat)) = worker else {
                worker_ready.cancel();
                stop_worker.cancelled().await;
                return Ok(());
            };
            let started = worker_ready.clone();
            let heartbeat = async move {
                started.cancel();
                heartbeat.beat().await
            };
            let ended =
                worker::serve_on_own_threads(command, global, stop_worker.clone(), Box::pin(heartbeat), admitted).await;
            ended.map_err(|failure| configuration.locate(Section::Worker, failure))
        };
        let control = async {
            let announce = async {
                worker_ready.cancelled().await;
                ready.await;
                std::future::pending().await
            };
            let sign = async {
                match identities.as_slice() {
                    [_, worker] => worker.tls.keep_signed_by(&worker.signer).await,
                    _ => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = stop_worker.cancelled() => {}
                () = stop_member.cancelled() => {}
                () = shutdown.clone().requested() => stop_worker.cancel(),
                () = announce => {}
                () = sign => {}
            }
        };
        let (member, worker, ()) =
            manager.supervise(shutdown.clone(), async { tokio::join!(member, worker, control) }).await;
        member.and(worker)
    }
}

/// Refuses an address that an earlier key listens on.
fn claim_addresses(taken: &mut Vec<String>, listen: String, http_listen: Option<String>) -> Result<(), Failure> {
    for (option, address) in [("--listen", Some(listen)), ("--http-listen", http_listen)] {
        let Some(address) = address.filter(|address| !address.ends_with(":0")) else { continue };
        if taken.contains(&address) {
            let message = format!("{option}: another key already listens on {address}");
            return Err(Refusal::new(Class::Invalid, Reason::BadAddress, message).hint("choose another port").into());
        }
        taken.push(address);
    }
    Ok(())
}

/// The listener itself checks this only when it starts, and then also for a host name.
fn check_http(transport: &dyn Transport, address: Option<&str>) -> Result<(), Failure> {
    match address.and_then(|address| address.parse::<SocketAddr>().ok()) {
        Some(address) if !address.ip().to_canonical().is_loopback() && transport.tls().is_none() => {
            let message = format!("--http-listen {address} is reachable from other hosts and requires TLS");
            let hint = "listen on 127.0.0.1, or move the cluster to TLS as docs/operate/security.md describes";
            Err(Refusal::new(Class::Invalid, Reason::HttpNeedsTls, message).hint(hint).into())
        }
        _ => Ok(()),
    }
}
