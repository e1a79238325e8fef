//! Connectivity checks from drones and proxies to controllers, and from proxies to drones.

use crate::client::Client;
use crate::error::ClientError;
use crate::transport::Call;
use holdfast_api::delivery::ProxyPaths;
use holdfast_api::reach::Reach;

/// Timeout of one attempt. It exceeds the 16 s that the controller waits for the other members.
const ATTEMPT_MS: u64 = 25_000;
/// Timeout of one path check. The controller waits up to 20 s for the drones, and again for the proxies.
const PATHS_ATTEMPT_MS: u64 = 45_000;

impl Client {
    /// Tests whether each connected proxy reaches its cluster's drones. Can take 40 s, and needs `admin`.
    pub async fn proxy_paths(&self) -> Result<ProxyPaths, ClientError> {
        let call = Call { attempt_ms: PATHS_ATTEMPT_MS, ..self.get(["ctrl", "cluster", "paths"]) };
        self.transport.run(&call, self.options()).await?.json()
    }

    /// Tests whether every connected drone and proxy reaches the controllers that it knows. Can take 16 s,
    /// and needs an `admin` token.
    pub async fn reach(&self) -> Result<Reach, ClientError> {
        let call = Call { attempt_ms: ATTEMPT_MS, ..self.get(["ctrl", "cluster", "reach"]) };
        self.transport.run(&call, self.options()).await?.json()
    }
}
