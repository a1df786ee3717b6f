//! Parses request ids.

use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;
use uuid::Uuid;

pub fn parse_request_id(text: &str) -> Result<String, Refusal> {
    Uuid::try_parse(text).map(|id| id.hyphenated().to_string()).map_err(|_| {
        Refusal::new(Class::Invalid, Reason::BadRequestId, format!("--request-id: {} is not a UUID", quoted(text)))
            .hint("generate one with `sdm request-id`")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_ids_are_unique_and_round_trip() {
        let (a, b) = (sdm_client::new_request_id(), sdm_client::new_request_id());
        assert_ne!(a, b);
        assert_eq!(parse_request_id(&a), Ok(a));
    }

    #[test]
    fn invalid_ids_are_refused() {
        assert_eq!(parse_request_id("web-01").unwrap_err().reason, "BAD_REQUEST_ID");
    }
}
