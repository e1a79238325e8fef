//! Access tokens of a test's cluster.

use super::cluster::Cluster;
use holdfast_api::AccessRole;
use holdfast_api::access_tokens::CreateAccessToken;

impl Cluster {
    /// Starts the drones, each with a token that is for it alone.
    pub(super) async fn start_drones_with_tokens(&mut self) {
        for index in 0..self.drones.len() {
            let name = self.drones[index].label.clone();
            let secret = self.create_token(&name, AccessRole::Drone, None).await;
            self.drones[index].set_env("HOLDFAST_TOKEN", &secret);
            self.drones[index].start();
        }
    }

    /// Creates an access token, for the drone of that name if it is one's, and gives its secret.
    pub async fn create_token(&self, name: &str, role: AccessRole, namespace: Option<&str>) -> String {
        let mut request = CreateAccessToken::new(name, role);
        request.drone = (role == AccessRole::Drone).then(|| name.to_owned());
        request.namespace = namespace.map(str::to_owned);
        self.client().issue_access_token(&request).await.expect("a token").secret
    }
}
