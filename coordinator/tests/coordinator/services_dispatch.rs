//! Tests the statuses of public calls that reach no handler.

use crate::fixture::Fixture;
use http::uri::PathAndQuery;
use tonic::Code;
use tonic::Request;
use tonic::client::Grpc;
use tonic_prost::ProstCodec;

/// Sends a message whose field 1 has these bytes.
async fn code_of(fixture: &Fixture, path: &'static str, field: Vec<u8>) -> Code {
    let mut client = Grpc::new(fixture.link.clone());
    client.ready().await.unwrap();
    let codec = ProstCodec::<Vec<u8>, ()>::new();
    client.unary(Request::new(field), PathAndQuery::from_static(path), codec).await.unwrap_err().code()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_malformed_and_oversized_calls_are_refused() {
    let fixture = Fixture::open().await;
    let get_disk = "/sdm.v1.DiskService/GetDisk";
    assert_eq!(code_of(&fixture, get_disk, b"web-01".to_vec()).await, Code::NotFound);
    assert_eq!(code_of(&fixture, get_disk, vec![0xff]).await, Code::Internal, "a name must be UTF-8");
    assert_eq!(code_of(&fixture, "/sdm.v1.DiskService/Unknown", Vec::new()).await, Code::Unimplemented);
    assert_eq!(code_of(&fixture, "/sdm.v1.CertificateService/Enroll", vec![b'a'; 128 << 10]).await, Code::OutOfRange);
}
