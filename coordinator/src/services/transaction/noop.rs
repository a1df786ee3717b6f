//! The empty transaction that benchmarks use. It starts without a read, and the call can wait for its outcome.

use crate::consensus::core::Core;
use crate::present;
use crate::request::mutation::Mutation;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::resolve;
use sdm_proto::names::is_lock_name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_state::Touched;
use sdm_state::tables::txn::Spec;
use std::time::Duration;

/// The longest wait in one call. To wait longer, watch the transaction.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// The prefix of the names that a noop may lock.
const PREFIX: &str = "bench/";

pub(crate) async fn begin_noop(core: &Core, request: v1::BeginNoopRequest) -> Result<MutationResult, Refusal> {
    let resource = name(&request.resource)?;
    let hash = RequestHash::of("noop").text("resource", &resource);
    let mutation = Mutation::parse(request.header, hash)?;
    if mutation.is_dry_run() {
        return mutation.begin(core, |_| Ok(Spec::Noop { resource })).await;
    }
    let id = mutation.begin_unread(core, Spec::Noop { resource }).await?;
    let mut changes = core.watch_row(Touched::Txn(id));
    // The watch started before this read, so no change is missed.
    let ended = async {
        while core.view().state.txns.get(&id).is_some_and(|txn| !txn.phase.is_final()) {
            changes.changed().await;
        }
    };
    if request.wait_ms > 0 {
        tokio::select! {
            () = tokio::time::sleep(Duration::from_millis(request.wait_ms).min(WAIT_MAX)) => {}
            () = ended => {}
            () = core.closing().cancelled() => {}
        }
    }
    let view = core.view();
    let txn = view.state.txns.get(&id).ok_or_else(|| resolve::unknown_txn(&view.state, id))?;
    Ok(MutationResult::of(present::transaction(&view.state, txn)))
}

fn name(resource: &str) -> Result<String, Refusal> {
    let name = resource.strip_prefix("user/").unwrap_or(resource);
    if name.len() > PREFIX.len() && name.starts_with(PREFIX) && is_lock_name(name) {
        return Ok(name.to_owned());
    }
    let shown = resolve::short(resource);
    Err(Refusal::new(Class::Invalid, Reason::BadResource, format!("{shown:?} is not a name under user/bench/"))
        .hint("a noop locks user/bench/ followed by up to 194 letters, digits and ._:@+-/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn noop_locks_only_bench_names() {
        assert_eq!(name("user/bench/7").unwrap(), "bench/7");
        assert_eq!(name("bench/a/b").unwrap(), "bench/a/b");
        for text in ["", "user/bench/", "user/a", "disk/bench/7", "bench/a b"] {
            let refusal = name(text).unwrap_err();
            assert_eq!(refusal.reason, "BAD_RESOURCE", "{text:?}");
        }
    }
}
