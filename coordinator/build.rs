//! Generates the routes of the public services, which `src/server/dispatch.rs` includes. Each RPC calls the function of
//! the same name in `services`, so an RPC without a handler fails to compile.

use protox::prost_reflect::MessageDescriptor;
use protox::prost_reflect::MethodDescriptor;
use std::collections::BTreeSet;
use std::error::Error;
use std::fs;
use std::path::PathBuf;

const PROTO_ROOT: &str = "../proto";
const PUBLIC_PACKAGE: &str = "../proto/sdm/v1";
/// The only public service that workers serve, and members do not.
const WORKER_SERVICE: &str = "TransferService";
/// The RPCs whose handlers take a `tonic::Request`, to read its metadata or extensions.
const WHOLE_REQUESTS: [&str; 1] = ["Enroll"];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={PUBLIC_PACKAGE}");
    let mut files = BTreeSet::new();
    for entry in fs::read_dir(PUBLIC_PACKAGE)? {
        files.insert(entry?.path());
    }
    files.retain(|path| path.extension().is_some_and(|extension| extension == "proto"));
    let pool = protox::Compiler::new([PROTO_ROOT])?.open_files(files)?.descriptor_pool();

    let services: Vec<_> = pool.services().filter(|service| service.name() != WORKER_SERVICE).collect();
    let names: Vec<_> = services.iter().map(|service| service.full_name()).collect();
    let routes: String = services.iter().flat_map(|service| service.methods()).map(|method| route(&method)).collect();
    let conversions: String = pool.all_messages().filter_map(|message| mutation_conversion(&message)).collect();
    let count = names.len();
    let code = format!(
        "pub(super) const SERVICES: [&str; {count}] = {names:?};

fn route(call: IncomingCall) -> ResponseFuture {{
    match call.request.uri().path() {{{routes}
        _ => unknown_method(),
    }}
}}
{conversions}"
    );
    Ok(fs::write(PathBuf::from(std::env::var("OUT_DIR")?).join("routes.rs"), code)?)
}

/// The match arm that passes an RPC to its handler.
fn route(method: &MethodDescriptor) -> String {
    let service = method.parent_service();
    let name = method.name();
    let module = snake_case(service.name().trim_end_matches("Service"));
    let handler = snake_case(name);
    let [input, output] = [method.input(), method.output()].map(|message| format!("v1::{}", message.name()));
    let (kind, request, finish) = match (method.is_client_streaming(), method.is_server_streaming()) {
        (false, false) => ("unary".to_owned(), format!("decode::<{input}>(request)?"), format!("reply::<{output}>")),
        (false, true) => (format!("server_streaming::<{input}, {output}, _>"), "request".into(), "respond".into()),
        (true, true) => (format!("streaming::<{input}, {output}, _>"), "request".into(), "respond".into()),
        (true, false) => panic!("{name}: dispatch.rs does not serve a request stream with a single response"),
    };
    let unwrap = if WHOLE_REQUESTS.contains(&name) { "" } else { ".into_inner()" };
    let service = service.full_name();
    format!(
        r#"
        "/{service}/{name}" => call.{kind}(|context, request| Box::pin(async move {{
            let request = {request}{unwrap};
            {finish}(services::{module}::{handler}(&context, request).await)
        }})),"#
    )
}

/// The code that converts a `MutationResult` to this message, if the message has the same fields.
fn mutation_conversion(message: &MessageDescriptor) -> Option<String> {
    let name = message.name();
    let names: Vec<&str> = message.descriptor_proto().field.iter().map(|field| field.name()).collect();
    let (["transaction", "plan"] | ["transaction", "plan", "preview"]) = names[..] else { return None };
    let fields = names.join(", ");
    Some(format!(
        "
impl From<MutationResult> for v1::{name} {{
    fn from(MutationResult {{ {fields}, .. }}: MutationResult) -> Self {{
        Self {{ {fields} }}
    }}
}}
"
    ))
}

fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !snake.is_empty() {
            snake.push('_');
        }
        snake.push(letter.to_ascii_lowercase());
    }
    snake
}
