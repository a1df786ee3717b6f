//! Parsers for command-line values, one file per kind: sizes, rates, durations, names, addresses, cluster ids, request
//! ids and lock resources. They never contact the cluster. The `option` parameter names the argument in messages.

mod cluster_id;
mod duration;
mod endpoint;
mod number;
mod rate;
mod reference;
mod request_id;
mod resource;
mod size;
mod suggestion;
mod time;

pub use cluster_id::parse_cluster_id;
pub use duration::milliseconds;
pub use duration::parse_duration;
pub use duration::warn_of_minutes;
pub use endpoint::parse_address;
pub use endpoint::parse_addresses;
pub use endpoint::parse_member_address;
pub use rate::parse_rate;
pub use reference::parse_absolute_path;
pub use reference::parse_name;
pub use reference::parse_optional_reference;
pub use reference::parse_reference;
pub use reference::split_domain_directory;
pub use request_id::parse_request_id;
pub use resource::split as split_resource;
pub use size::parse_disk_size;
pub use size::parse_size;
pub use size::parse_size_or_zero;
pub use size::warn_of_bytes;
pub use suggestion::nearest;
pub use time::parse_long_duration;
pub use time::parse_time;
