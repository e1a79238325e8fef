//! Commands about the certificates that proxies serve. Times are those of `CertificateReads::tls_time_ms`.

use super::records::{AcmeAccount, AcmeConfig, FailureKind, PendingOrder, Validity};
use bincode::{Decode, Encode};
use holdfast_tables::old_levels::{FORMAT_LEVEL_HOST_CHECKS, FORMAT_LEVEL_TLS};
use holdfast_types::SecretText;
use std::collections::BTreeSet;

/// The outcome is `Updated`, unless a size is beyond its limit. Each command is safe to repeat.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum TlsCommand {
    /// Turns ordering on or off, and retries those of the cluster's own names that have failed.
    Configure(Option<AcmeConfig>),
    /// Replaces [`AcmeConfig::names`], if ordering is on.
    Rename(BTreeSet<String>),
    /// Continues at [`crate::certificates::TlsSettings::review_after`].
    Review,
    /// Accepted if the account is of the directory in use, and `previous` is the present one's thumbprint.
    SetAccount { previous: Option<String>, account: AcmeAccount },
    /// Stores an operator's own certificate for each of its names.
    Install { names: BTreeSet<String>, pem: SecretText, validity: Validity },
    /// Removes it from one name.
    Uninstall { name: String },
    /// Asks for the lease of a name that is due. `id` is random. If the name needs no work or must wait for a
    /// limit, this reschedules or deletes its record instead.
    Lease { name: String, controller: u64, id: u64 },
    /// Accepted only while `lease` is the id of the name's last lease.
    Step { name: String, lease: u64, step: OrderStep },
    /// Records what is wrong with the DNS of a name that has a certificate, or that nothing is.
    NoteDns { name: String, problem: Option<String> },
}

impl TlsCommand {
    /// The lowest format level at which it may be proposed.
    pub fn level(&self) -> u32 {
        match self {
            Self::NoteDns { .. }
            | Self::Step { step: OrderStep::Failed { kind: FailureKind::DeadAddress, .. }, .. } => {
                FORMAT_LEVEL_HOST_CHECKS
            }
            _ => FORMAT_LEVEL_TLS,
        }
    }
}

/// What the holder of a lease does. The first three extend the lease, and the others end it.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum OrderStep {
    Extend,
    /// Must be accepted before the CA is asked for a new order. At a limit, it ends the lease instead.
    Begin,
    /// Must be accepted before the order is finalised.
    Store(PendingOrder),
    /// The CA has issued this chain for the key of the stored order.
    Issued {
        chain: String,
        validity: Validity,
        renew_at_ms: u64,
        next_check_ms: u64,
    },
    /// The certificate needs no renewal yet.
    Checked {
        renew_at_ms: u64,
        next_check_ms: u64,
    },
    /// `not_before_ms` is from the CA's `Retry-After`.
    Failed {
        kind: FailureKind,
        reason: String,
        not_before_ms: Option<u64>,
    },
}
