//! Access tokens of a test's cluster.

use super::cluster::Cluster;
use holdfast_api::access_tokens::{CreateAccessToken, CreatedAccessToken};
use holdfast_api::{AccessRole, ApiErrorKind};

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
        self.issue_token(&request).await.secret
    }

    /// Creates an access token with a name that is not in use. During an election the client may give up an
    /// attempt that then takes effect, and its retry is refused. That token's secret is lost, so it is
    /// revoked.
    pub async fn issue_token(&self, request: &CreateAccessToken) -> CreatedAccessToken {
        let client = self.client();
        match client.issue_access_token(request).await {
            Err(refusal) if refusal.kind() == Some(ApiErrorKind::InvalidRequest) => {
                let revoked = client.revoke_access_token(&request.name).await;
                assert!(revoked.is_ok(), "{refusal}, and then {revoked:?}");
                client.issue_access_token(request).await
            }
            issued => issued,
        }
        .expect("a token")
    }
}
