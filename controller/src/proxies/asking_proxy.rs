//! What a lookup needs to know about the proxy that asks.

use holdfast_api::files_record::SaveMode;
use holdfast_api::names::is_same_cluster;

#[derive(Debug)]
pub struct AskingProxy {
    pub cluster: String,
    /// Whether it holds all that must wait for a save. Plane's proxy does not.
    pub holds_responses: bool,
}

impl AskingProxy {
    /// Whether this is the proxy's cluster. As in URLs, case and the port 443 do not matter.
    pub fn serves(&self, cluster: &str) -> bool {
        is_same_cluster(&self.cluster, cluster)
    }

    /// Whether it holds all that must wait for a save in this mode.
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
