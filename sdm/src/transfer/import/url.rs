//! Downloads over HTTP and HTTPS. Credentials and query strings are often secrets, so no message contains them.

use super::io_error;
use sdm_client::Error;
use sdm_client::transfer::Reader;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::io;
use std::io::Read;
use std::sync::Arc;
use std::time::Duration;
use ureq::Body;
use ureq::BodyReader;
use ureq::ProxyProtocol;
use ureq::ResponseExt;
use ureq::config::RedirectAuthHeaders;
use ureq::http::Response;
use ureq::http::Uri;
use ureq::tls::RootCerts;
use ureq::tls::TlsConfig;

/// How long a server may stay silent.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// The pause before each try to continue a download. Progress starts the list again.
const RESUME_PAUSES: [Duration; 3] = [Duration::ZERO, Duration::from_millis(250), Duration::from_secs(1)];

#[derive(Clone)]
pub struct Url {
    /// Without credentials and query.
    pub shown: String,
    uri: Uri,
    authorization: Option<String>,
    silence_max: Duration,
}

/// What is known about a source before its content is read.
#[derive(Default)]
pub struct Announced {
    pub size: Option<u64>,
    pub is_html: bool,
    /// The response has neither a length nor chunks, so a broken connection looks like its end.
    pub is_unframed: bool,
}

impl Url {
    /// Returns `None` if `text` does not start with a scheme.
    pub fn parse(text: &str) -> Option<Result<Self, Refusal>> {
        let (scheme, rest) = text.trim().split_once("://")?;
        let is_scheme = !scheme.is_empty() && scheme.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'+');
        is_scheme.then(|| Self::of_parts(&scheme.to_ascii_lowercase(), rest))
    }

    fn of_parts(scheme: &str, rest: &str) -> Result<Self, Refusal> {
        let bad = |message: String, hint: &str| Refusal::new(Class::Invalid, Reason::BadUrl, message).hint(hint);
        if !matches!(scheme, "http" | "https") {
            let hint = "specify a file or an http or https URL, or pipe the image to standard input and specify -";
            return Err(bad(format!("{scheme} URLs are not supported"), hint));
        }
        let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let (user, host) = authority.rsplit_once('@').map_or((None, authority), |(user, host)| (Some(user), host));
        let uri = format!("{scheme}://{host}{}", path.replace(' ', "%20")).parse::<Uri>().ok();
        // What follows the colon is part of a password if it is not a port.
        let uri = uri.filter(|uri| !host.is_empty() && (uri.host() == Some(host) || uri.port().is_some()));
        let hint = "use the form https://HOST/PATH, and percent-encode special characters in a password";
        let uri = uri.ok_or_else(|| bad("the URL is not valid".to_owned(), hint))?;
        let shown = format!("{scheme}://{host}{}", uri.path());
        Ok(Self { shown, uri, authorization: user.map(basic_authorization), silence_max: SILENCE_MAX })
    }

    /// Starts the download, and returns what the headers say about it. Blocks.
    pub fn get(&self) -> Result<(Reader, Announced), Error> {
        self.refuse_socks(&self.uri)?;
        let response = self.request(&[]).map_err(|error| self.failed(Class::Aborted, &self.cause(error)))?;
        self.refuse_socks(response.get_uri())?;
        let status = response.status();
        if status != 200 {
            let class = match status.as_u16() {
                404 | 410 => Class::NotFound,
                401 | 403 => Class::Denied,
                _ => Class::Aborted,
            };
            return Err(self.failed(class, &format!("the server answered {status}")));
        }
        let validator = ["etag", "last-modified"].into_iter().find_map(|name| {
            header(&response, name).filter(|value| !value.starts_with("W/")).map(|value| (name, value.to_owned()))
        });
        let size = response.body().content_length();
        let has = |name: &str, word: &str| {
            header(&response, name).is_some_and(|value| value.to_ascii_lowercase().contains(word))
        };
        let is_unframed = size.is_none() && !has("transfer-encoding", "chunked");
        let announced = Announced { size, is_html: has("content-type", "text/html"), is_unframed };
        let body = response.into_body().into_reader();
        Ok((Box::new(Download { url: self.clone(), body, validator, size, done: 0 }), announced))
    }

    /// ureq is built without SOCKS, and would connect directly.
    fn refuse_socks(&self, uri: &Uri) -> Result<(), Error> {
        let proxy = ureq::Proxy::try_from_env().filter(|proxy| !proxy.is_no_proxy(uri));
        if proxy.is_none_or(|proxy| matches!(proxy.protocol(), ProxyProtocol::Http | ProxyProtocol::Https)) {
            return Ok(());
        }
        let mut error = self.failed(Class::Precondition, "SOCKS proxies are not supported");
        let hint = "set ALL_PROXY to an HTTP proxy, add the host to NO_PROXY, or pipe the download: \
                    curl -fL URL | sdm disk import - --name NAME --domain DOMAIN";
        error.refusal.hint = hint.to_owned().into();
        Err(error)
    }

    fn request(&self, headers: &[(&str, &str)]) -> Result<Response<Body>, ureq::Error> {
        #[expect(deprecated, reason = "ring has no post-quantum key exchange, which ADR 4 accepts")]
        let tls = TlsConfig::builder()
            .root_certs(RootCerts::PlatformVerifier)
            .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let timeout = Some(self.silence_max);
        let config = ureq::Agent::config_builder()
            .tls_config(tls.build())
            .https_only(self.uri.scheme_str() == Some("https"))
            .redirect_auth_headers(RedirectAuthHeaders::SameHost)
            .http_status_as_error(false)
            .user_agent(concat!("sdm/", env!("CARGO_PKG_VERSION")))
            .timeout_resolve(timeout)
            .timeout_connect(timeout)
            .timeout_recv_response(timeout)
            .timeout_per_read(timeout);
        let mut request = config.build().new_agent().get(self.uri.clone()).header("accept-encoding", "identity");
        if let Some(authorization) = &self.authorization {
            request = request.header("authorization", authorization);
        }
        headers.iter().fold(request, |request, (name, value)| request.header(*name, *value)).call()
    }

    fn cause(&self, error: ureq::Error) -> String {
        match error {
            ureq::Error::Timeout(_) => format!("the server was silent for {} s", self.silence_max.as_secs()),
            ureq::Error::Io(error) => error.to_string(),
            // The texts of these errors can contain a URL.
            ureq::Error::RequireHttpsOnly(_) => "the server redirects from https to http".to_owned(),
            ureq::Error::BadUri(_) | ureq::Error::Protocol(_) => "the server's response is not valid".to_owned(),
            error => error.to_string(),
        }
    }

    fn failed(&self, class: Class, cause: &str) -> Error {
        let message = format!("the download of {} failed: {cause}", self.shown);
        let hint = if cause.contains("certificate") {
            "add the server's CA to the system's store, or set SSL_CERT_FILE to its certificate"
        } else {
            "check the URL and the proxy settings, and try again"
        };
        Refusal::new(class, Reason::DownloadFailed, message).hint(hint).into()
    }
}

fn header<'r>(response: &'r Response<Body>, name: &str) -> Option<&'r str> {
    response.headers().get(name)?.to_str().ok()
}

/// A body that continues on a new connection. Servers close a connection that a paused or slow import does not read.
struct Download {
    url: Url,
    body: BodyReader<'static>,
    /// The name and value of the header that identifies this version of the file.
    validator: Option<(&'static str, String)>,
    size: Option<u64>,
    done: u64,
}

impl Download {
    fn read_body(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.body.read(buffer)?;
        self.done += read as u64;
        let is_early = read == 0 && !buffer.is_empty() && self.size.is_some_and(|size| self.done < size);
        if is_early { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(read) }
    }

    /// Requests the rest. The inner error says why another try is useless.
    fn resume(&mut self, name: &str, value: &str) -> io::Result<Result<(), String>> {
        let range = format!("bytes={}-", self.done);
        let response = self.url.request(&[("range", &range), ("if-range", value)]).map_err(ureq::Error::into_io)?;
        let range = header(&response, "content-range").filter(|got| got.starts_with(&format!("bytes {}-", self.done)));
        let is_same = header(&response, name).map(|found| found == value);
        let (skip, size) = match (response.status().as_u16(), is_same, range) {
            (200, Some(true), _) => (self.done, response.body().content_length()),
            (206, Some(true) | None, Some(range)) => (0, range.rsplit('/').next().and_then(|size| size.parse().ok())),
            (200, ..) | (206, Some(false), _) => return Ok(Err("the file has changed on the server".to_owned())),
            (206, ..) => return Ok(Err("the server sent another range".to_owned())),
            _ => return Ok(Err(format!("the server answered {}", response.status()))),
        };
        if self.size.zip(size).is_some_and(|(old, new)| old != new) {
            return Ok(Err("its length has changed on the server".to_owned()));
        }
        (self.body, self.size) = (response.into_body().into_reader(), self.size.or(size));
        let skipped = io::copy(&mut self.body.by_ref().take(skip), &mut io::sink())?;
        if skipped < skip { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(Ok(())) }
    }

    fn ended(&self, cause: &str) -> io::Error {
        let total = self.size.map(|size| format!(" of {size} bytes")).unwrap_or_default();
        io_error(self.url.failed(Class::Aborted, &format!("it ended after {} bytes{total}: {cause}", self.done)))
    }
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut result = self.read_body(buffer);
        for pause in RESUME_PAUSES {
            let (Err(_), Some((name, value)), 1..) = (&result, self.validator.clone(), self.done) else { break };
            std::thread::sleep(pause);
            result = match self.resume(name, &value) {
                Ok(Ok(())) => self.read_body(buffer),
                Ok(Err(why)) => return Err(self.ended(&format!("it cannot continue, because {why}"))),
                Err(error) => Err(error),
            };
        }
        result.map_err(|error| self.ended(&self.url.cause(error.into())))
    }
}

/// The header value for `USER:PASSWORD`. ureq would send it without percent-decoding it.
fn basic_authorization(user: &str) -> String {
    const BASE64: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut parts = user.split('%');
    let mut bytes = Vec::from(parts.next().unwrap_or_default());
    for part in parts {
        let escape = part.split_at_checked(2).and_then(|(hex, rest)| Some((u8::from_str_radix(hex, 16).ok()?, rest)));
        let (byte, rest) = escape.unwrap_or((b'%', part));
        bytes.extend([byte].into_iter().chain(rest.bytes()));
    }
    bytes.extend((!user.contains(':')).then_some(b':'));
    let digits = bytes.chunks(3).flat_map(|chunk| {
        let bits = (0..3).fold(0, |bits, at| bits << 8 | usize::from(chunk.get(at).copied().unwrap_or(0)));
        (0..4).map(move |at| if at > chunk.len() { '=' } else { char::from(BASE64[bits >> (18 - 6 * at) & 63]) })
    });
    format!("Basic {}", digits.collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn secrets_are_never_shown() {
        let url = Url::parse(" HTTPS://me:p%40s@s@host:8443/a b.xz?token=secret#part").unwrap().unwrap();
        assert_eq!(url.shown, "https://host:8443/a%20b.xz");
        assert_eq!(url.uri, "https://host:8443/a%20b.xz?token=secret");
        assert_eq!(url.authorization.as_deref(), Some("Basic bWU6cEBzQHM="));
        for text in ["ftp://me:secret@host/a", "http://me:secret/1@host/a", "http://", "http://me:secret@/a"] {
            let refusal = Url::parse(text).unwrap().err().expect(text);
            assert!(refusal.reason == "BAD_URL" && !refusal.to_string().contains("secret"), "{refusal}");
        }
        assert!(Url::parse("images/http://a").is_none());
    }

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
            let error = match (Url { silence_max: Duration::from_millis(300), ..url }).get() {
                Ok((mut reader, _)) => reader.read_to_end(&mut Vec::new()).unwrap_err().to_string(),
                Err(error) => error.to_string(),
            };
            assert!(error.contains("the server was silent"), "{error}");
        }
    }
}
