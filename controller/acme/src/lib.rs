//! Orders certificates from an ACME CA (RFC 8555), and plans their renewal (RFC 9773).
//!
//! This crate stores nothing and retries no order.
//!
//! ```text
//!   Precheck::run ─▶ CaAccount::place ─▶ the caller stores URL and key ─┬─▶ CaOrder::complete
//!                    CaAccount::resume, after a failure or a crash ─────┘
//! ```

mod account;
mod error;
mod order;
mod precheck;
mod renewal;
mod transport;

pub use account::CaAccount;
pub use error::AcmeError;
pub use order::{CaOrder, ChallengeResponse, new_key};
pub use precheck::{DnsVerdict, Precheck};
pub use renewal::{RenewalAdvice, RenewalPlan};
pub use transport::CaTransport;
