//! Interrupts each kind of copy after a checkpoint, and tests that it continues in the same file or extents.

use crate::images::noise;
use crate::luns;
use crate::luns::Extent;
use crate::luns::FoundDomain;
use crate::luns::Kind;
use rustix::process::Signal;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Started;
use sdm_test_cluster::Topology;
use sdm_test_cluster::dot_names;
use sdm_test_cluster::nothing_is_open;
use sdm_test_cluster::ovirt;
use sdm_test_cluster::request_id;
use sdm_test_cluster::split_arguments;
use sdm_test_cluster::text_of;
use sdm_test_cluster::txn_history;
use sdm_test_cluster::writes_to;
use sdm_test_processes::Need;
use sdm_test_processes::children_of;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::send;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::path::PathBuf;

/// A raw image with 2 MiB of data in each of 32 L2 tables.
fn image(cluster: &Cluster) -> PathBuf {
    let (path, mut data) = (cluster.path("image"), vec![0; 2 << 20]);
    let file = File::create(&path).expect("an image");
    for table in 0..32_u64 {
        blake3::Hasher::new().update(&table.to_le_bytes()).finalize_xof().fill(&mut data);
        file.write_all_at(&data, table << 29).expect("written");
    }
    path
}

/// A command whose job has a checkpoint, and is slow enough not to finish.
struct SlowJob {
    command: Started,
    line: Vec<String>,
    id: String,
    target: Target,
}

/// The volume that a job writes.
enum Target {
    /// The file is open, so its inode is not reused.
    File {
        temporary_name: String,
        file: File,
    },
    Block {
        first: Extent,
    },
}

impl Target {
    /// Finds the unpublished volume in a domain's directory or on its LUN.
    fn find(domain: &Path) -> Self {
        if domain.is_file() {
            let found = FoundDomain::read(domain);
            let is_published = |slot| found.placements.values().any(|placement| placement.slots.contains(slot));
            let (_, volume) = found.volumes.iter().find(|(slot, _)| !is_published(slot)).expect("a new volume");
            return Self::Block { first: volume.extents[&0].clone() };
        }
        let temporary_name = dot_names(domain).pop_last().expect("the attempt's directory");
        let volume = std::fs::read_dir(domain.join("images").join(&temporary_name)).expect("listed").flatten().next();
        Self::File { temporary_name, file: File::open(volume.expect("a volume").path()).expect("opened") }
    }

    /// Asserts that the disk's volume is this one. Returns the disk, with the path of a file that holds the volume.
    #[track_caller]
    fn require_same(&self, disk: Value, history: &[String]) -> Value {
        match self {
            Self::File { file, .. } => {
                let named = std::fs::metadata(text_of(&disk["volumes"][0], "path"));
                let inodes = [named, file.metadata()].map(|found| found.expect("a file").ino());
                assert_eq!(inodes[0], inodes[1], "the copy started over: {history:#?}");
                disk
            }
            Self::Block { first } => {
                let found = FoundDomain::read(&first.data.lun);
                let volume = found.chain(text_of(&disk, "placement_id"))[0];
                assert_eq!(volume.extents[&0], *first, "the copy started over: {history:#?}");
                luns::extract_disk(&found, &disk, first.data.lun.parent().expect("a directory"))
            }
        }
    }
}

impl SlowJob {
    #[track_caller]
    fn start(sdm: &Sdm, line: &str, target: &Path) -> Self {
        sdm.done(&["gc", "run"]);
        let id = request_id(sdm);
        let line: Vec<String> = line.split(' ').chain(["--limit", "2M", "--request-id", &id]).map(Into::into).collect();
        let command = sdm.start(&line.iter().map(String::as_str).collect::<Vec<_>>());
        until("the job has a checkpoint", || match sdm.run(&["job", "show", &id]) {
            shown if shown.code != 0 => Err(format!("{shown:?}")),
            shown => Some(shown.result()).filter(|job| job["checkpoint_bytes"].as_u64() > Some(0)).ok_or("none".into()),
        });
        Self { command, line, id, target: Target::find(target) }
    }

    fn kill_io_process(self, cluster: &Cluster, worker: &str) -> Self {
        let name = match &self.target {
            Target::File { temporary_name, .. } => temporary_name,
            Target::Block { .. } => luns::FILE_NAME,
        };
        let writers: Vec<_> =
            children_of(cluster.pid(worker)).into_iter().filter(|pid| writes_to(*pid, name)).collect();
        assert!(!writers.is_empty(), "no process writes the copy");
        for writer in writers {
            send(writer, Signal::KILL);
        }
        self
    }

    fn restart_worker(self, cluster: &mut Cluster, worker: &str) -> Self {
        cluster.kill(worker);
        cluster.start_node(worker);
        self
    }

    fn restart_command(self, sdm: &Sdm) -> Self {
        self.command.kill();
        Self { command: sdm.start(&self.line.iter().map(String::as_str).collect::<Vec<_>>()), ..self }
    }

    /// Lets the job finish, and verifies that `disk` is the interrupted volume and holds `image`.
    #[track_caller]
    fn finish(self, sdm: &Sdm, disk: &str, image: &Path) {
        sdm.done(&["job", "limit", &self.id, "none"]);
        self.command.finish().result();
        let (_, history) = txn_history(sdm, &self.id);
        assert!(history.iter().any(|line| line.contains("with the checkpoint of attempt")), "{history:#?}");
        let volume = self.target.require_same(sdm.done(&["disk", "show", disk]), &history)["volumes"][0].clone();
        let (path, format) = (text_of(&volume, "path"), text_of(&volume, "format"));
        run("qemu-img", &["compare", "-f", "raw", "-F", format, text(image), path]);
        if format == "qcow2" {
            run("qemu-img", &["check", "-f", "qcow2", path]);
        }
        // The recorded digest combines the hashes of two processes.
        sdm.done(&["disk", "verify", disk]);
    }
}

fn import_line(image: &Path, disk: &str) -> String {
    format!("disk import {} --name {disk} --domain share-1 --format raw --no-blake3", text(image))
}

#[test]
fn imports_moves_and_conversions_resume() {
    if !ready("imports_moves_and_conversions_resume", &[Need::Tool("qemu-img")]) {
        return;
    }
    let mut cluster = Cluster::start(&Topology::standard());
    let (first, second) = (cluster.make_domain("share-1"), cluster.make_domain("share-2"));
    let (sdm, image) = (cluster.sdm(), image(&cluster));
    let job = SlowJob::start(&sdm, &import_line(&image, "a"), &first);
    job.restart_worker(&mut cluster, "host-1").finish(&sdm, "a", &image);
    let job = SlowJob::start(&sdm, &import_line(&image, "b"), &first);
    job.restart_command(&sdm).finish(&sdm, "b", &image);
    let job = SlowJob::start(&sdm, "disk move a --to share-2", &second);
    job.kill_io_process(&cluster, "host-1").finish(&sdm, "a", &image);
    let job = SlowJob::start(&sdm, "disk copy a c --format qcow2", &second);
    job.restart_worker(&mut cluster, "host-1").finish(&sdm, "c", &image);
    let job = SlowJob::start(&sdm, "disk convert c --format raw", &second);
    job.kill_io_process(&cluster, "host-1").finish(&sdm, "c", &image);
    sdm.done(&["gc", "run"]);
    ovirt::nothing_is_left_over(&first);
    ovirt::nothing_is_left_over(&second);
    nothing_is_open(&sdm);
}

#[test]
fn copies_into_a_block_domain_resume() {
    if !ready("copies_into_a_block_domain_resume", &[Need::Tool("qemu-img")]) {
        return;
    }
    let mut cluster = Cluster::start(&Topology::standard());
    let lun = Kind::Block.make_domain(&cluster, "share-1", 128);
    cluster.make_domain("share-2");
    let (sdm, sparse, dense) = (cluster.sdm(), image(&cluster), noise(cluster.scratch().path(), "dense", 40));
    let job = SlowJob::start(&sdm, &import_line(&dense, "a"), &lun);
    job.restart_worker(&mut cluster, "host-1").finish(&sdm, "a", &dense);
    sdm.done(&split_arguments(&import_line(&sparse, "b").replace("--domain share-1", "--domain share-2")));
    let job = SlowJob::start(&sdm, "disk copy b c --to share-1 --format qcow2", &lun);
    job.kill_io_process(&cluster, "host-1").finish(&sdm, "c", &sparse);
    luns::collect_and_check(&sdm, "share-1", &lun);
    nothing_is_open(&sdm);
}

/// What the first attempt wrote past its checkpoint must not show through the holes of other content.
#[test]
fn import_of_a_changed_file_starts_over() {
    if !ready("import_of_a_changed_file_starts_over", &[Need::Tool("qemu-img")]) {
        return;
    }
    let cluster = Cluster::start(&Topology::standard());
    let (domain, sdm, image) = (cluster.make_domain("share-1"), cluster.sdm(), image(&cluster));
    let SlowJob { command, line, id, .. } = SlowJob::start(&sdm, &import_line(&image, "a"), &domain);
    command.kill();
    let file = File::options().write(true).open(&image).expect("the image");
    for table in 0..32 {
        file.write_all_at(&vec![0; 2 << 20], table << 29).expect("zeroed");
    }
    sdm.done(&["job", "limit", &id, "none"]);
    let imported = sdm.done(&line.iter().map(String::as_str).collect::<Vec<_>>());
    run(
        "qemu-img",
        &["compare", "-f", "raw", "-F", "raw", text(&image), text_of(&imported["disk"]["volumes"][0], "path")],
    );
}

#[test]
fn pull_resumes_after_either_worker_restarts() {
    if !ready("pull_resumes_after_either_worker_restarts", &[Need::Tool("qemu-img")]) {
        return;
    }
    let mut cluster = Cluster::start(&Topology::two_hosts());
    let (first, second) = (cluster.make_domain("share-1"), cluster.make_domain("share-2"));
    let (sdm, image) = (cluster.sdm(), image(&cluster));
    sdm.done(&import_line(&image, "a").split(' ').collect::<Vec<_>>());
    let job = SlowJob::start(&sdm, "disk move a --to share-2", &second);
    job.restart_worker(&mut cluster, "host-1").finish(&sdm, "a", &image);
    let job = SlowJob::start(&sdm, "disk move a --to share-1", &first);
    job.restart_worker(&mut cluster, "host-1").finish(&sdm, "a", &image);
    nothing_is_open(&sdm);
}
