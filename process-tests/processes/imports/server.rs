//! A minimal HTTP and HTTPS server on the loopback network.

use rustls::pki_types::CertificateDer;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use std::io::Read;
use std::io::Write;
use std::net::SocketAddr;
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;

/// Passes the head of each request to `answer`, which writes the response. An answer to CONNECT is followed by another
/// request on the same connection. `keys` is a directory with `cert.pem` and `key.pem`.
pub fn serve(keys: Option<&Path>, answer: impl Fn(&str, &mut dyn Write) + Send + Sync + 'static) -> SocketAddr {
    let tls = keys.map(|keys| {
        let certificate = CertificateDer::from_pem_file(keys.join("cert.pem")).unwrap();
        let key = PrivateKeyDer::from_pem_file(keys.join("key.pem")).unwrap();
        #[expect(deprecated, reason = "ring has no post-quantum key exchange, which ADR 4 accepts")]
        let config = rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        Arc::new(config.with_single_cert(vec![certificate], key).unwrap())
    });
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, answer) = (listener.local_addr().unwrap(), Arc::new(answer));
    std::thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let (tls, answer) = (tls.clone(), Arc::clone(&answer));
            std::thread::spawn(move || match tls.map(|tls| rustls::ServerConnection::new(tls).unwrap()) {
                Some(connection) => converse(rustls::StreamOwned::new(connection, socket), &*answer),
                None => converse(socket, &*answer),
            });
        }
    });
    address
}

fn converse(mut socket: impl Read + Write, answer: &impl Fn(&str, &mut dyn Write)) {
    let (mut head, mut byte) = (String::new(), [0]);
    while socket.read_exact(&mut byte).is_ok() {
        head.push(byte[0].into());
        if head.ends_with("\r\n\r\n") {
            answer(&head, &mut socket);
            _ = socket.flush();
            if !std::mem::take(&mut head).starts_with("CONNECT") {
                return;
            }
        }
    }
}

/// A response with this status line and headers, and the length of `body`.
pub fn response(head: &str, body: &[u8]) -> Vec<u8> {
    [format!("HTTP/1.1 {head}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", body.len()).as_bytes(), body]
        .concat()
}

/// A response without a length.
pub fn chunked(body: &[u8]) -> Vec<u8> {
    let head = format!("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n{:x}\r\n", body.len());
    [head.as_bytes(), body, b"\r\n0\r\n\r\n"].concat()
}
