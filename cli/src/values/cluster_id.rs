//! Parses cluster ids.

use crate::output::Failure;
use sdm_proto::ids::ClusterId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;

pub fn parse_cluster_id(option: &str, text: &str) -> Result<ClusterId, Failure> {
    text.parse().map_err(|_| {
        let message = format!("{option}: {} is not a cluster id", quoted(text));
        Refusal::new(Class::Invalid, Reason::BadClusterId, message)
            .hint("run `sdm status` against that cluster to see its id")
            .into()
    })
}
