//! Which controllers the drones and proxies reach, and which drones the proxies reach.

use crate::client::Client;
use crate::error::ClientError;
use crate::transport::Call;
use holdfast_api::delivery::ProxyPaths;
use holdfast_api::reach::Reach;

/// The controller waits up to 16 s for the other members.
const ATTEMPT_MS: u64 = 25_000;
/// The controller waits up to 20 s for the drones, and as long for the proxies.
const PATHS_ATTEMPT_MS: u64 = 45_000;

impl Client {
    /// Has every connected proxy try every drone of its cluster, which can take 40 s. It needs an `admin`
    /// token.
    pub async fn proxy_paths(&self) -> Result<ProxyPaths, ClientError> {
        let call = Call { attempt_ms: PATHS_ATTEMPT_MS, ..self.get(["ctrl", "cluster", "paths"]) };
        self.transport.run(&call, self.options()).await?.json()
    }

    /// Has every connected drone and proxy try the controllers that it knows, which can take 16 s. It needs
    /// an `admin` token.
    pub async fn reach(&self) -> Result<Reach, ClientError> {
        let call = Call { attempt_ms: ATTEMPT_MS, ..self.get(["ctrl", "cluster", "reach"]) };
        self.transport.run(&call, self.options()).await?.json()
    }
}
