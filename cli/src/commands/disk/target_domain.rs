//! Chooses the domain of a new disk.

use crate::commands::domain::all_domains;
use crate::context::Context;
use crate::output::Failure;
use crate::values::parse_reference;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// The hint names at most this many domains.
const NAMES_SHOWN: usize = 10;

/// Returns the value of `--domain`, or else the cluster's only domain.
pub async fn target_domain(context: &Context, given: Option<&str>) -> Result<String, Failure> {
    if let Some(given) = given {
        return Ok(parse_reference("--domain", given)?);
    }
    let names: Vec<String> = all_domains(context).await?.items.into_iter().map(|domain| domain.name).collect();
    let (cause, hint) = match names.as_slice() {
        [only] => return Ok(only.clone()),
        [] => ("no domain", "create one: sdm domain create NAME --path PATH".to_owned()),
        _ if names.len() > NAMES_SHOWN => ("several domains", "sdm domain list".to_owned()),
        _ => ("several domains", format!("existing domains: {}", names.join(", "))),
    };
    let message = format!("--domain <DOMAIN> is required, because the cluster has {cause}");
    Err(Refusal::new(Class::Invalid, Reason::Usage, message).hint(hint).into())
}
