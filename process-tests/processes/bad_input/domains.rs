//! Tests invalid domain paths and unexpected entries in domains. The refusal names the cause, changes nothing and does
//! not block other operations.

use sdm_test_cluster::Cluster;
use sdm_test_cluster::Refused;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Shared;
use sdm_test_cluster::Topology;
use sdm_test_cluster::dot_names;
use sdm_test_cluster::list;
use sdm_test_cluster::names;
use sdm_test_cluster::text_of;
use sdm_test_processes::Mount;
use sdm_test_processes::Need;
use sdm_test_processes::Scratch;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::fs::symlink;
use std::path::Path;

fn create(sdm: &Sdm, name: &str, path: &Path, local: &[&str]) -> Refused {
    sdm.refused(&[&["domain", "create", name, "--path", text(path)], local].concat())
}

/// Checks that the refused domain left nothing in the catalog or at the path.
#[track_caller]
fn nothing_came_of(sdm: &Sdm, name: &str, path: &Path, entries: usize) {
    assert!(!names(&list(sdm, "domain")).contains(&name.to_owned()));
    let there = std::fs::read_dir(path).map(Iterator::count).unwrap_or(0);
    assert_eq!(there, entries, "entries of {}", path.display());
}

#[test]
fn path_must_be_an_existing_directory() {
    let cluster = Shared::cluster();
    let sdm = cluster.sdm();
    let missing = cluster.path("no-such-directory");
    create(&sdm, "nowhere", &missing, &["--local"]).says(3, "PATH_MISSING", &[text(&missing)]);
    assert!(!missing.exists(), "a refused domain made its path");
    let file = cluster.path("a-plain-file");
    std::fs::write(&file, "bytes").unwrap();
    create(&sdm, "in-a-file", &file, &["--local"]).says(5, "NOT_A_DIRECTORY", &[text(&file)]);
    for bad in ["relative", "./x", "", "/x/../y", "/x//y", "/"] {
        let refused = sdm.refused(&["domain", "create", "bad-path", "--local", "--path", bad]);
        refused.says(2, "BAD_PATH", &[]);
    }
    nothing_came_of(&sdm, "nowhere", &missing, 0);
}

#[test]
fn plain_directory_requires_the_local_flag() {
    let cluster = Shared::cluster();
    let sdm = cluster.sdm();
    let dir = cluster.scratch().dir("plain-directory");
    create(&sdm, "not-mounted", &dir, &[]).says(5, "NOT_A_MOUNT_POINT", &[text(&dir)]);
    nothing_came_of(&sdm, "not-mounted", &dir, 0);
    sdm.done(&["domain", "create", "not-mounted", "--path", text(&dir), "--local"]);
}

#[test]
fn a_path_that_cannot_be_written_is_refused() {
    let cluster = Shared::cluster();
    let sdm = cluster.sdm();
    let dir = cluster.scratch().dir("read-only");
    let mut mount = None;
    if rustix::process::geteuid().is_root() {
        mount = Mount::read_only(&dir);
        if mount.is_none() {
            ready("a_path_that_cannot_be_written_is_refused", &[Need::Device("permission to mount read-only")]);
            return;
        }
    } else {
        std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o555)).unwrap();
    }
    create(&sdm, "read-only", &dir, &["--local"]).says(6, "NOT_WRITABLE", &[text(&dir)]);
    nothing_came_of(&sdm, "read-only", &dir, 0);
    drop(mount);
    std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o755)).unwrap();
    sdm.done(&["domain", "create", "read-only", "--path", text(&dir), "--local"]);
}

#[test]
fn a_path_holds_one_domain_of_one_pool() {
    let cluster = Shared::cluster();
    let sdm = cluster.sdm();
    cluster.make_domain("first");
    let path = cluster.path("first");
    create(&sdm, "second", &path, &["--local"]).says(4, "DOMAIN_PATH_TAKEN", &["first", text(&path)]);
    nothing_came_of(&sdm, "second", &path, 1);
    // The same directory through another path. Only the worker can detect this.
    let link = cluster.path("another-way");
    symlink(&path, &link).unwrap();
    create(&sdm, "second", &link, &["--local"]).says(4, "DOMAIN_PATH_IN_USE", &[text(&link)]);

    let other = Cluster::start(&Topology::standard());
    let pool = text_of(&sdm.done(&["status"]), "pool_id").to_owned();
    let refused = create(&other.sdm(), "stolen", &path, &["--local"]);
    refused.says(5, "OTHER_POOLS_DOMAIN", &[text(&path), &pool]);
    nothing_came_of(&other.sdm(), "stolen", &path, 1);

    // A domain created by oVirt has no sdm mark.
    let theirs = cluster.scratch().dir("ovirt/6d6d6d6d-1111-4222-8333-444444444444/dom_md");
    let metadata = "CLASS=Data\nSDUUID=6d6d6d6d-1111-4222-8333-444444444444\nTYPE=NFS\nVERSION=5\n";
    std::fs::write(theirs.join("metadata"), metadata).unwrap();
    let path = cluster.path("ovirt");
    let refused = create(&sdm, "adopted", &path, &["--local"]);
    refused.says(5, "FOREIGN_DOMAIN", &["6d6d6d6d-1111-4222-8333-444444444444"]);
    assert_eq!(std::fs::read_to_string(theirs.join("metadata")).unwrap(), metadata);
    // Unrelated directories are ignored.
    let path = cluster.scratch().dir("lived-in");
    cluster.scratch().dir("lived-in/lost+found");
    std::fs::write(path.join("notes.txt"), "not ours").unwrap();
    sdm.done(&["domain", "create", "lived-in", "--path", text(&path), "--local"]);
    assert_eq!(std::fs::read_to_string(path.join("notes.txt")).unwrap(), "not ours");
}

#[test]
fn path_served_by_no_worker_is_refused_with_allowed_paths() {
    let cluster = Cluster::start(&Topology::standard().hosts(&[("host-1", &["share-1"])]));
    let sdm = cluster.sdm();
    let path = cluster.path("share-2");
    let refused = create(&sdm, "out-of-reach", &path, &["--local"]);
    refused.says(5, "NO_WORKER_FOR_PATH", &[text(&path)]);
    let reach = cluster.path("share-1");
    assert!(
        refused.blockers().iter().any(|line| line.contains("host-1") && line.contains(text(&reach))),
        "{refused:?}"
    );
    // Path prefixes match whole components only.
    let beside = cluster.scratch().dir("share-10");
    create(&sdm, "beside", &beside, &["--local"]).says(5, "NO_WORKER_FOR_PATH", &[text(&beside)]);
    nothing_came_of(&sdm, "out-of-reach", &path, 0);
}

/// Creates an unexpected entry of the given kind.
fn plant(kind: &str, at: &Path, outside: &Path) {
    match kind {
        "symbolic link" => symlink(outside, at).unwrap(),
        "FIFO" => run("mkfifo", &[text(at)]).clear(),
        _ => run("mknod", &[text(at), "c", "1", "5"]).clear(),
    }
}

fn kinds(test: &str) -> Vec<&'static str> {
    let mut kinds = vec!["symbolic link", "FIFO"];
    if ready(&format!("{test}, with a device"), &[Need::Root]) {
        kinds.push("device");
    }
    kinds
}

#[test]
fn entry_planted_as_a_volume_is_not_followed_or_opened() {
    let cluster = Shared::cluster();
    let sdm = cluster.sdm();
    let outside = Scratch::new("outside");
    let secret = outside.join("secret");
    std::fs::write(&secret, "not to be read, not to be changed").unwrap();
    cluster.make_domain("planted-from");
    let to = cluster.make_domain("planted-to");
    for (number, kind) in kinds("entry_planted_as_a_volume_is_not_followed_or_opened").into_iter().enumerate() {
        let name = format!("planted-{number}");
        let made = sdm.done(&["disk", "create", &name, "--domain", "planted-from", "--size", "1M"]);
        let volume = Path::new(text_of(&made["disk"]["volumes"][0], "path")).to_owned();
        let kept = outside.join(&name);
        std::fs::rename(&volume, &kept).unwrap();
        plant(kind, &volume, &secret);
        let exported = outside.join("exported");
        let export = sdm.refused(&["disk", "export", &name, text(&exported)]);
        export.says(export.code, "UNEXPECTED_ENTRY", &[kind]);
        assert!(!exported.exists(), "{kind}: something was exported");
        let moved = sdm.refused(&["disk", "move", &name, "--to", "planted-to"]);
        moved.says(moved.code, "UNEXPECTED_ENTRY", &[kind]);
        assert_eq!(sdm.done(&["disk", "show", &name])["domain"], "planted-from");
        // The operator removes the entry, which resolves the problem.
        std::fs::remove_file(&volume).unwrap();
        std::fs::rename(&kept, &volume).unwrap();
        sdm.done(&["disk", "move", &name, "--to", "planted-to"]);
    }
    until("nothing is left aside", || {
        let left = dot_names(&to);
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    });
    assert_eq!(std::fs::read_to_string(&secret).unwrap(), "not to be read, not to be changed");
}

#[test]
fn planted_entry_survives_disk_deletion_and_is_reported() {
    let cluster = Cluster::start(&Topology::standard());
    let sdm = cluster.sdm();
    let outside = Scratch::new("outside");
    let secret = outside.join("secret");
    std::fs::write(&secret, "not to be deleted").unwrap();
    cluster.make_domain("share-1");
    let made = sdm.done(&["disk", "create", "web-01", "--domain", "share-1", "--size", "1M"]);
    let dir = Path::new(text_of(&made["disk"], "path")).to_owned();
    let planted = dir.join("planted");
    symlink(outside.path(), &planted).unwrap();
    sdm.done(&["disk", "delete", "web-01"]);
    let refused = sdm.refused(&["gc", "run"]);
    refused.says(8, "COLLECTION_FAILED", &["1 item"]);
    assert!(refused.blockers().iter().any(|line| line.contains("symbolic link")), "{refused:?}");
    assert!(secret.exists());
    let garbage = list(&sdm, "gc");
    assert!(text_of(&garbage[0], "last_error").contains("symbolic link"), "{garbage:?}");
    // The deletion may have renamed the directory, but the link must still exist.
    let held = walk(&cluster.path("share-1")).into_iter().find(|path| path.ends_with("planted")).expect("it is there");
    std::fs::remove_file(held).unwrap();
    until("the rest is collected", || {
        let left = list(&sdm, "gc");
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    });
}

/// All paths below a directory, without following links.
fn walk(dir: &Path) -> Vec<std::path::PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).into_iter().flatten().filter_map(Result::ok) {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            found.extend(walk(&entry.path()));
        }
        found.push(entry.path());
    }
    found
}

#[test]
fn directory_replaced_by_a_link_is_not_followed() {
    let cluster = Shared::cluster();
    let sdm = cluster.sdm();
    let outside = Scratch::new("outside");
    let dir = cluster.make_domain("linked");
    let (images, moved) = (dir.join("images"), outside.join("images"));
    sdm.done(&["disk", "create", "linked-1", "--domain", "linked", "--size", "1M"]);
    std::fs::rename(&images, &moved).unwrap();
    symlink(&moved, &images).unwrap();
    let refused = sdm.refused(&["disk", "create", "linked-2", "--domain", "linked", "--size", "1M"]);
    refused.says(refused.code, "UNEXPECTED_ENTRY", &["symbolic link"]);
    let exported = outside.join("exported");
    let refused = sdm.refused(&["disk", "export", "linked-1", text(&exported)]);
    refused.says(refused.code, "UNEXPECTED_ENTRY", &["symbolic link"]);
    assert_eq!(std::fs::read_dir(&moved).unwrap().count(), 1, "something was written through the link");
    std::fs::remove_file(&images).unwrap();
    std::fs::rename(&moved, &images).unwrap();
    sdm.done(&["disk", "create", "linked-2", "--domain", "linked", "--size", "1M"]);
}

#[test]
fn replaced_metadata_makes_only_that_domain_unreachable() {
    let cluster = Shared::cluster();
    let sdm = cluster.sdm();
    cluster.make_domain("sound");
    let outside = Scratch::new("outside");
    let kinds = kinds("replaced_metadata_makes_only_that_domain_unreachable");
    for (number, kind) in kinds.iter().enumerate() {
        let name = format!("spoilt-{number}");
        let metadata = cluster.make_domain(&name).join("dom_md/metadata");
        let kept = outside.join(&name);
        std::fs::rename(&metadata, &kept).unwrap();
        plant(kind, &metadata, &kept);
        // A probe may have run while the path was missing. The next one reports the real cause.
        until(&format!("the domain is unreachable because of a {kind}"), || {
            let shown = sdm.done(&["domain", "show", &name]);
            let is_reported = shown["state"] == "unreachable" && text_of(&shown, "state_reason").contains(kind);
            if is_reported { Ok(()) } else { Err(shown.to_string()) }
        });
        let refused = sdm.refused(&["disk", "create", "x", "--domain", &name, "--size", "1M"]);
        refused.says(5, "DOMAIN_UNREACHABLE", &[&name]);
        assert!(refused.blockers().iter().any(|line| line.contains(kind)), "{refused:?}");
        sdm.done(&["disk", "create", &format!("beside-{number}"), "--domain", "sound", "--size", "1M"]);
        std::fs::remove_file(&metadata).unwrap();
        std::fs::rename(&kept, &metadata).unwrap();
        until("the domain is back", || {
            let shown = sdm.done(&["domain", "show", &name]);
            if shown["state"] == "reachable" { Ok(()) } else { Err(shown.to_string()) }
        });
        sdm.done(&["disk", "create", &format!("again-{number}"), "--domain", &name, "--size", "1M"]);
    }
}
