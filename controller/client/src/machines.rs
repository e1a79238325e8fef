//! Join tokens and machines. The `#[doc(hidden)]` methods serve the `holdfast` CLI, and may change.

use crate::client::{Client, loss_query};
use crate::error::ClientError;
use crate::transport::Call;
use holdfast_api::http::{DrainRequest, DrainResult};
use holdfast_api::machines::{
    CertificateRequest, CreateJoinToken, CreatedJoinToken, JoinCheck, JoinChecked, JoinRequest, JoinTerms,
    JoinTokenInfo, JoinTokenList, Joined, MachineInfo, MachineList, MachineReport, MachineStatus,
    ReportReceipt, SignedCertificate,
};

impl Client {
    /// Creates a token with which machines can run `holdfast join`.
    pub async fn create_join_token(
        &self,
        request: &CreateJoinToken,
    ) -> Result<CreatedJoinToken, ClientError> {
        self.run(&self.post(["ctrl", "join-tokens"], request)?).await?.json()
    }

    /// Lists the join tokens that have not expired.
    pub async fn list_join_tokens(&self) -> Result<Vec<JoinTokenInfo>, ClientError> {
        Ok(self.run(&self.get(["ctrl", "join-tokens"])).await?.json::<JoinTokenList>()?.join_tokens)
    }

    /// Revokes a join token. Machines that have joined with it stay.
    pub async fn revoke_join_token(&self, name: &str) -> Result<(), ClientError> {
        self.run(&self.delete(["ctrl", "join-tokens", name])).await.map(drop)
    }

    /// Lists the machines that have joined.
    pub async fn list_machines(&self) -> Result<Vec<MachineInfo>, ClientError> {
        Ok(self.run(&self.get(["ctrl", "machines"])).await?.json::<MachineList>()?.machines)
    }

    /// Removes a machine's controller from the members, and revokes its tokens. Its key URLs stay valid.
    pub async fn remove_machine(&self, name: &str) -> Result<(), ClientError> {
        self.remove_machine_with(name, false).await
    }

    /// Like [`Self::remove_machine`], with `accept_loss` as in [`Self::remove_member_with`].
    pub async fn remove_machine_with(&self, name: &str, accept_loss: bool) -> Result<(), ClientError> {
        let call = Call { query: loss_query(accept_loss), ..self.delete(["ctrl", "machines", name]) };
        self.run(&call).await.map(drop)
    }

    /// Like [`Self::remove_machine_with`], but also revokes the machine's key URLs.
    pub async fn remove_stolen_machine(&self, name: &str, accept_loss: bool) -> Result<(), ClientError> {
        let mut query = loss_query(accept_loss);
        query.push(("stolen", "true".to_owned()));
        self.run(&Call { query, ..self.delete(["ctrl", "machines", name]) }).await.map(drop)
    }

    /// Revokes the key URLs of removed machines with this name. Returns whether there were such machines.
    pub async fn revoke_key_urls_of_machine(&self, name: &str) -> Result<bool, ClientError> {
        self.update(self.delete(["ctrl", "machines", name, "key-urls"])).await
    }

    #[doc(hidden)]
    pub async fn report_at(&self, url: &str, report: &MachineReport) -> Result<ReportReceipt, ClientError> {
        let call = Call { changes_state: false, ..self.post(["machine", "report"], report)? };
        self.transport.once(&call, url).await?.json()
    }

    #[doc(hidden)]
    pub async fn shared_settings_at(&self, url: &str) -> Result<Joined, ClientError> {
        self.transport.once(&self.get(["machine", "settings"]), url).await?.json()
    }

    #[doc(hidden)]
    pub async fn join_terms(&self) -> Result<JoinTerms, ClientError> {
        self.run(&self.get(["machine", "join"])).await?.json()
    }

    #[doc(hidden)]
    pub async fn check_join_at(&self, url: &str, check: &JoinCheck) -> Result<JoinChecked, ClientError> {
        let call = Call { changes_state: false, ..self.post(["machine", "check"], check)? };
        self.transport.once(&call, url).await?.json()
    }

    #[doc(hidden)]
    pub async fn join(&self, request: &JoinRequest) -> Result<Joined, ClientError> {
        self.run(&self.post(["machine", "join"], request)?).await?.json()
    }

    #[doc(hidden)]
    pub async fn own_machine(&self) -> Result<MachineStatus, ClientError> {
        self.run(&self.get(["machine", "self"])).await?.json()
    }

    #[doc(hidden)]
    pub async fn sign_proxy_key(
        &self,
        request: &CertificateRequest,
    ) -> Result<SignedCertificate, ClientError> {
        self.run(&Call { changes_state: false, ..self.post(["machine", "certificate"], request)? })
            .await?
            .json()
    }

    #[doc(hidden)]
    pub async fn drain_own_drone(&self, request: &DrainRequest) -> Result<DrainResult, ClientError> {
        self.run(&self.post(["machine", "drain"], request)?).await?.json()
    }

    #[doc(hidden)]
    pub async fn leave(&self) -> Result<(), ClientError> {
        self.run(&self.delete(["machine", "self"])).await.map(drop)
    }
}
