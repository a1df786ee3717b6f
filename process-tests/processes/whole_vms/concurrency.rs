//! Commands that wait for each other, or run beside each other, on one VM.

use super::Fixture;
use sdm_test_cluster::list;
use sdm_test_cluster::text_of;
use sdm_test_cluster::txn_history;
use sdm_test_processes::until;
use serde_json::Value;
use std::fs::File;
use std::os::unix::fs::FileExt;

const SLOW: &str = "--limit 1KiB/s";

impl Fixture {
    /// Starts a command in the background, and returns its transaction.
    fn queue(&self, line: &str) -> String {
        let id = text_of(&self.done("request-id"), "request_id").to_owned();
        self.done(&format!("{line} --no-wait --request-id {id}"));
        id
    }

    fn finish(&self, job: &str) {
        self.done(&format!("job limit {job} none"));
        self.done(&format!("txn watch {job}"));
    }

    #[track_caller]
    fn assert_outdated(&self, txn: &str) {
        assert_eq!(self.run(&format!("txn watch {txn}")).refusal().reason(), "CHANGED_WHILE_WAITING");
    }

    /// Waits for a running job whose summary has this text.
    fn await_job(&self, text: &str) -> String {
        until("the job runs", || {
            let open = list(&self.cluster.sdm(), "txn");
            let is_wanted = |txn: &&Value| txn["phase"] == "running" && text_of(txn, "summary").contains(text);
            open.iter().find(is_wanted).map(|txn| text_of(txn, "id").to_owned()).ok_or(format!("{open:?}"))
        })
    }

    /// Adds the VM `plain`, which has two disks of 1 MiB. Their copies take minutes at the lowest rate.
    fn with_plain_vm(self) -> Self {
        let mut drives = String::new();
        for (disk, device) in [("one", "vda"), ("two", "vdb")] {
            self.write("image", disk.repeat(1 << 19).split_at(1 << 20).0);
            self.done(&format!("disk import image --name {disk} --domain fast --format raw"));
            drives += &format!("<disk><source sdm='{disk}'/><target dev='{device}'/></disk>");
        }
        let head = "<domain type='kvm'><name>plain</name><memory unit='MiB'>32</memory><os><type>hvm</type></os>";
        self.define(&format!("{head}<devices>{drives}</devices></domain>")).result();
        self
    }
}

#[test]
fn nothing_that_waits_for_a_replacement_acts_on_the_old_disks() {
    let fixture = Fixture::start().with_plain_vm();
    fixture.done("replica create r --vm plain --to slow");
    fixture.done("replica sync r");
    let restore = fixture.queue(&format!("replica restore r --replace --yes {SLOW}"));
    let waiting =
        ["vm define vm.xml", "snapshot create one late", "vm move plain --to slow"].map(|line| fixture.queue(line));
    fixture.done("replica sync r --no-wait");
    fixture.finish(&restore);
    for txn in &waiting {
        fixture.assert_outdated(txn);
    }
    let replica = until("the sync has failed", || match fixture.done("replica show r") {
        shown if shown["state"] == "failed" => Ok(shown),
        shown => Err(shown.to_string()),
    });
    assert_eq!(replica["points"].as_array().unwrap().len(), 1);
    assert!(!fixture.xml("plain").contains("replaced"));
    fixture.done("replica sync r");
    fixture.done("replica restore r --to fast");
}

#[test]
fn a_waiting_move_of_a_vm_does_not_leave_out_a_new_disk() {
    let fixture = Fixture::start().with_plain_vm();
    let clone = fixture.queue(&format!("vm clone plain copy {SLOW}"));
    fixture.queue("vm attach plain extra --persistent");
    let moving = fixture.queue("vm move plain --to slow");
    fixture.finish(&clone);
    fixture.assert_outdated(&moving);
}

#[test]
fn an_export_fails_if_a_disk_is_attached_while_another_one_is_read() {
    let fixture = Fixture::start().with_plain_vm();
    std::thread::scope(|scope| {
        let export = scope.spawn(|| fixture.run(&format!("vm export plain plain.ova --format qcow2 {SLOW}")));
        let first = fixture.await_job("export disk one");
        fixture.done("disk attach two --host host-1");
        fixture.done("disk detach two");
        fixture.finish(&first);
        fixture.finish(&fixture.await_job("export disk two"));
        export.join().unwrap().refusal().says(8, "EXPORT_FAILED", &["attached"]);
    });
}

#[test]
fn a_repeated_import_refuses_another_archive_of_the_same_vm() {
    let fixture = Fixture::start().with_plain_vm();
    fixture.done("vm export plain plain.ova --format qcow2");
    let id = text_of(&fixture.done("request-id"), "request_id").to_owned();
    let import = format!("vm import plain.ova --name copy --new-identity --domain slow --request-id {id}");
    fixture.done(&import);
    fixture.done(&import);
    let attached = fixture.done("disk attach two --host host-1");
    let file = File::options().write(true).open(text_of(&attached["attachment"], "path")).unwrap();
    file.write_all_at(b"newer", 0).unwrap();
    fixture.done("disk detach two");
    fixture.done("vm export plain plain.ova --format qcow2 --overwrite");
    assert_eq!(fixture.run(&import).refusal().reason(), "REQUEST_ID_REUSED");
}

#[test]
fn a_move_keeps_its_source_if_somebody_removes_the_new_file() {
    let fixture = Fixture::start().with_plain_vm();
    let domain = text_of(&fixture.done("domain show slow"), "path").to_owned();
    let moving = fixture.queue(&format!("disk move one --to slow {SLOW}"));
    until("the new file is removed", || {
        let arguments = [&domain, "-type", "f", "-path", "*/images/.sdm-*/*-*", "-print", "-delete"];
        if sdm_test_processes::run("find", &arguments).trim().is_empty() { Err(String::new()) } else { Ok(()) }
    });
    fixture.done(&format!("job limit {moving} none"));
    assert_eq!(fixture.run(&format!("txn watch {moving}")).refusal().reason(), "PLACEMENT_MISSING");
    assert_eq!(fixture.done("disk show one")["domain"], "fast");
    fixture.done("disk verify one");
}

#[test]
fn a_move_starts_again_if_somebody_overwrites_the_new_file() {
    let fixture = Fixture::start();
    fixture.write("image", "data".repeat(8 << 20));
    fixture.done("disk import image --name one --domain fast --format raw");
    let domain = text_of(&fixture.done("domain show slow"), "path").to_owned();
    let moving = fixture.queue("disk move one --to slow --limit 2MiB/s");
    until("copied data is overwritten", || {
        let found = sdm_test_processes::run("find", &[&domain, "-type", "f", "-path", "*/images/.sdm-*/*-*"]);
        let file = File::options().read(true).write(true).open(found.trim()).map_err(|error| error.to_string())?;
        let mut bytes = [0; 4];
        if file.read_exact_at(&mut bytes, 0).is_err() || &bytes != b"data" {
            return Err(String::new());
        }
        file.write_all_at(b"junk", 0).and_then(|()| file.sync_all()).map_err(|error| error.to_string())
    });
    fixture.finish(&moving);
    assert_eq!(fixture.done("disk show one")["domain"], "slow");
    fixture.done("disk verify one");
    assert!(txn_history(&fixture.cluster.sdm(), &moving).1.concat().contains("differs from what was written"));
}

#[test]
fn a_move_fails_if_a_copy_takes_the_place_of_its_target() {
    let fixture = Fixture::start().with_plain_vm();
    let domain = text_of(&fixture.done("domain show slow"), "path").to_owned();
    let moving = fixture.queue(&format!("disk move one --to slow {SLOW}"));
    until("the new file exists", || {
        let found = sdm_test_processes::run("find", &[&domain, "-type", "f", "-path", "*/images/.sdm-*/*-*"]);
        if found.trim().is_empty() { Err(String::new()) } else { Ok(()) }
    });
    // The job keeps the old directory open, as after a lazy unmount.
    let copy = format!("{domain}.copy");
    sdm_test_processes::run("cp", &["-a", &domain, &copy]);
    std::fs::rename(&domain, format!("{domain}.detached")).unwrap();
    std::fs::rename(&copy, &domain).unwrap();
    fixture.done(&format!("job limit {moving} none"));
    assert_eq!(fixture.run(&format!("txn watch {moving}")).refusal().reason(), "PLACEMENT_MISSING");
    assert_eq!(fixture.done("disk show one")["domain"], "fast");
}
