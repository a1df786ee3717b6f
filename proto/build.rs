//! Compiles the `.proto` files without `protoc`, and saves the descriptor set for gRPC reflection.

#[path = "build/json.rs"]
mod json;

use prost::Message;
use prost_types::FileDescriptorProto;
use prost_types::FileDescriptorSet;
use std::error::Error;
use std::path::PathBuf;

const FILES: &[&str] = &[
    "sdm/v1/common.proto",
    "sdm/v1/cluster.proto",
    "sdm/v1/certificate.proto",
    "sdm/v1/domain.proto",
    "sdm/v1/disk.proto",
    "sdm/v1/snapshot.proto",
    "sdm/v1/template.proto",
    "sdm/v1/replica.proto",
    "sdm/v1/volume.proto",
    "sdm/v1/lock.proto",
    "sdm/v1/task.proto",
    "sdm/v1/transaction.proto",
    "sdm/v1/job.proto",
    "sdm/v1/attachment.proto",
    "sdm/v1/vm.proto",
    "sdm/v1/worker.proto",
    "sdm/v1/gc.proto",
    "sdm/v1/backup.proto",
    "sdm/v1/settings.proto",
    "sdm/v1/transfer.proto",
    "sdm/v1/event.proto",
    "sdm/v1/explain.proto",
    "sdm/internal/v1/archive.proto",
    "sdm/internal/v1/live.proto",
    "sdm/internal/v1/raft.proto",
    "sdm/internal/v1/member.proto",
    "sdm/internal/v1/worker.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=sdm");
    if std::env::var_os("CARGO_FEATURE_GRPC").is_none() {
        return Ok(());
    }
    let descriptors = protox::compile(FILES, ["."])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("sdm_descriptor.bin"), descriptors.encode_to_vec())?;
    std::fs::write(out.join("sdm_services.bin"), only_services(&descriptors).encode_to_vec())?;
    json::with_serialize(tonic_prost_build::configure()).bytes(".").compile_fds(descriptors)?;
    for package in ["sdm.v1.rs", "sdm.internal.v1.rs"] {
        let path = out.join(package);
        std::fs::write(&path, with_unary_calls_as_bytes(&std::fs::read_to_string(&path)?)?)?;
    }
    Ok(())
}

/// The services and their methods, without messages and comments.
fn only_services(descriptors: &FileDescriptorSet) -> FileDescriptorSet {
    let files = descriptors.file.iter().map(|file| FileDescriptorProto {
        package: file.package.clone(),
        service: file.service.clone(),
        ..FileDescriptorProto::default()
    });
    FileDescriptorSet { file: files.collect() }
}

/// Makes the generated clients use `src/wire/unary.rs`. tonic has no option that changes only unary calls.
fn with_unary_calls_as_bytes(code: &str) -> Result<String, Box<dyn Error>> {
    const CODEC: &str = "let codec = tonic_prost::ProstCodec::default();";
    const CALL: &str = "self.inner.unary(req, path, codec).await";
    const NEW_CALL: &str =
        "crate::wire::unary::decode(self.inner.unary(crate::wire::unary::encode(req), path, codec).await)";
    let mut changed = String::new();
    let mut rest = code;
    while let Some((before, after)) = rest.split_once(CALL) {
        let (start, middle) = before.rsplit_once(CODEC).ok_or("a generated unary call has no codec")?;
        changed.extend([start, "let codec = crate::wire::unary::BytesCodec;", middle, NEW_CALL]);
        rest = after;
    }
    if changed.is_empty() {
        return Err("tonic generates unary calls in another form now; update build.rs".into());
    }
    Ok(changed + rest)
}
