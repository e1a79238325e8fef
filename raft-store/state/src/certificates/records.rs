//! Records of TLS certificates and their orders. Times are on the clock of `View::leader_wall_ms`,
//! because a certificate also expires while cluster time stands still.

use bincode::{Decode, Encode};
use holdfast_tables::codec::OneVersion;
use holdfast_tables::{WEEK_MS, appended_field};
use holdfast_types::SecretText;
use std::collections::BTreeSet;

impl OneVersion for TlsSettings {}
impl OneVersion for TlsPems {}
impl OneVersion for TlsDue {}

appended_field!(TlsName, dns_problem: Option<String>);

/// Returns the wildcard that covers the host name `name`. A wildcard covers itself.
pub fn covering_wildcard(name: &str) -> String {
    format!("*.{}", name.split_once('.').map_or("", |(_, parent)| parent))
}

/// `meta/tls`: the cluster's ACME settings and the counters of the certificate tables.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct TlsSettings {
    /// `None` while the cluster orders no certificates.
    pub acme: Option<AcmeConfig>,
    /// The ACME account. While `acme` is set, the account belongs to the CA that it names.
    pub account: Option<AcmeAccount>,
    /// The cursor of the scan that reschedules host names' certificate checks after a settings change.
    pub review_after: Option<String>,
    /// The number of the latest change to any certificate, which is the last row key in `tls_pems`.
    pub revision: u64,
    /// The latest revision deleted from `tls_pems`. A proxy that is further behind needs a full listing.
    pub forgotten_revision: u64,
    /// The number of names with an operator's own certificate.
    pub own_names: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct AcmeConfig {
    pub email: String,
    pub directory: String,
    /// The cluster's own names: the hosts in the URLs that connects return, and `*.DOMAIN` for key URLs.
    pub names: BTreeSet<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct AcmeAccount {
    pub directory: String,
    pub email: String,
    /// The thumbprint of the account's key (RFC 7638), in base64url.
    pub thumbprint: String,
    pub credentials: SecretText,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Validity {
    pub not_before_ms: u64,
    pub not_after_ms: u64,
}

impl Validity {
    /// Returns when to order a replacement for an operator's certificate: shortly before it expires.
    pub fn succession_ms(self) -> u64 {
        self.not_after_ms - (self.not_after_ms.saturating_sub(self.not_before_ms) / 3).min(WEEK_MS)
    }
}

/// The record of a host name or wildcard. The certificates are in [`TlsPems`], to keep this record small.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct TlsName {
    /// The namespace of the key that has this host name. `None` for one of the cluster's own names.
    pub namespace: Option<String>,
    pub own: Option<Validity>,
    pub issued: Option<IssuedCertificate>,
    pub progress: OrderProgress,
    /// Each recent certificate's ACME directory, and until when it counts against that CA's weekly limit.
    pub issuances: Vec<(String, u64)>,
    /// When proxies stopped serving the name. The record stays for a week, in case the name returns.
    pub retired_at_ms: Option<u64>,
    /// The name's row key in `tls_pems`, or 0.
    pub revision: u64,
    /// The name's time in the index `tls_due`.
    pub indexed_at_ms: u64,
    /// Why the name's DNS records do not point only at the proxies, although it has a certificate.
    pub dns_problem: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct IssuedCertificate {
    pub directory: String,
    pub validity: Validity,
    pub renew_at_ms: u64,
}

/// The state of a name's orders at one CA. It is reset when the ACME directory changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct OrderProgress {
    pub directory: String,
    /// When a controller may next take the lease to order. During a lease, this is the lease's deadline.
    pub next_at_ms: u64,
    /// The end of the CA's `Retry-After`. Even an operator's retry waits until then.
    pub not_before_ms: u64,
    pub lease: Option<OrderLease>,
    pub order: Option<PendingOrder>,
    pub failure: Option<OrderFailure>,
    /// The number of [refusals](FailureKind::is_refusal) since the last success.
    pub refusals: u32,
    /// The number of consecutive failed attempts that were not refusals by the CA. It sets the back-off.
    pub setbacks: u32,
    /// When each recent unsuccessful order stops counting against the hourly limit. An order counts from its
    /// beginning, since a lease holder that dies reports no failure.
    pub attempts: Vec<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct OrderLease {
    pub id: u64,
    pub controller: u64,
    /// Whether an order was begun under this lease, and so counted against the rate limits.
    pub has_begun: bool,
}

/// The state that the next lease holder needs to resume an order.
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
    pub controller: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum FailureKind {
    /// The name does not resolve to the proxies, so the CA was not contacted.
    Precheck,
    /// The CA or the DNS did not respond. Any pending order is kept, so that it can be resumed.
    Unreachable,
    /// The CA refused the order. Any pending order is dropped.
    Refused,
    /// One of Holdfast's own rate limits on orders is reached.
    Limited,
    /// Like `Refused`, but the CA could not connect, and no proxy responds at one of the name's addresses.
    /// The next validation may try another address.
    DeadAddress,
}

impl FailureKind {
    /// Returns true if the CA counts this failure against its limit on failed orders.
    pub fn is_refusal(self) -> bool {
        matches!(self, Self::Refused | Self::DeadAddress)
    }
}

/// A name's certificates, each as key and chain in PEM. A change moves the row to the end of its table, so
/// proxies can follow the table as a change log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct TlsPems {
    pub name: String,
    pub own: Option<SecretText>,
    pub issued: Option<SecretText>,
    /// The name is no longer served, so proxies must drop its certificates.
    pub is_retired: bool,
}

/// The value of a `tls_due` entry: enough to rank the due names without reading their records.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct TlsDue {
    pub namespace: Option<String>,
    /// The controller that made the last attempt, if that attempt failed.
    pub failed_on: Option<u64>,
}
