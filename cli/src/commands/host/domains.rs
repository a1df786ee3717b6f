//! `--local-domain`: a directory that the worker can write, and a domain in it.

use super::selinux;
use super::steps::State;
use super::steps::Steps;
use super::system::Service;
use crate::commands::domain::all_domains;
use crate::commands::worker::all_workers;
use crate::options::GlobalOptions;
use crate::output::Failure;
use crate::shutdown::Shutdown;
use crate::values::parse_name;
use sdm_client::services;
use sdm_host_io::driver::group_id;
use sdm_host_io::driver::user_id;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::path::PathBuf;
use std::time::Duration;

/// A worker that has just started normally registers within seconds.
const CREATE_TIMEOUT: Duration = Duration::from_secs(120);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub struct LocalDomain {
    name: String,
    path: String,
}

impl LocalDomain {
    pub fn at(path: &Path) -> Result<Self, Failure> {
        let absolute = std::path::absolute(path).unwrap_or_default().components().collect::<PathBuf>();
        let Some((name, path)) = absolute.file_name().and_then(|name| name.to_str()).zip(absolute.to_str()) else {
            let message = format!("--local-domain: {path:?} does not end with a domain's name, or is not UTF-8");
            return Err(Refusal::new(Class::Invalid, Reason::Usage, message).hint("give a path like /srv/fast").into());
        };
        Ok(Self { name: parse_name("--local-domain", name)?.to_string(), path: path.to_owned() })
    }

    pub async fn create(&self, global: &GlobalOptions, worker: &Service) -> Result<State, Failure> {
        let timeout = global.timeout()?.unwrap_or(CREATE_TIMEOUT);
        // Its label can take longer than the requests' time limit.
        create_directory(self.path.as_ref(), worker).map_err(|error| {
            Failure::new(Class::Precondition, Reason::NotWritable, format!("cannot create {}: {error}", self.path))
        })?;
        tokio::time::timeout(timeout, self.create_once_live(global)).await.map_err(|_| {
            let message = "this host's worker did not register and create the domain in time";
            Refusal::new(Class::Timeout, Reason::TimedOut, message).hint("sdm status")
        })?
    }

    async fn create_once_live(&self, global: &GlobalOptions) -> Result<State, Failure> {
        let context = &global.context(Shutdown::never())?;
        let cluster = &context.cluster;
        let own_name = global.configuration.get("worker.name").map(|value| value.text()).unwrap_or_default();
        loop {
            match all_workers(context).await {
                Ok(workers) if workers.items.iter().any(|one| one.name == own_name && one.state == "live") => break,
                // The member may still be starting.
                Err(error) if error.refusal.class != Class::Unavailable => return Err(error),
                Ok(_) | Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
        // Another host may have a local domain with the same name and path.
        let is_here = |one: &v1::Domain| one.path == self.path && Path::new(&one.path).join(&one.id).is_dir();
        if all_domains(context).await?.items.iter().any(|one| one.name == self.name && is_here(one)) {
            return Ok(State::Ok);
        }
        let header = Some(cluster.new_header());
        let name = self.name.clone();
        let path = self.path.clone();
        let request = v1::CreateDomainRequest { header, name, path, local: true, ..Default::default() };
        let create = async |link| services::domains(link).create_domain(request.clone()).await;
        let txn = sdm_client::transaction_in(cluster.call(create).await?)?;
        sdm_client::wait_for_outcome(cluster, txn, |_| ()).await?;
        Ok(State::Changed)
    }

    pub fn report(&self, steps: &mut Steps, created: Result<State, Failure>) {
        let hint = |Failure { refusal, .. }| match refusal.hint.as_str() {
            "" => refusal.message.to_string(),
            hint => format!("{}; {hint}", refusal.message),
        };
        steps.record("domain", &format!("the domain {} is in {}", self.name, self.path), created.map_err(hint));
    }
}

/// An existing directory keeps its owner, its mode and its label.
fn create_directory(path: &Path, worker: &Service) -> io::Result<()> {
    let missing: Vec<_> = path.ancestors().take_while(|above| !above.exists()).collect();
    fs::create_dir_all(path)?;
    for made in &missing {
        fs::set_permissions(made, fs::Permissions::from_mode(0o755))?;
    }
    if missing.is_empty() {
        return Ok(());
    }
    std::os::unix::fs::chown(path, user_id(worker.user()), group_id(worker.group()))?;
    // The next attempt would take the directory for an existing one.
    selinux::label_images(path).inspect_err(|_| _ = fs::remove_dir(path))
}
