//! The lab's cluster: one member on this machine, a worker on each host, and `sdm` commands.

use super::Guest;
use super::Lab;
use super::Output;
use crate::harness::program::Program;
use crate::harness::program::SECRET_VARIABLE;
use anyhow::Context;
use anyhow::Result;
use anyhow::bail;
use anyhow::ensure;
use serde_json::Value;
use std::ffi::OsStr;
use std::process::Command;

const MEMBER: &str = "10.77.0.254:7400";

/// A user of the hosts.
#[derive(Clone, Copy, Debug)]
pub enum User {
    Root,
    /// 36:36, the owner of the exports. It is also in the group `sanlock`.
    Vdsm,
    /// 107:107, which runs oVirt's VMs. It reaches disks through the group 36.
    Qemu,
}

impl User {
    fn id(self) -> u32 {
        match self {
            User::Root => 0,
            User::Vdsm => 36,
            User::Qemu => 107,
        }
    }

    /// The command line that runs a program as this user.
    pub fn runs(self, program: &str) -> String {
        format!("setpriv --reuid {0} --regid {0} --init-groups {program}", self.id())
    }
}

/// The string at a JSON pointer such as `/transaction/id`.
pub fn text<'v>(value: &'v Value, pointer: &str) -> Result<&'v str> {
    value.pointer(pointer).and_then(Value::as_str).with_context(|| format!("no string at {pointer} in {value}"))
}

fn reports_late_probe(Output { code, text }: &Output) -> bool {
    *code != 0 && text.contains("DOMAIN_UNREACHABLE") && text.contains("a probe took more than")
}

impl Lab {
    pub(super) fn start_member(&mut self) -> Result<()> {
        let program = Program { sdm: Some(self.equipment.sdm.clone()), planted: None, host: None };
        let (data, log) = (self.dir.join("member"), self.share().join("member.log"));
        self.member = Some(program.start_member("m", MEMBER, &data, None, &log)?);
        self.wait_until("the member serves", || Ok(self.try_sdm("status --wait")?.code == 0))
    }

    /// Kills the member, and starts an empty cluster at its address.
    pub fn replace_cluster(&mut self) -> Result<()> {
        self.step("the cluster is lost, and a new one starts");
        self.member.take().context("no member runs")?.kill();
        std::fs::rename(self.dir.join("member"), self.dir.join("lost-member"))?;
        self.start_member()
    }

    /// Starts the worker of each host, and waits until both are live.
    pub fn start_workers(&self, user: User) -> Result<()> {
        Guest::HOSTS.into_iter().try_for_each(|host| self.launch_worker(host, user))?;
        Guest::HOSTS.into_iter().try_for_each(|host| self.wait_for_worker(host, "live"))
    }

    /// Starts a host's worker, and waits until it is live. Its log is `share/worker-HOST.log`.
    pub fn start_worker(&self, host: Guest, user: User) -> Result<()> {
        let session = || Ok::<_, anyhow::Error>(self.sdm(&format!("worker show {host}"))?["session_id"].clone());
        let old = session().ok();
        self.launch_worker(host, user)?;
        // The session of its predecessor may not have expired yet.
        self.wait_until("the worker has a new session", || Ok(session().ok() != old))?;
        self.wait_for_worker(host, "live")
    }

    fn launch_worker(&self, host: Guest, user: User) -> Result<()> {
        let (id, number) = (user.id(), host as u8);
        let vms = if self.libvirt_hosts.contains(&host) { "--vms" } else { "" };
        let worker = user.runs(&format!(
            "sdm worker --name {host} --listen 10.77.0.{number}:7500 --data-dir /data/sdm/worker \
             --coordinators {MEMBER} --secret-file /data/sdm/secret {vms}"
        ));
        let script = format!(
            "install -D -m 600 /share/secret /data/sdm/secret; chown -R {id}:{id} /data/sdm
             setsid {worker} >>/share/worker-{host}.log 2>&1 &
             echo $! >/run/worker.pid"
        );
        self.run(host, &script).map(drop)
    }

    /// Stops a host's worker with SIGTERM, and waits until it has ended.
    pub fn stop_worker(&self, host: Guest) -> Result<()> {
        self.run(host, "pid=$(</run/worker.pid); kill $pid; while [ -e /proc/$pid/exe ]; do sleep 0.2; done").map(drop)
    }

    /// Waits until a worker is `live` or `lost`.
    pub fn wait_for_worker(&self, host: Guest, state: &str) -> Result<()> {
        self.wait_until(&format!("worker {host} is {state}"), || {
            Ok(self.sdm(&format!("worker show {host}")).is_ok_and(|worker| worker["state"] == state))
        })
    }

    /// Creates a domain on the export of the same name, and waits until both workers reach it.
    pub fn create_domain(&self, name: &str, options: &str) -> Result<Value> {
        let created = self.sdm(&format!("domain create {name} --path /mnt/{name} {options}"))?;
        self.wait_for_domain(name)?;
        Ok(created)
    }

    pub fn wait_for_domain(&self, name: &str) -> Result<()> {
        self.wait_until(&format!("both workers reach {name}"), || {
            Ok(self.sdm(&format!("domain show {name}"))?["workers"].as_array().is_some_and(|all| all.len() == 2))
        })
    }

    /// Sends new work to this host by draining the other one. `None` lets both work.
    pub fn steer(&self, to: Option<Guest>) -> Result<()> {
        for host in Guest::HOSTS {
            let is_drained = !self.sdm(&format!("worker show {host}"))?["draining"].is_null();
            match (is_drained, to == Some(host.other())) {
                (true, false) => drop(self.sdm(&format!("worker undrain {host}"))?),
                (false, true) => drop(self.sdm(&format!("worker drain {host} --reason steering"))?),
                _ => {}
            }
        }
        Ok(())
    }

    pub(super) fn client(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        command.current_dir(self.share()).env(SECRET_VARIABLE, self.share().join("secret"));
        command.env("SDM_CONFIG", "none").env("SDM_ENDPOINTS", MEMBER).env_remove("SDM_TLS_DIR");
        command
    }

    /// Runs `sdm` in the shared directory. The arguments are separated by spaces.
    pub fn try_sdm(&self, arguments: &str) -> Result<Output> {
        self.execute(self.client(&self.equipment.sdm).args(arguments.split_whitespace()))
    }

    /// Runs `sdm` on a host, as root.
    pub fn try_sdm_on(&self, host: Guest, arguments: &str) -> Result<Output> {
        self.try_run(host, &format!("sdm --endpoints {MEMBER} --secret-file /data/sdm/secret {arguments}"))
    }

    /// Runs a command that must succeed, and returns its JSON output.
    pub fn sdm(&self, arguments: &str) -> Result<Value> {
        let output = self.run_past_late_probe(&format!("-o json {arguments}"))?.success(&format!("sdm {arguments}"))?;
        serde_json::from_str(&output).with_context(|| format!("parsing the output of `sdm {arguments}`: {output}"))
    }

    /// On a busy machine, an emulated host can miss the deadline of a probe. The cluster then refuses commands for that
    /// domain until the next good probe, so this repeats the command, as the refusal's hint says.
    fn run_past_late_probe(&self, arguments: &str) -> Result<Output> {
        let first = self.try_sdm(arguments)?;
        if !reports_late_probe(&first) {
            return Ok(first);
        }
        self.step(&format!("a probe was late, so `sdm {arguments}` is repeated"));
        self.wait_for(&format!("a good probe ends this refusal: {}", first.text), || {
            let output = self.try_sdm(arguments)?;
            Ok((!reports_late_probe(&output)).then_some(output))
        })
    }

    /// Runs a command that must fail with this reason code, and returns the JSON error.
    pub fn sdm_refused(&self, arguments: &str, reason: &str) -> Result<Value> {
        let Output { code, text } = self.try_sdm(&format!("-o json {arguments}"))?;
        // Progress lines may precede the error.
        let json = text.find('{').and_then(|start| serde_json::from_str::<Value>(&text[start..]).ok());
        let error = json.map(|json| json["error"].clone()).unwrap_or_default();
        ensure!(code != 0 && error["reason"] == reason, "`sdm {arguments}` did not fail with {reason}: {text}");
        Ok(error)
    }

    /// Waits until `holds` accepts the output of `sdm txn show`, and returns it. The transaction must not end before.
    pub fn wait_for_txn(&self, id: &str, what: &str, holds: impl Fn(&Value) -> bool) -> Result<Value> {
        self.wait_for(&format!("transaction {id} {what}"), || {
            let txn = self.sdm(&format!("txn show {id}"))?;
            match text(&txn, "/phase")? {
                _ if holds(&txn) => Ok(Some(txn)),
                "committed" | "aborted" => bail!("it has ended: {txn}"),
                _ => Ok(None),
            }
        })
    }

    pub fn wait_for_commit(&self, id: &str) -> Result<Value> {
        self.wait_for_txn(id, "commits", |txn| txn["phase"] == "committed")
    }
}
