//! The certificates that proxies serve, and their orders. Times are those of
//! `CertificateReads::tls_time_ms`, because a certificate also expires while cluster time stands still.

use bincode::{Decode, Encode};
use holdfast_tables::WEEK_MS;
use holdfast_tables::appended_field;
use holdfast_tables::codec::OneVersion;
use holdfast_types::SecretText;
use std::collections::BTreeSet;

impl OneVersion for TlsSettings {}
impl OneVersion for TlsPems {}
impl OneVersion for TlsDue {}

appended_field!(TlsName, dns_problem: Option<String>);

/// The wildcard that covers a host name. A wildcard is its own.
pub fn covering_wildcard(name: &str) -> String {
    format!("*.{}", name.split_once('.').map_or("", |(_, parent)| parent))
}

/// `meta/tls`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct TlsSettings {
    /// `None` while the cluster orders no certificates.
    pub acme: Option<AcmeConfig>,
    /// While `acme` is set, it is of that directory.
    pub account: Option<AcmeAccount>,
    /// The host names after this one have not been rescheduled since the settings changed.
    pub review_after: Option<String>,
    /// The last key that was written to `tls_pems`.
    pub revision: u64,
    /// The last removal that `tls_pems` no longer has. A proxy that is behind it needs a full listing.
    pub forgotten_revision: u64,
    /// The number of names with an operator's own certificate.
    pub own_names: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct AcmeConfig {
    pub email: String,
    pub directory: String,
    /// The cluster's own names: the hosts of its connects, and `*.DOMAIN` for its key URLs.
    pub names: BTreeSet<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct AcmeAccount {
    pub directory: String,
    /// The contact that the CA has.
    pub email: String,
    /// Of its key (RFC 7638), in base64url.
    pub thumbprint: String,
    pub credentials: SecretText,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Validity {
    pub not_before_ms: u64,
    pub not_after_ms: u64,
}

impl Validity {
    /// When the cluster orders a successor for an operator's certificate, so that the name never lacks one.
    pub fn succession_ms(self) -> u64 {
        self.not_after_ms - (self.not_after_ms.saturating_sub(self.not_before_ms) / 3).min(WEEK_MS)
    }
}

/// A host name or a wildcard. Its certificates are in [`TlsPems`], so that leases and listings stay small.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct TlsName {
    /// The namespace of its key; `None` for a name of the cluster.
    pub namespace: Option<String>,
    pub own: Option<Validity>,
    pub issued: Option<IssuedCertificate>,
    pub progress: OrderProgress,
    /// For each recent certificate, the directory and until when it counts against that CA's weekly limit.
    pub issuances: Vec<(String, u64)>,
    /// Since when it is no longer served. The record stays for a while, in case the name is added again.
    pub retired_at_ms: Option<u64>,
    /// Its key in `tls_pems`, or 0.
    pub revision: u64,
    /// Its time in `tls_due`.
    pub indexed_at_ms: u64,
    /// Why its DNS records no longer lead to the proxies alone, although it has a certificate.
    pub dns_problem: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct IssuedCertificate {
    pub directory: String,
    pub validity: Validity,
    pub renew_at_ms: u64,
}

/// The dealings with one CA about a name. They start afresh when the directory changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct OrderProgress {
    pub directory: String,
    /// When the next lease can be taken. During a lease, this is its deadline.
    pub next_at_ms: u64,
    /// Until when the CA has asked us to wait. Not even an operator's retry comes earlier.
    pub not_before_ms: u64,
    pub lease: Option<OrderLease>,
    pub order: Option<PendingOrder>,
    pub failure: Option<OrderFailure>,
    /// [Refusals](FailureKind::is_refusal) since the last success.
    pub refusals: u32,
    /// Other failures since the last success.
    pub setbacks: u32,
    /// For each recent order without a certificate, until when it counts against the hourly limit. An order
    /// counts from its beginning, since a holder that dies reports no failure.
    pub attempts: Vec<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct OrderLease {
    pub id: u64,
    /// The holder's member id.
    pub controller: u64,
    /// Whether an order was counted under this lease.
    pub has_begun: bool,
}

/// What the next holder of the lease needs to resume an order.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct PendingOrder {
    pub url: String,
    /// The certificate's private key, in PEM.
    pub key: SecretText,
    /// The answer to a DNS-01 challenge.
    pub txt_value: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct OrderFailure {
    pub kind: FailureKind,
    pub reason: String,
    /// The member that has made the attempt.
    pub controller: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum FailureKind {
    /// The name does not lead to the proxies, so the CA was not asked.
    Precheck,
    /// The CA or the DNS did not respond. A stored order stays.
    Unreachable,
    /// The CA has refused. A stored order is dropped.
    Refused,
    /// One of our own limits on orders is reached.
    Limited,
    /// As `Refused`, but the CA could not connect, and the name has an address at which no proxy responds. The next validation may
    /// try another.
    DeadAddress,
}

impl FailureKind {
    /// Whether the CA has counted it against its limit on failed orders.
    pub fn is_refusal(self) -> bool {
        matches!(self, Self::Refused | Self::DeadAddress)
    }
}

/// The certificates of a name, each as key and chain in PEM. A change moves the row to the end of its table,
/// which is therefore also the log that proxies follow.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct TlsPems {
    pub name: String,
    pub own: Option<SecretText>,
    pub issued: Option<SecretText>,
    /// Proxies must drop the name.
    pub is_retired: bool,
}

/// What it takes to choose among the names that are due, without reading their records.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct TlsDue {
    pub namespace: Option<String>,
    /// The member whose attempt was the last, if that has failed.
    pub failed_on: Option<u64>,
}
