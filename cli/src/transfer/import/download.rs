//! Downloads over HTTP and HTTPS: follows redirects, repeats requests, and continues a broken response.

use super::Compression;
use super::io_error;
use super::proxy::proxy_for;
use super::url::Url;
use sdm_client::Error;
use sdm_client::transfer::Reader;
use sdm_client::transfer::read_error;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::io;
use std::io::Read;
use std::sync::Arc;
use std::time::Duration;
use ureq::Body;
use ureq::BodyReader;
use ureq::http::Response;
use ureq::tls::RootCerts;
use ureq::tls::TlsConfig;

/// How long a server may stay silent, or ask for a pause.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// The seconds before each further try, unless the server names them. Progress starts the list again.
const PAUSES_S: [u64; 5] = [0, 1, 2, 4, 8];

/// curl's limit.
const REDIRECTS_MAX: usize = 50;

const PIPE_HINT: &str = "pipe the download: curl -fL --compressed URL | sdm disk import - --name NAME --domain DOMAIN";

/// What is known about a source before its content is read.
#[derive(Default)]
pub struct Announced {
    pub size: Option<u64>,
    /// In lower case; empty if unknown.
    pub content_type: String,
    /// The response has neither a length nor chunks, so a broken connection looks like its end.
    pub is_unframed: bool,
}

/// Starts a download, and returns the file without its content coding. Blocks.
pub fn download(url: &Url) -> Result<(Reader, Announced), Error> {
    Client { url: url.clone(), silence_max: SILENCE_MAX }.get()
}

/// Why a request has failed.
struct Failure {
    class: Class,
    cause: String,
    retry: Retry,
    hint: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Retry {
    Never,
    /// The server refuses this URL, as it does when a signature has expired.
    AtFirstUrl,
    /// The connection failed. Before the first response, the likely cause is a wrong URL or setting.
    IfStarted,
    /// The server is busy, and may have named a pause.
    Later(Option<Duration>),
}

impl Failure {
    fn new(retry: Retry, cause: impl Into<String>) -> Self {
        Self { class: Class::Aborted, cause: cause.into(), retry, hint: None }
    }

    fn of_status(response: &Response<Body>) -> Self {
        let (class, retry) = match response.status().as_u16() {
            404 | 410 => (Class::NotFound, Retry::AtFirstUrl),
            401 | 403 => (Class::Denied, Retry::AtFirstUrl),
            408 | 429 | 500.. => {
                let pause = header(response, "retry-after").and_then(|seconds| seconds.parse().ok());
                (Class::Aborted, Retry::Later(pause.map(Duration::from_secs)))
            }
            _ => (Class::Aborted, Retry::AtFirstUrl),
        };
        Self { class, ..Self::new(retry, format!("the server answered {}", response.status())) }
    }

    /// Waits before the next try.
    fn pause(&self, default_s: u64) {
        std::thread::sleep(match self.retry {
            Retry::Later(Some(pause)) => pause.min(SILENCE_MAX),
            Retry::Later(None) | Retry::Never | Retry::AtFirstUrl | Retry::IfStarted => Duration::from_secs(default_s),
        });
    }
}

/// Makes the requests for one URL that the user named.
struct Client {
    url: Url,
    silence_max: Duration,
}

impl Client {
    fn get(self) -> Result<(Reader, Announced), Error> {
        let mut result = self.follow(&self.url, &[]);
        for pause_s in PAUSES_S {
            let Err(failure @ Failure { retry: Retry::Later(_), .. }) = &result else { break };
            failure.pause(pause_s);
            result = self.follow(&self.url, &[]);
        }
        let (location, response) = result.map_err(|failure| self.error(failure))?;
        if response.status() != 200 {
            return Err(self.error(Failure::of_status(&response)));
        }
        let coding = self.coding(&location, &response).map_err(|failure| self.error(failure))?;
        let validator = ["etag", "last-modified"].into_iter().find_map(|name| {
            header(&response, name).filter(|value| !value.starts_with("W/")).map(|value| (name, value.to_owned()))
        });
        let size = response.body().content_length();
        let announced = Announced {
            size: if coding.is_none() { size } else { None },
            content_type: header(&response, "content-type").unwrap_or_default().to_ascii_lowercase(),
            is_unframed: size.is_none() && coding.is_none() && codings(&response, "transfer-encoding").is_empty(),
        };
        let name = self.url.shown.clone();
        let encoding = codings(&response, "content-encoding");
        let body = response.into_body().into_reader();
        let mut reader: Reader =
            Box::new(Download { client: self, location, body, validator, encoding, size, done: 0 });
        if let Some(coding) = coding {
            reader = coding.decompress(&name, reader, None).map_err(|error| read_error(&name, error))?;
        }
        Ok((reader, announced))
    }

    /// Returns the compression that the server has added to the file. Object stores send one whatever was requested.
    fn coding(&self, location: &Url, response: &Response<Body>) -> Result<Option<Compression>, Failure> {
        let unsupported = |name: &str, value: &str| Failure {
            hint: Some(PIPE_HINT.to_owned()),
            ..Failure::new(Retry::Never, format!("the server sends it with the unsupported {name} {value:?}"))
        };
        let transfer = codings(response, "transfer-encoding");
        if !matches!(transfer.as_str(), "" | "chunked") {
            return Err(unsupported("Transfer-Encoding", &transfer));
        }
        let (coding, extensions) = match codings(response, "content-encoding").as_str() {
            "" => return Ok(None),
            "gzip" | "x-gzip" => (Compression::Gzip, [".gz", ".tgz"]),
            "zstd" => (Compression::Zstd, [".zst", ".zstd"]),
            other => return Err(unsupported("Content-Encoding", other)),
        };
        // Some servers label a compressed file in this way. Its published checksum is that of the compressed bytes.
        let is_label = [&self.url, location].iter().any(|url| extensions.iter().any(|end| url.shown.ends_with(end)));
        Ok((!is_label).then_some(coding))
    }

    /// Follows redirects from `start`, and returns the last URL with its successful response.
    fn follow(&self, start: &Url, headers: &[(&str, &str)]) -> Result<(Url, Response<Body>), Failure> {
        let fatal = |cause: &str| Failure::new(Retry::Never, cause);
        let mut url = start.clone();
        for _ in 0..=REDIRECTS_MAX {
            let response = self.request(&url, headers)?;
            if response.status().is_success() {
                return Ok((url, response));
            }
            if !response.status().is_redirection() {
                return Err(Failure::of_status(&response));
            }
            let location = response.headers().get("location").ok_or_else(|| Failure::of_status(&response))?;
            let mut next = url
                .join(location.as_bytes())
                .ok_or_else(|| fatal("the server redirects to something that is not an http or https URL"))?;
            if self.url.is_https() && !next.is_https() {
                return Err(fatal("the server redirects from https to http"));
            }
            if next.authorization.is_none() {
                next.authorization = url.authorization_for(&next).or_else(|| self.url.authorization_for(&next));
            }
            url = next;
        }
        Err(fatal(&format!("the server redirects more than {REDIRECTS_MAX} times")))
    }

    fn request(&self, url: &Url, headers: &[(&str, &str)]) -> Result<Response<Body>, Failure> {
        let proxy = proxy_for(&url.uri, |name| std::env::var(name).ok()).map_err(|cause| Failure {
            class: Class::Precondition,
            hint: Some(format!("set it to an HTTP proxy, add the host to NO_PROXY, or {PIPE_HINT}")),
            ..Failure::new(Retry::Never, cause)
        })?;
        #[expect(deprecated, reason = "ring has no post-quantum key exchange, which ADR 4 accepts")]
        let tls = TlsConfig::builder()
            .root_certs(RootCerts::PlatformVerifier)
            .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let timeout = Some(self.silence_max);
        let config = ureq::Agent::config_builder()
            .tls_config(tls.build())
            .proxy(proxy)
            .max_redirects(0)
            .http_status_as_error(false)
            .user_agent(concat!("sdm/", env!("CARGO_PKG_VERSION")))
            .timeout_resolve(timeout)
            .timeout_connect(timeout)
            .timeout_recv_response(timeout)
            .timeout_per_read(timeout);
        let mut request = config.build().new_agent().get(url.uri.clone()).header("accept-encoding", "identity");
        if let Some(authorization) = &url.authorization {
            request = request.header("authorization", authorization);
        }
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.call().map_err(|error| self.broken(error))
    }

    fn broken(&self, error: impl Into<ureq::Error>) -> Failure {
        let cause = match error.into() {
            ureq::Error::Timeout(_) => format!("the server was silent for {} s", self.silence_max.as_secs()),
            ureq::Error::Io(error) => error.to_string(),
            // The texts of these errors can contain a URL.
            ureq::Error::BadUri(_) | ureq::Error::Protocol(_) => "the server's response is not valid".to_owned(),
            error => error.to_string(),
        };
        let hint = "add the server's CA to the system's store, or set SSL_CERT_FILE to its certificate";
        Failure {
            hint: cause.contains("certificate").then(|| hint.to_owned()),
            ..Failure::new(Retry::IfStarted, cause)
        }
    }

    fn error(&self, failure: Failure) -> Error {
        let message = format!("the download of {} failed: {}", self.url.shown, failure.cause);
        let hint = failure.hint.as_deref().unwrap_or("check the URL and the proxy settings, and try again");
        Refusal::new(failure.class, Reason::DownloadFailed, message).hint(hint).into()
    }
}

fn header<'r>(response: &'r Response<Body>, name: &str) -> Option<&'r str> {
    response.headers().get(name)?.to_str().ok()
}

/// The codings in all headers of this name, in lower case and separated by commas.
fn codings(response: &Response<Body>, name: &str) -> String {
    let values = response.headers().get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
    let all = values.collect::<Vec<_>>().join(",").to_ascii_lowercase();
    all.split(',')
        .map(str::trim)
        .filter(|name| !matches!(*name, "" | "identity" | "none"))
        .collect::<Vec<_>>()
        .join(",")
}

/// A body that continues on a new connection. Servers close a connection that a paused or slow import does not read.
struct Download {
    client: Client,
    /// Where the body comes from. A redirector may choose another mirror each time, and each has its own validator.
    location: Url,
    body: BodyReader<'static>,
    /// The name and value of the header that identifies this version of the file.
    validator: Option<(&'static str, String)>,
    encoding: String,
    size: Option<u64>,
    done: u64,
}

impl Download {
    fn read_body(&mut self, buffer: &mut [u8]) -> Result<usize, Failure> {
        let read = self.body.read(buffer).map_err(|error| self.client.broken(error))?;
        self.done += read as u64;
        let is_early = read == 0 && !buffer.is_empty() && self.size.is_some_and(|size| self.done < size);
        if is_early { Err(Self::closed()) } else { Ok(read) }
    }

    fn closed() -> Failure {
        Failure::new(Retry::IfStarted, "the server closed the connection")
    }

    /// Requests the rest of the file. `name` and `value` are the validator, which proves that the file is unchanged.
    fn resume(&mut self, name: &str, value: &str) -> Result<(), Failure> {
        let fatal = |why: &str| Err(Failure::new(Retry::Never, format!("it cannot continue, because {why}")));
        let range = format!("bytes={}-", self.done);
        let headers = [("range", range.as_str()), ("if-range", value)];
        let (location, response) = match self.client.follow(&self.location, &headers) {
            Err(Failure { retry: Retry::AtFirstUrl, .. }) if self.location.uri != self.client.url.uri => {
                self.client.follow(&self.client.url, &headers)
            }
            result => result,
        }?;
        let range = header(&response, "content-range").filter(|got| got.starts_with(&format!("bytes {}-", self.done)));
        let is_same = header(&response, name).map(|found| found == value);
        let (skip, size) = match (response.status().as_u16(), is_same, range) {
            (200, Some(true), _) => (self.done, response.body().content_length()),
            (206, Some(true) | None, Some(range)) => (0, range.rsplit('/').next().and_then(|size| size.parse().ok())),
            (200, ..) | (206, Some(false), _) => return fatal("the file has changed on the server"),
            (206, ..) => return fatal("the server sent another range"),
            _ => return Err(Failure::of_status(&response)),
        };
        if self.size.zip(size).is_some_and(|(old, new)| old != new) {
            return fatal("its length has changed on the server");
        }
        // A partial response need not repeat the header.
        let encoding = codings(&response, "content-encoding");
        let states_encoding = response.status() == 200 || !encoding.is_empty();
        if states_encoding && encoding != self.encoding {
            return fatal("its Content-Encoding has changed on the server");
        }
        self.location = location;
        self.body = response.into_body().into_reader();
        self.size = self.size.or(size);
        // A server that ignores the range repeats the bytes that were already read.
        let skipped =
            io::copy(&mut self.body.by_ref().take(skip), &mut io::sink()).map_err(|error| self.client.broken(error))?;
        if skipped < skip { Err(Self::closed()) } else { Ok(()) }
    }
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut result = self.read_body(buffer);
        for pause_s in PAUSES_S {
            let Err(failure @ Failure { retry: Retry::IfStarted | Retry::Later(_), .. }) = &result else { break };
            let Some((name, value)) = self.validator.clone() else { break };
            failure.pause(pause_s);
            result = self.resume(name, &value).and_then(|()| self.read_body(buffer));
        }
        result.map_err(|failure| {
            let total = self.size.map(|size| format!(" of {size} bytes")).unwrap_or_default();
            let cause = format!("it ended after {} bytes{total}: {}", self.done, failure.cause);
            io_error(self.client.error(Failure { class: Class::Aborted, cause, ..failure }))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn silent_server_times_out_before_and_during_the_body() {
        for answer in ["", "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nabc"] {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            let url = Url::parse(&format!("http://{}/a", listener.local_addr().unwrap())).unwrap().unwrap();
            std::thread::spawn(move || {
                let (mut socket, _) = listener.accept().unwrap();
                socket.write_all(answer.as_bytes()).unwrap();
                _ = socket.read_to_end(&mut Vec::new());
            });
            let error = match (Client { url, silence_max: Duration::from_millis(300) }).get() {
                Ok((mut reader, _)) => reader.read_to_end(&mut Vec::new()).unwrap_err().to_string(),
                Err(error) => error.to_string(),
            };
            assert!(error.contains("the server was silent"), "{error}");
        }
    }
}
