use crate::client::Client;
use crate::error::ClientError;
use crate::targets::normal_url;
use holdfast_api::health::Health;

impl Client {
    /// Asks the controller at `url` whether the cluster is healthy, which needs no leader. Makes one attempt.
    pub async fn verdict_at(&self, url: &str) -> Result<Health, ClientError> {
        self.transport.once(&self.get(["ctrl", "health"]), &normal_url(url)?).await?.json()
    }
}
