//! The certificates that proxies serve.

use crate::client::Client;
use crate::error::ClientError;
use futures::Stream;
use holdfast_api::FieldError;
use holdfast_api::certificates::{
    AcmeStatus, CertificateInfo, CertificatePage, EnableAcme, InstallCertificate,
};
use holdfast_api::http::DrainResult;

impl Client {
    /// Gets whether the cluster orders certificates, and from which CA.
    pub async fn acme(&self) -> Result<AcmeStatus, ClientError> {
        self.fetch(["ctrl", "acme"], Vec::new()).await
    }

    /// Enables ordering and renewing certificates by ACME. This accepts the CA's terms of service.
    pub async fn enable_acme(&self, request: &EnableAcme) -> Result<AcmeStatus, ClientError> {
        self.change_once(self.post(["ctrl", "acme"], request)?).await
    }

    /// Stops ordering and renewing certificates. Returns whether anything changed.
    pub async fn disable_acme(&self) -> Result<bool, ClientError> {
        Ok(self.change_once::<DrainResult>(self.delete(["ctrl", "acme"])).await?.updated)
    }

    /// Streams the certificates that the cluster has or is ordering.
    pub fn list_certificates(
        &self,
        page_rows: Option<usize>,
    ) -> impl Stream<Item = Result<CertificateInfo, ClientError>> + Send + use<> {
        self.listing(&["ctrl", "certificates"], "certificates", Vec::new(), page_rows)
    }

    /// Installs a private key and its chain on all proxies. Returns one entry for each of its names.
    pub async fn install_certificate(&self, pem: &str) -> Result<Vec<CertificateInfo>, ClientError> {
        let call = self.post(["ctrl", "certificates"], &InstallCertificate::new(pem))?;
        Ok(self.change_once::<CertificatePage>(call).await?.certificates)
    }

    /// Stops serving an installed certificate for one of its names. Returns whether there was one.
    pub async fn remove_certificate(&self, name: &str) -> Result<bool, ClientError> {
        // Reject an empty name or `..`, which would select another route.
        if name.trim_matches('.').is_empty() {
            return Err(FieldError::new("name", "must be a DNS name such as *.example.net").into());
        }
        Ok(self.change_once::<DrainResult>(self.delete(["ctrl", "certificates", name])).await?.updated)
    }
}
