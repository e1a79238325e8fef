//! The TLS certificates that the proxies serve, and their ACME orders.

mod apply;
mod commands;
mod limits;
mod names;
mod orders;
mod reads;
mod records;

pub use commands::{OrderStep, TlsCommand};
pub use limits::*;
pub use reads::CertificateReads;
pub use records::{
    AcmeAccount, AcmeConfig, FailureKind, IssuedCertificate, OrderFailure, OrderLease, OrderProgress,
    PendingOrder, TlsDue, TlsName, TlsPems, TlsSettings, Validity, covering_wildcard,
};

pub(crate) use apply::apply_tls;
pub(crate) use names::{reschedule_tls_name, retry_tls_name};
