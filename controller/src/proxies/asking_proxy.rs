//! The properties of a proxy that affect its route lookups.

use holdfast_api::files_record::SaveMode;
use holdfast_api::names::is_same_cluster;

#[derive(Debug)]
pub struct AskingProxy {
    pub cluster: String,
    /// Whether the proxy can hold back responses until files are saved. Plane's proxy cannot.
    pub holds_responses: bool,
}

impl AskingProxy {
    /// Returns true if `cluster` is the proxy's, ignoring case and port 443.
    pub fn serves(&self, cluster: &str) -> bool {
        is_same_cluster(&self.cluster, cluster)
    }

    /// Returns true if the proxy can delay responses until files are saved, or `mode` does not need that.
    pub fn can_hold(&self, mode: SaveMode) -> bool {
        mode == SaveMode::Interval || self.holds_responses
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_is_the_same_in_any_case_and_with_the_port_of_https() {
        let proxy = AskingProxy { cluster: "Apps.Example:443".into(), holds_responses: false };
        let clusters = ["apps.example", "apps.example:443", "apps.example:8443", "eu.apps.example"];
        assert_eq!(clusters.map(|cluster| proxy.serves(cluster)), [true, true, false, false]);
    }
}
