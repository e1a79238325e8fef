//! The commands for TLS certificates. Times are on the clock of `View::leader_wall_ms`.

use super::records::{AcmeAccount, AcmeConfig, FailureKind, PendingOrder, Validity};
use bincode::{Decode, Encode};
use holdfast_tables::old_levels::{FORMAT_LEVEL_HOST_CHECKS, FORMAT_LEVEL_TLS};
use holdfast_types::SecretText;
use std::collections::BTreeSet;

/// An idempotent change to certificates. It is refused only if it exceeds a size limit.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum TlsCommand {
    /// Turns ACME ordering on or off, and retries the failed orders for the cluster's own names.
    Configure(Option<AcmeConfig>),
    /// Replaces the names to order certificates for ([`AcmeConfig::names`]), if ACME is on.
    Rename(BTreeSet<String>),
    /// After a settings change, reschedules the certificate checks of the next batch of host names.
    Review,
    /// Replaces the ACME account, if its CA is in use and `previous` is the current account's thumbprint.
    SetAccount { previous: Option<String>, account: AcmeAccount },
    /// Stores an operator's own certificate for each of its names.
    Install { names: BTreeSet<String>, pem: SecretText, validity: Validity },
    /// Removes the operator's own certificate from one name.
    Uninstall { name: String },
    /// Requests the lease to order the certificate of `name`; `id` is a random lease id. If no order is
    /// needed or a rate limit is reached, reschedules or deletes the name's record instead.
    Lease { name: String, controller: u64, id: u64 },
    /// Advances the order for `name`. Accepted only while `lease` is the id of the name's latest lease.
    Step { name: String, lease: u64, step: OrderStep },
    /// Records or clears the DNS problem of a name that has a certificate.
    NoteDns { name: String, problem: Option<String> },
}

impl TlsCommand {
    /// Returns the lowest format level at which the command may be proposed.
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

/// A step in ordering a certificate. `Extend`, `Begin` and `Store` extend the order's lease; the rest end it.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum OrderStep {
    Extend,
    /// Counts an order, or ends the lease at a rate limit. Must be committed before the CA gets the order.
    Begin,
    /// Stores the pending order and its private key. Must be committed before the ACME order is finalised.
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
    /// The attempt failed. `not_before_ms` comes from the CA's `Retry-After`.
    Failed {
        kind: FailureKind,
        reason: String,
        not_before_ms: Option<u64>,
    },
}
