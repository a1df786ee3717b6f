//! Imports from URLs.

use super::Fixture;
use super::read;
use super::server::chunked;
use super::server::response;
use super::server::serve;
use crate::images::noise;
use rustix::process::Signal;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_cluster::dot_names;
use sdm_test_cluster::text_of;
use sdm_test_cluster::txn_history;
use sdm_test_cluster::writes_to;
use sdm_test_processes::Need;
use sdm_test_processes::children_of;
use sdm_test_processes::ready;
use sdm_test_processes::send;
use sdm_test_processes::until;
use std::io::Write;
use std::sync::Mutex;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering;

#[test]
fn download_follows_redirects_and_keeps_its_secrets() {
    let fixture = Fixture::new("fetched");
    let file = noise(fixture.files.path(), "raw", 2);
    let bytes = read(&file);
    let server = serve(None, move |request, out| {
        let cut = |mut response: Vec<u8>| {
            response.truncate(1 << 20);
            response
        };
        let answer = match request.split(' ').nth(1).unwrap() {
            _ if !request.contains("Basic bWU6c2VjcmV0") => response("401 Unauthorized", b""),
            "/moved?token=secret" => response("302 Found\r\nlocation: /whole?token=secret", b""),
            "/whole?token=secret" => response("200 OK", &bytes),
            "/chunked?token=secret" => chunked(&bytes),
            "/cut?token=secret" => cut(response("200 OK", &bytes)),
            "/cut-chunked?token=secret" => cut(chunked(&bytes)),
            "/page?token=secret" => response("200 OK", b"<html>log in</html>"),
            "/typed?token=secret" => response("200 OK\r\ncontent-type: text/html; charset=utf-8", b"<p>log in"),
            "/unframed?token=secret" => {
                [b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n".as_slice(), bytes.as_slice()].concat()
            }
            _ => response("404 Not Found", b""),
        };
        _ = out.write_all(&answer);
    });
    let import = |path: &str| {
        let url = format!("http://me:secret@{server}/{path}?token=secret");
        let finished = fixture.import(&url, path, &[]);
        assert!(!finished.stdout.contains("secret") && !finished.stderr.contains("secret"), "{finished:?}");
        finished
    };
    for path in ["moved", "chunked", "unframed"] {
        let finished = import(path);
        assert_eq!(finished.stderr.contains("--checksum"), path == "unframed", "{finished:?}");
        assert_eq!(finished.result()["file_blake3"], blake3::hash(&read(&file)).to_string());
        fixture.assert_holds(path, &file);
    }
    for path in ["cut", "cut-chunked"] {
        import(path).refusal().says(8, "DOWNLOAD_FAILED", &[&format!("http://{server}/{path}"), "ended after"]);
    }
    import("none").refusal().says(3, "DOWNLOAD_FAILED", &["404"]);
    for path in ["page", "typed"] {
        assert!(import(path).refusal().says(2, "IMAGE_UNSUPPORTED", &["HTML"]).hint().contains("check the URL"));
    }
    fixture.import(&format!("http://{server}/whole"), "denied", &[]).refusal().says(6, "DOWNLOAD_FAILED", &["401"]);
    let url = format!("http://me:secret@{server}/moved?token=secret");
    let traced =
        fixture.start(&url, "traced", &["--dry-run"], |command| _ = command.env("RUST_LOG", "ureq=trace")).finish();
    assert!(traced.stderr.contains("ureq"), "{traced:?}");
    assert!(!traced.stderr.contains("secret") && !traced.stderr.contains("bWU6c2VjcmV0"), "{traced:?}");
    fixture.assert_only_disks(3);
}

#[test]
fn broken_download_continues_only_with_the_same_file() {
    const DATE: &str = "Tue, 01 Dec 2026 10:00:00 GMT";
    let fixture = Fixture::new("resumed");
    let file = noise(fixture.files.path(), "raw", 1);
    let bytes = read(&file);
    let server = serve(None, move |request, out| {
        let header = |name: &str| request.lines().find_map(|line| line.strip_prefix(name));
        let from = header("range: bytes=").map_or(0, |range| range.trim_end_matches('-').parse().unwrap());
        let whole = |headers: &str| response(&format!("200 OK\r\n{headers}"), &bytes);
        let part = |from: usize, tag: &str| {
            let range = format!("content-range: bytes {from}-{}/{}", bytes.len() - 1, bytes.len());
            response(&format!("206 Partial Content\r\netag: {tag}\r\n{range}"), &bytes[from..])
        };
        // Each connection ends after this many bytes, so a download needs more connections than it has tries.
        let step = 150_000;
        let (answer, sent) = match (request.split(' ').nth(1).unwrap(), header("if-range: ")) {
            ("/dated", None | Some(DATE)) => (whole(&format!("etag: W/\"1\"\r\nlast-modified: {DATE}")), from + step),
            ("/weak", _) => (whole("etag: W/\"1\""), from + step),
            ("/truncated", _) | (_, None) => (whole("etag: \"1\""), step),
            ("/ranges", Some("\"1\"")) => (part(from, "\"1\""), step),
            ("/shifted", _) => (part(from - 1, "\"1\""), usize::MAX),
            ("/careless", _) => (part(from, "\"2\""), usize::MAX),
            _ => (whole("etag: \"2\""), usize::MAX),
        };
        _ = out.write_all(&answer[..sent.min(answer.len())]);
    });
    let import = |path: &str| fixture.import(&format!("http://{server}/{path}"), path, &[]);
    for path in ["ranges", "dated"] {
        import(path).result();
        fixture.assert_holds(path, &file);
    }
    let changed = "has changed";
    for (path, cause) in
        [("weak", ""), ("truncated", ""), ("shifted", "another range"), ("careless", changed), ("new", changed)]
    {
        import(path).refusal().says(8, "DOWNLOAD_FAILED", &["ended after", cause]);
    }
    fixture.assert_only_disks(2);
}

#[test]
fn download_continues_at_its_mirror_and_waits_for_a_busy_server() {
    let fixture = Fixture::new("mirrored");
    let file = noise(fixture.files.path(), "raw", 1);
    let (bytes, seen) = (read(&file), Mutex::new(Vec::new()));
    let mirror = serve(None, move |request, out| {
        let target = request.split(' ').nth(1).unwrap();
        let mut seen = seen.lock().unwrap();
        let earlier = seen.iter().filter(|seen| *seen == target).count();
        seen.push(target.to_owned());
        // Each mirror has its own tag, and each signed URL works once.
        let is_signed = target.starts_with("/signed");
        let whole = response(&format!("200 OK\r\netag: \"{}\"", if is_signed { "1" } else { target }), &bytes);
        _ = match (is_signed, earlier) {
            _ if request.contains("authorization") => out.write_all(&response("400 Bad Request", b"")),
            (true, 1..) => out.write_all(&response("403 Forbidden", b"")),
            (false, 1) => out.write_all(&response("503 Service Unavailable\r\nretry-after: 0", b"")),
            _ if request.contains("range: ") => out.write_all(&whole),
            _ => out.write_all(&whole[..100_000]),
        };
    });
    let requests = AtomicUsize::new(0);
    let redirector = serve(None, move |request, out| {
        let head = match (requests.fetch_add(1, Ordering::Relaxed), request.split(' ').nth(1).unwrap()) {
            (0, _) => "429 Too Many Requests".to_owned(),
            (_, "/down") => "503 Service Unavailable\r\nretry-after: 0".to_owned(),
            (_, "/loop") => "302 Found\r\nlocation: loop".to_owned(),
            (number, path) => format!("302 Found\r\nlocation: //{mirror}/..{path} é{number}"),
        };
        _ = out.write_all(&response(&head, b""));
    });
    let import = |path: &str| fixture.import(&format!("http://me:secret@{redirector}/{path}"), path, &[]);
    for path in ["image", "signed"] {
        import(path).result();
        fixture.assert_holds(path, &file);
    }
    import("down").refusal().says(8, "DOWNLOAD_FAILED", &["503"]);
    import("loop").refusal().says(8, "DOWNLOAD_FAILED", &["redirects more than"]);
}

#[test]
fn content_encoding_is_decoded_or_refused() {
    if !ready("content_encoding_is_decoded_or_refused", &[Need::Tool("gzip")]) {
        return;
    }
    let fixture = Fixture::new("encoded");
    let file = noise(fixture.files.path(), "raw", 1);
    let (sum, packed_sum) = (fixture.shell("sha256sum raw"), fixture.shell("gzip -k raw; sha256sum raw.gz"));
    let packed = read(fixture.files.join("raw.gz"));
    let server = serve(None, move |request, out| {
        let coding = request.split([' ', '/']).nth(2).unwrap();
        _ = out.write_all(&response(&format!("200 OK\r\ncontent-encoding: {coding}"), &packed));
    });
    let import =
        |path: &str, name: &str, options: &[&str]| fixture.import(&format!("http://{server}/{path}"), name, options);
    import("gzip/a", "decoded", &["--format", "raw", "--checksum", &sum]).result();
    fixture.assert_holds("decoded", &file);
    import("gzip/a.gz", "labelled", &["--checksum", &packed_sum]).result();
    fixture.assert_holds("labelled", &file);
    for coding in ["deflate", "br", "gzip,gzip"] {
        import(coding, "refused", &["--format", "raw"]).refusal().says(
            8,
            "DOWNLOAD_FAILED",
            &["Content-Encoding", coding],
        );
    }
    fixture.assert_only_disks(2);
}

#[test]
fn text_is_refused_or_imported_with_a_warning() {
    let fixture = Fixture::new("texts");
    let import = |name: &str, content: &[u8], options: &[&str]| {
        std::fs::write(fixture.files.join(name), content).unwrap();
        fixture.import(&fixture.path(name), "a", &[options, &["--dry-run"]].concat())
    };
    let listing = format!("<?xml version=\"1.0\"?>{}", "<Key>é</Key>\n".repeat(9999));
    for (name, content) in [
        ("error", "{\"error\":\"login required\"}"),
        ("pointer", "version https://git-lfs.github.com/spec/v1\n"),
        ("app.ovf", listing.as_str()),
        ("a.qcow2", "Not Found"),
    ] {
        import(name, content.as_bytes(), &[]).refusal().says(2, "IMAGE_UNSUPPORTED", &["looks like text"]);
        assert!(import(name, content.as_bytes(), &["--format", "raw"]).stderr.contains("imported as raw"), "{name}");
    }
    let server = serve(None, |_, out| _ = out.write_all(&response("200 OK\r\ncontent-type: text/plain", b"Denied")));
    fixture.import(&format!("http://{server}/a"), "a", &[]).refusal().says(
        2,
        "IMAGE_UNSUPPORTED",
        &["looks like text"],
    );

    assert!(import("note", b"hello\n", &[]).stderr.contains("only 6 bytes of text"));
    assert!(import("b.qcow2", &[0; 4096], &[]).stderr.contains("lacks that format's signature"));
    let disk = import("disk", &[listing.as_bytes(), &[0; 512]].concat(), &[]);
    assert!(!disk.stderr.contains("warning"), "{disk:?}");
    disk.result();
}

#[test]
fn download_uses_the_proxy_unless_the_host_is_exempt() {
    let fixture = Fixture::new("proxied");
    let answering = |body: &'static [u8]| {
        serve(None, move |request, out| {
            if request.starts_with("CONNECT") {
                _ = out.write_all(b"HTTP/1.1 200 OK\r\n\r\n");
            } else {
                _ = out.write_all(&response("200 OK", body));
            }
        })
    };
    let (origin, proxy) = (answering(b"origin"), answering(b"proxy"));
    for (name, exempt) in [("proxy", ""), ("origin", "example.org, 127.0.0.0/8")] {
        let started = fixture.start(&format!("http://{origin}/a"), name, &[], |command| {
            command.env("http_proxy", format!("http://{proxy}")).env("no_proxy", exempt);
        });
        started.finish().result();
        assert_eq!(read(fixture.export(name)), name.as_bytes());
    }
    let socks = |exempt: &str| {
        let started = fixture.start(&format!("http://{origin}/a"), "socks", &[], |command| {
            command.env("ALL_PROXY", format!("socks5://{proxy}")).env("NO_PROXY", exempt);
        });
        started.finish()
    };
    assert!(socks("").refusal().says(5, "DOWNLOAD_FAILED", &["SOCKS"]).hint().contains("NO_PROXY"));
    socks("127.0.0.1").result();
}

#[test]
fn https_needs_a_trusted_certificate() {
    if !ready("https_needs_a_trusted_certificate", &[Need::Tool("openssl")]) {
        return;
    }
    let fixture = Fixture::new("secured");
    fixture.shell(
        "new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2'
         $new -subj /CN=other -keyout other.key -out other.pem
         $new -subj /CN=ca -keyout ca.key -out ca.pem
         $new -subj /CN=server -keyout key.pem -out cert.pem -CA ca.pem -CAkey ca.key \
             -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE",
    );
    let plain = serve(None, |_, out| _ = out.write_all(&response("200 OK", b"plain")));
    let server = serve(Some(fixture.files.path()), move |request, out| {
        if request.starts_with("GET /image ") {
            _ = out.write_all(&response("200 OK", b"image"));
        } else {
            _ = out.write_all(&response(&format!("302 Found\r\nlocation: http://{plain}/"), b""));
        }
    });
    let import = |path: &str, trusted: &str| {
        let url = format!("https://{server}/{path}");
        fixture.start(&url, path, &[], |command| _ = command.env("SSL_CERT_FILE", fixture.path(trusted))).finish()
    };
    import("image", "other.pem").refusal().says(8, "DOWNLOAD_FAILED", &["certificate"]);
    import("moved", "ca.pem").refusal().says(8, "DOWNLOAD_FAILED", &["from https to http"]);
    import("image", "ca.pem").result();
    assert_eq!(read(fixture.export("image")), b"image");
}

#[test]
fn lost_attempt_restarts_a_download_and_fails_standard_input() {
    let cluster = Cluster::start(&Topology::standard());
    let fixture = Fixture::of(&cluster, "lost", cluster.make_domain("lost"));
    let file = noise(fixture.files.path(), "raw", 64);
    // More than the client keeps in memory and the buffers hold.
    let (whole, first_part) = (read(&file), 60 << 20);
    let kill_writers = {
        let (worker, directory) = (cluster.pid("host-1"), fixture.directory.clone());
        move || {
            let writers = until("the worker writes", || {
                let names = dot_names(&directory);
                let mut writers = children_of(worker);
                writers.retain(|pid| names.iter().any(|name| writes_to(*pid, name)));
                if writers.is_empty() { Err(format!("{names:?}")) } else { Ok(writers) }
            });
            for pid in writers {
                send(pid, Signal::KILL);
            }
        }
    };

    let (reader, mut writer) = std::io::pipe().unwrap();
    let started = fixture.start("-", "piped", &[], |command| _ = command.stdin(reader));
    writer.write_all(&whole[..first_part]).unwrap();
    kill_writers();
    started.finish().refusal().says(8, "STREAM_LOST", &["standard input"]);

    let (answer, first) = (chunked(&whole), Mutex::new(Some(kill_writers)));
    let server = serve(None, move |_, out| {
        _ = out.write_all(&answer[..first_part]);
        if let Some(kill) = first.lock().unwrap().take() {
            kill();
        }
        _ = out.write_all(&answer[first_part..]);
    });
    let imported = fixture.import(&format!("http://{server}/a"), "fetched", &[]).result();
    let (_, history) = txn_history(&fixture.sdm, text_of(&imported["transaction"], "id"));
    assert!(history.iter().any(|line| line.contains("committed attempt 2")), "{history:#?}");
    fixture.assert_holds("fetched", &file);
    fixture.assert_only_disks(1);
}
