//! Certificates on the proxy socket.
//!
//! The controller sends the next [`CertificateUpdate`] only after the proxy has answered the last with a
//! [`CertificateReport`]. A route response therefore queues behind at most one update on the socket.

use holdfast_types::SecretText;
use serde::{Deserialize, Serialize};

/// An incremental update of the certificates and ACME challenges that a proxy must serve.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CertificateUpdate {
    /// Replaces the proxy's ACME challenges. `None` while the cluster orders no certificates.
    pub acme: Option<AcmeChallenges>,
    /// Whether the controller starts over, and sends all certificates in this and the next updates. The proxy
    /// discards its cursor. At the next update with a `cursor`, it drops every name that was not sent again.
    pub restarts: bool,
    /// The changed names. Each entry replaces the proxy's certificates for that name.
    pub names: Vec<NamedCertificates>,
    /// Set once the proxy has all updates. The proxy sends it on reconnecting, to get only later changes.
    pub cursor: Option<String>,
}

/// The data that a proxy needs to answer the CA's challenges.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AcmeChallenges {
    /// The account key's thumbprint. `TOKEN.THUMBPRINT` answers any HTTP-01 challenge (RFC 8555, 8.1).
    pub thumbprint: Option<String>,
    /// One DNS-01 challenge zone for each wildcard of the cluster.
    pub zones: Vec<ChallengeZone>,
}

/// The zone `_acme-challenge.DOMAIN`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChallengeZone {
    /// The domain, in lower case and without a trailing dot.
    pub domain: String,
    /// The TXT values to serve: the cluster's pending challenge, and any that a Plane proxy has published.
    pub txt: Vec<String>,
}

/// The certificates of a name, each as key and chain in PEM. If both are absent, the name is removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedCertificates {
    /// A host name or a wildcard, in lower case.
    pub name: String,
    /// The certificate installed by an operator. It takes precedence until it expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own: Option<SecretText>,
    /// The certificate ordered by the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issued: Option<SecretText>,
}

/// A proxy's report of its own certificate file and of any TLS problems.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CertificateReport {
    /// The certificate of `--tls-cert`.
    pub file: Option<FileCertificate>,
    /// Human-readable problems, such as a port that cannot be opened or an unusable certificate.
    pub problems: Vec<String>,
}

/// Describes the certificate in a proxy's `--tls-cert` file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileCertificate {
    /// The DNS names that the certificate covers.
    pub names: Vec<String>,
    /// When the certificate expires, in milliseconds since 1970.
    pub not_after_ms: u64,
    /// The SHA-256 of the leaf, hexadecimal.
    pub fingerprint: String,
    /// Whether the certificate was issued by a CA other than the cluster's own.
    pub replaced: bool,
}
