//! Certificates on the proxy socket.
//!
//! The proxy answers each [`CertificateUpdate`] with a [`CertificateReport`], and the controller sends the
//! next update only then. So at most one update is ahead of a route on the socket.

use holdfast_types::SecretText;
use serde::{Deserialize, Serialize};

/// Changes of what a proxy must serve.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CertificateUpdate {
    /// Replaces the last value. It is `None` while the cluster orders no certificates.
    pub acme: Option<AcmeChallenges>,
    /// A full listing begins, and the proxy's cursor is void. At the next `cursor`, the proxy drops the names
    /// that no update from this one on has listed.
    pub restarts: bool,
    /// Each replaces what the proxy has for its name.
    pub names: Vec<NamedCertificates>,
    /// Set once the proxy has everything. With it, a later session gets only what has changed.
    pub cursor: Option<String>,
}

/// What a proxy needs to answer the CA.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AcmeChallenges {
    /// Of the account's key. `TOKEN.THUMBPRINT` answers any HTTP-01 challenge (RFC 8555, section 8.1).
    pub thumbprint: Option<String>,
    /// One for each wildcard of the cluster.
    pub zones: Vec<ChallengeZone>,
}

/// The zone `_acme-challenge.DOMAIN`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChallengeZone {
    /// In lower case, without a final dot.
    pub domain: String,
    /// The value of the pending order, and the one that a proxy of Plane has set.
    pub txt: Vec<String>,
}

/// The certificates of a name, each as key and chain in PEM. Without any, the name is removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedCertificates {
    /// A host name or a wildcard, in lower case.
    pub name: String,
    /// Installed by an operator. It takes precedence until it expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own: Option<SecretText>,
    /// Ordered by the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issued: Option<SecretText>,
}

/// What a proxy serves besides the cluster's certificates, and what it fails to serve.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CertificateReport {
    /// The certificate of `--tls-cert`.
    pub file: Option<FileCertificate>,
    /// In human-readable form: a port that cannot be opened, or a certificate that cannot be used.
    pub problems: Vec<String>,
}

/// See [`CertificateReport::file`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileCertificate {
    /// The DNS names that it is valid for.
    pub names: Vec<String>,
    /// Its expiry, in milliseconds since 1970.
    pub not_after_ms: u64,
    /// The SHA-256 of the leaf, hexadecimal.
    pub fingerprint: String,
    /// Whether another CA than the cluster's own has issued it.
    pub replaced: bool,
}
