//! The bodies of `/ctrl/certificates` and `/ctrl/acme`.

use holdfast_types::names::{check_subdomain, check_text};
use holdfast_types::{FieldError, SecretText, builders};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The ACME directory of Let's Encrypt.
pub const DEFAULT_ACME_DIRECTORY: &str = "https://acme-v02.api.letsencrypt.org/directory";
/// Maximum length of an email address or directory URL.
const TEXT_BYTES_MAX: usize = 255;

/// POST `/ctrl/acme`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct EnableAcme {
    /// The contact address of the account at the CA.
    pub email: String,
    /// The `https` URL of the CA's directory. Defaults to the current directory, or else Let's Encrypt's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
    /// Deactivates the cluster's CA account and registers a new one, for example after a backup's theft.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub new_account: bool,
}

impl EnableAcme {
    /// Creates a request that uses the default ACME directory.
    pub fn new(email: impl Into<String>) -> Self {
        Self { email: email.into(), directory: None, new_account: false }
    }

    builders! {
        with_directory(directory: impl Into<String>) = Some(directory.into());
        with_new_account(new_account: bool) = new_account;
    }

    /// Validates `email` and `directory`.
    pub fn check(&self) -> Result<(), FieldError> {
        check_text("email", &self.email, TEXT_BYTES_MAX)?;
        let (user, domain) = self.email.split_once('@').unwrap_or_default();
        let is_plain = user.bytes().all(|byte| byte.is_ascii_graphic() && !b",:<>?".contains(&byte));
        let is_domain = domain.split('.').all(|label| check_subdomain("email", label).is_ok());
        if user.is_empty() || !is_plain || !is_domain || !domain.contains('.') {
            let problem = format!("must be one address such as you@example.net, got {:?}", self.email);
            return Err(FieldError::new("email", problem));
        }
        let Some(directory) = &self.directory else { return Ok(()) };
        check_text("directory", directory, TEXT_BYTES_MAX)?;
        let authority = directory.strip_prefix("https://").and_then(|rest| rest.split('/').next());
        if authority.is_none_or(|it| it.is_empty() || it.contains('@')) || directory.contains(' ') {
            let problem = format!("must be an https URL without a user, such as {DEFAULT_ACME_DIRECTORY}");
            return Err(FieldError::new("directory", problem));
        }
        Ok(())
    }
}

/// The response of GET and POST `/ctrl/acme`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct AcmeStatus {
    /// Whether the cluster orders certificates. If not, the other fields are empty.
    pub enabled: bool,
    /// The contact address of the account at the CA.
    pub email: String,
    /// The URL of the CA's directory.
    pub directory: String,
    /// The cluster's own names, such as `*.example.net` and `connect.example.net`.
    pub names: Vec<String>,
}

/// POST `/ctrl/certificates`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct InstallCertificate {
    /// The unencrypted private key and the chain, in PEM.
    #[schema(value_type = String)]
    pub pem: SecretText,
}

impl InstallCertificate {
    /// Creates a request from PEM text that contains both the private key and the chain.
    pub fn new(pem: impl Into<String>) -> Self {
        Self { pem: SecretText::new(pem) }
    }
}

/// Where a certificate comes from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum CertificateSource {
    /// The cluster orders the certificate from an ACME CA.
    #[default]
    Acme,
    /// An operator installed the certificate.
    Own,
}

/// Whether a name has a usable certificate.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum CertificateState {
    /// The first order has not finished yet.
    #[default]
    Pending,
    /// The certificate is being served and has not expired.
    Valid,
    /// The last order failed. If `expires_at` is set, an earlier certificate is still served.
    Failing,
    /// The certificate has expired.
    Expired,
}

/// The certificate of one name. Times are milliseconds since 1970.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct CertificateInfo {
    /// A host name, or a wildcard such as `*.example.net`.
    pub name: String,
    /// Whether the certificate is ordered by the cluster or installed by an operator.
    pub source: CertificateSource,
    /// Whether the certificate is usable.
    pub state: CertificateState,
    /// When the certificate becomes valid.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub valid_from: Option<u64>,
    /// When the certificate expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<u64>,
    /// When the cluster will next order or renew the certificate. Absent if no order is planned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_attempt_at: Option<u64>,
    /// Why the last order failed. If the CA refused it, this is the CA's message.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// A problem with the DNS records of a name that already has an ordered certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dns_problem: Option<String>,
}

/// One page of GET `/ctrl/certificates`, or the certificates that a POST has installed. A page can be empty
/// even if more follow.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct CertificatePage {
    /// The certificates, sorted by name.
    pub certificates: Vec<CertificateInfo>,
    /// Pass as `cursor` for the next page; absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}
