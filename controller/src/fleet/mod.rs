//! This controller's in-memory state about the proxies and machines that connect to it.

pub mod connected_proxies;
pub mod failed_visits;
pub mod machine_reports;
pub mod proxy_sighting;
pub mod visited_keys;
