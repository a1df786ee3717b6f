//! Starts and kills the processes of a cluster, and restarts them on the same data directories.

use super::Sdm;
use super::Topology;
use super::command::launched;
use super::command::program;
use super::http::http_address;
use super::views::list;
use super::views::text_of;
use sdm_demo_support::Process;
use sdm_proto::tls::LIFETIME_DEFAULT;
use sdm_proto::tls::Role;
use sdm_test_processes::PORT;
use sdm_test_processes::Scratch;
use sdm_test_processes::free_network;
use sdm_test_processes::send;
use sdm_test_processes::start_process;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::Path;
use std::path::PathBuf;

/// What a worker of release 0.1 logs when it has connected to a member.
const RELEASED_WELCOME: &str = ": welcomed ";

/// Lines of each log that are shown when a test fails.
const LINES_SHOWN: usize = 60;

/// A running cluster. Dropping it kills its processes and removes its directory.
pub struct Cluster {
    // Declared before the directory, so that the processes exit before it is removed.
    nodes: BTreeMap<String, Node>,
    topology: Topology,
    network: [u8; 2],
    secret: Option<PathBuf>,
    new_secret: Option<PathBuf>,
    /// The binary for nodes that start from now on. Defaults to the binary under test.
    binary: Option<PathBuf>,
    scratch: Scratch,
}

struct Node {
    address: String,
    launcher: Vec<String>,
    arguments: Vec<String>,
    process: Option<Process>,
}

impl Cluster {
    /// Starts a cluster and waits until all members vote and all workers are live.
    pub fn start(topology: &Topology) -> Self {
        Self::start_with(topology, None)
    }

    /// Like `start`, with another binary.
    pub fn start_with(topology: &Topology, binary: Option<PathBuf>) -> Self {
        let mut cluster = Self::prepare(topology);
        cluster.binary = binary;
        for name in cluster.member_names() {
            cluster.start_node(&name);
        }
        cluster.await_members(topology.members);
        for host in &topology.hosts {
            cluster.start_node(host.name);
        }
        for host in &topology.hosts {
            cluster.await_worker(host.name);
        }
        cluster
    }

    /// Sets up a cluster without starting its processes.
    pub fn prepare(topology: &Topology) -> Self {
        let scratch = Scratch::new("cluster");
        for dir in ["logs", "share-1", "share-2"] {
            scratch.dir(dir);
        }
        let secret = topology.secret.then(|| {
            let path = scratch.join("secret");
            std::fs::write(&path, "a secret that is only for this test").expect("the secret is written");
            path
        });
        let mut cluster = Self {
            nodes: BTreeMap::new(),
            topology: topology.clone(),
            network: free_network(),
            secret,
            new_secret: None,
            binary: None,
            scratch,
        };
        for name in cluster.member_names() {
            let first = cluster.nodes.get("node-a").map(|node| node.address.clone());
            let mut arguments = cluster.arguments_of("coordinator", &name);
            match first {
                None => arguments.push("--bootstrap".to_owned()),
                Some(first) => arguments.extend(["--join".to_owned(), first]),
            }
            cluster.add(&name, arguments);
        }
        for host in &topology.hosts {
            cluster.add_worker(host.name, host.reach);
        }
        cluster
    }

    fn address(&self) -> String {
        let [a, b] = self.network;
        let number = u8::try_from(self.nodes.len() + 1).expect("few nodes");
        format!("{}:{PORT}", Ipv4Addr::new(127, a, b, number))
    }

    fn arguments_of(&self, role: &str, name: &str) -> Vec<String> {
        let dir = self.scratch.join(name);
        let fixed = [role, "--name", name, "--listen", &self.address(), "--data-dir", text(&dir)];
        let mut arguments: Vec<String> = fixed.map(str::to_owned).to_vec();
        arguments.push("--die-with-parent".to_owned());
        if self.topology.http {
            arguments.extend(["--http-listen".to_owned(), http_address(&self.address())]);
        }
        if self.topology.tls {
            let role = if role == "worker" { Role::Worker } else { Role::Member };
            let hosts = [self.address().replace(&format!(":{PORT}"), "")];
            let identity = self.identity_with(role, name, &hosts, LIFETIME_DEFAULT);
            arguments.extend(["--tls-dir".to_owned(), text(&identity).to_owned()]);
        }
        if let Some(secret) = self.new_secret.as_ref().or(self.secret.as_ref()) {
            arguments.extend(["--secret-file".to_owned(), text(secret).to_owned()]);
        }
        arguments
    }

    fn add(&mut self, name: &str, arguments: Vec<String>) {
        let node = Node { address: self.address(), launcher: Vec::new(), arguments, process: None };
        self.nodes.insert(name.to_owned(), node);
    }

    /// Adds a worker without starting it.
    pub fn add_worker(&mut self, name: &str, reach: &[&str]) {
        self.add_worker_named(name, name, reach);
    }

    /// Like `add_worker`, but the worker's name differs from its directory name.
    pub fn add_worker_named(&mut self, node: &str, name: &str, reach: &[&str]) {
        let mut arguments = self.arguments_of_worker(node, reach);
        if let Some(own) = arguments.iter_mut().find(|argument| *argument == node) {
            name.clone_into(own);
        }
        self.add(node, arguments);
    }

    fn arguments_of_worker(&self, name: &str, reach: &[&str]) -> Vec<String> {
        let mut arguments = self.arguments_of("worker", name);
        let members: Vec<_> = self.member_names().iter().map(|name| self.nodes[name].address.clone()).collect();
        arguments.extend(["--coordinators".to_owned(), members.join(",")]);
        if !reach.is_empty() {
            let prefixes: Vec<_> = reach.iter().map(|dir| text(&self.scratch.join(dir)).to_owned()).collect();
            arguments.extend(["--reach".to_owned(), prefixes.join(",")]);
        }
        arguments
    }

    /// Returns a function that starts an extra, unmanaged worker, one at a time, without borrowing the cluster.
    pub fn another_worker(&self) -> impl Fn(&str) -> Process + use<> {
        const ANY: &str = "{any}";
        let (arguments, logs) = (self.arguments_of_worker(ANY, &[]), self.scratch.join("logs"));
        move |name| {
            let mut command = program();
            command.args(arguments.iter().map(|argument| argument.replace(ANY, name)));
            start_process(command, &logs.join(format!("{name}.log")))
        }
    }

    /// Nodes that start from now on run this binary, or the binary under test if it is `None`.
    pub fn use_binary(&mut self, binary: Option<PathBuf>) {
        self.binary = binary;
    }

    /// Nodes that are added from now on have this secret.
    pub fn secret_for_new_nodes(&mut self, secret: &Path) {
        self.new_secret = Some(secret.to_owned());
    }

    /// The arguments of a node's next start.
    pub fn arguments_mut(&mut self, name: &str) -> &mut Vec<String> {
        &mut self.nodes.get_mut(name).unwrap_or_else(|| panic!("there is no {name}")).arguments
    }

    /// Starts a node through this command from now on. The command must replace itself with the binary.
    pub fn set_launcher(&mut self, name: &str, launcher: Vec<String>) {
        self.nodes.get_mut(name).unwrap_or_else(|| panic!("there is no {name}")).launcher = launcher;
    }

    /// Makes commands use TLS instead of the secret.
    pub fn switch_commands_to_tls(&mut self) {
        (self.topology.tls, self.secret) = (true, None);
    }

    /// Makes a node listen on all addresses and advertise its own.
    pub fn listen_everywhere(&mut self, name: &str) {
        let node = self.nodes.get_mut(name).unwrap_or_else(|| panic!("there is no {name}"));
        if let Some(listen) = node.arguments.iter_mut().find(|argument| **argument == node.address) {
            *listen = "0.0.0.0:0".to_owned();
        }
        node.arguments.extend(["--advertise".to_owned(), node.address.clone()]);
    }

    /// Adds a permanent learner without starting it.
    pub fn add_learner(&mut self, name: &str) {
        let mut arguments = self.arguments_of("coordinator", name);
        let first = self.nodes["node-a"].address.clone();
        arguments.extend(["--join".to_owned(), first, "--learner".to_owned()]);
        self.add(name, arguments);
    }

    /// Adds a member with an existing data directory, without starting it.
    pub fn add_member(&mut self, name: &str) {
        let arguments = self.arguments_of("coordinator", name);
        self.add(name, arguments);
    }

    /// Adds a member that joins through `via`, without starting it.
    pub fn add_joining(&mut self, name: &str, via: &str) {
        let mut arguments = self.arguments_of("coordinator", name);
        arguments.extend(["--join".to_owned(), self.nodes[via].address.clone()]);
        self.add(name, arguments);
    }

    /// Adds options to a node from its next start.
    pub fn add_options(&mut self, name: &str, options: &[&str]) {
        let node = self.nodes.get_mut(name).unwrap_or_else(|| panic!("there is no {name}"));
        node.arguments.extend(options.iter().map(|option| (*option).to_owned()));
    }

    /// Assigns a worker to another cluster from its next start.
    pub fn readmit(&mut self, worker: &str, member: &str, cluster_id: &str) {
        let address = self.nodes[member].address.clone();
        let node = self.nodes.get_mut(worker).unwrap_or_else(|| panic!("there is no {worker}"));
        let at = node.arguments.iter().position(|argument| argument == "--coordinators").expect("a worker");
        node.arguments[at + 1] = address;
        node.arguments.extend(["--readmit".to_owned(), cluster_id.to_owned()]);
    }

    /// node-a, node-b …
    pub fn member_names(&self) -> Vec<String> {
        ('a'..).take(self.topology.members).map(|letter| format!("node-{letter}")).collect()
    }

    /// Where a process listens.
    pub fn address_of(&self, name: &str) -> &str {
        &self.nodes[name].address
    }

    /// Starts or restarts a node with its original arguments. Panics if it is running.
    pub fn start_node(&mut self, name: &str) {
        let (log, sanlock) = (self.log_of(name), self.sanlock_dir(name));
        let node = self.nodes.get_mut(name).unwrap_or_else(|| panic!("there is no {name}"));
        assert!(node.process.is_none(), "{name} runs already");
        let mut command = launched(&node.launcher, self.binary.as_deref());
        command.args(&node.arguments).env("RUST_LOG", "info,openraft=warn").env("SANLOCK_RUN_DIR", sanlock);
        node.process = Some(start_process(command, &log));
    }

    /// Kills a node with SIGKILL. Panics if it is not running.
    pub fn kill(&mut self, name: &str) {
        let process = self.nodes.get_mut(name).and_then(|node| node.process.take());
        process.unwrap_or_else(|| panic!("{name} does not run")).kill();
    }

    /// Kills all members at once.
    pub fn kill_members(&mut self) {
        // Signal all members before waiting for any.
        for name in self.member_names() {
            send(self.pid(&name), rustix::process::Signal::KILL);
        }
        for name in self.member_names() {
            self.kill(&name);
        }
    }

    /// The process id of a running node.
    pub fn pid(&self, name: &str) -> u32 {
        let process = self.nodes.get(name).and_then(|node| node.process.as_ref());
        process.unwrap_or_else(|| panic!("{name} does not run")).pid()
    }

    /// The process of a node, if it runs.
    pub fn process(&mut self, name: &str) -> Option<&mut Process> {
        self.nodes.get_mut(name)?.process.as_mut()
    }

    /// A node's log output.
    pub fn read_log(&self, name: &str) -> String {
        std::fs::read_to_string(self.log_of(name)).unwrap_or_default()
    }

    fn log_of(&self, name: &str) -> PathBuf {
        self.scratch.join("logs").join(format!("{name}.log"))
    }

    /// Where a worker looks for its sanlock daemon.
    pub fn sanlock_dir(&self, name: &str) -> PathBuf {
        self.scratch.join(&format!("sl-{name}"))
    }

    /// The cluster's temporary directory.
    pub fn scratch(&self) -> &Scratch {
        &self.scratch
    }

    /// A path in the cluster's temporary directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.scratch.join(name)
    }

    /// A command runner that uses all members as endpoints.
    pub fn sdm(&self) -> Sdm {
        let names = self.member_names();
        self.sdm_at(&names.iter().map(String::as_str).collect::<Vec<_>>())
    }

    /// A command runner that uses these members as endpoints, in order.
    pub fn sdm_at(&self, members: &[&str]) -> Sdm {
        let endpoints = members.iter().map(|name| self.nodes[*name].address.clone()).collect();
        let tls = self.topology.tls.then(|| self.identity(Role::Admin, "root"));
        Sdm { endpoints, secret: self.secret.clone(), tls, launcher: Vec::new() }
    }

    /// The leader that a majority knows, other than the one given.
    #[track_caller]
    pub fn leader_other_than(&self, other: &str) -> String {
        until("a leader", || {
            let status = self.status()?;
            match status["leader"].as_str() {
                Some(leader) if status["has_quorum"] == true && leader != other => Ok(leader.to_owned()),
                leader => Err(format!("leader {leader:?}, has_quorum {}", status["has_quorum"])),
            }
        })
    }

    /// The leader that a majority knows.
    #[track_caller]
    pub fn leader(&self) -> String {
        self.leader_other_than("")
    }

    /// Runs `sdm status`, which may fail.
    pub fn status(&self) -> Result<Value, String> {
        let status = self.sdm().run(&["status"]);
        if status.code == 0 { Ok(status.result()) } else { Err(status.stderr) }
    }

    /// Waits until each member reports a leader and `count` reachable voters.
    #[track_caller]
    pub fn await_members(&self, count: usize) {
        let votes = |member: &&Value| {
            member["reachable"] == true && (member["role"] == "leader" || member["role"] == "follower")
        };
        for name in self.member_names() {
            until(&format!("{count} voters, as {name} sees it"), || {
                let status = self.sdm_at(&[&name]).run(&["status"]);
                let status = if status.code == 0 { status.result() } else { return Err(status.stderr) };
                let up = status["members"].as_array().into_iter().flatten().filter(votes).count();
                if up == count && status["has_quorum"] == true { Ok(()) } else { Err(status.to_string()) }
            });
        }
    }

    /// Waits until a worker is live, drained or not.
    #[track_caller]
    pub fn await_worker(&self, name: &str) {
        self.await_worker_state(name, "live");
    }

    /// Waits until a worker is live or lost.
    #[track_caller]
    pub fn await_worker_state(&self, name: &str, state: &str) {
        until(&format!("{name} is {state}"), || {
            let workers = list(&self.sdm(), "worker");
            let is = |worker: &Value| worker["state"] == state || (state == "live" && worker["state"] == "draining");
            let found = workers.iter().find(|worker| worker["name"] == name && is(worker));
            let of_now = |worker: &Value| state != "live" || self.is_session_of_now(name, worker);
            if found.is_some_and(of_now) { Ok(()) } else { Err(format!("{workers:?}")) }
        });
    }

    /// Whether the worker's session belongs to its current process. Right after a restart, the cluster still has the
    /// previous session and its reachability. Any session is accepted for a worker that this cluster does not run.
    fn is_session_of_now(&self, name: &str, worker: &Value) -> bool {
        let Some(process) = self.nodes.get(name).and_then(|node| node.process.as_ref()) else { return true };
        let output = process.output();
        let mut welcomes =
            output.lines().filter(|line| line.contains(": connected to a member ") || line.contains(RELEASED_WELCOME));
        let session = welcomes
            .next_back()
            .and_then(|line| line.split_once("session=\""))
            .and_then(|(_, rest)| rest.split_once('"'));
        session.is_some_and(|(session, _)| worker["session_id"] == session)
    }

    /// Creates a directory and a domain with this name. Returns the domain's directory.
    #[track_caller]
    pub fn make_domain(&self, name: &str) -> PathBuf {
        let path = self.scratch.dir(name);
        self.make_domain_at(name, &path)
    }

    /// Creates a domain in an existing directory.
    #[track_caller]
    pub fn make_domain_at(&self, name: &str, path: &Path) -> PathBuf {
        let made = self.sdm().done(&["domain", "create", name, "--path", text(path), "--local"]);
        path.join(text_of(&made["domain"], "id"))
    }

    /// Waits until these workers reach the domain.
    #[track_caller]
    pub fn await_reach(&self, domain: &str, workers: &[&str]) {
        until(&format!("{workers:?} reach {domain}"), || {
            // Read the sessions first, so that the reachability read next belongs to them or to later ones.
            let sessions = list(&self.sdm(), "worker");
            let shown = self.sdm().done(&["domain", "show", domain]);
            let reached = shown["workers"].as_array().cloned().unwrap_or_default();
            let of_now = |name: &str| {
                sessions.iter().any(|worker| worker["name"] == name && self.is_session_of_now(name, worker))
            };
            let reaches = |name: &str| reached.iter().any(|worker| worker == name) && of_now(name);
            if workers.iter().all(|name| reaches(name)) { Ok(()) } else { Err(format!("{shown} {sessions:?}")) }
        });
    }

    /// Asserts that no process or child process has panicked.
    pub fn assert_no_panics(&self) {
        for name in self.nodes.keys() {
            let log_text = self.read_log(name);
            if let Some(panicked) = log_text.lines().find(|line| line.contains("panicked at")) {
                self.print_logs();
                panic!("{name} panicked: {panicked}");
            }
        }
    }

    /// Checks that no process was ended by a signal that no test sent.
    pub fn assert_no_crashes(&mut self) {
        for (name, node) in &mut self.nodes {
            let ended = node.process.as_mut().and_then(Process::exit_status);
            assert!(ended.is_none_or(|status| status.code().is_some()), "{name} crashed: {ended:?}");
        }
    }

    /// Prints the end of every log to stderr.
    pub fn print_logs(&self) {
        for name in self.nodes.keys() {
            let log_text = self.read_log(name);
            let lines: Vec<&str> = log_text.lines().collect();
            let shown = lines.get(lines.len().saturating_sub(LINES_SHOWN)..).unwrap_or_default();
            eprintln!("---- {name}, the last {} lines of {}\n{}", shown.len(), lines.len(), shown.join("\n"));
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_logs();
        } else {
            self.assert_no_panics();
            self.assert_no_crashes();
        }
        for node in self.nodes.values_mut() {
            node.process = None;
        }
    }
}
