//! Bounds of certificates and their orders.

use holdfast_tables::WEEK_MS;

/// How long the lease of a certificate's order lasts after its holder's last step.
pub const ORDER_LEASE_MS: u64 = 15_000;
/// The head start that other controllers get over the one whose attempt has failed.
pub const ORDER_STAND_BACK_MS: u64 = 3_000;
/// Let's Encrypt's limit for one name.
pub const FAILED_ORDERS_PER_HOUR_MAX: usize = 5;
/// Let's Encrypt's limit for one name.
pub const CERTIFICATES_PER_WEEK_MAX: usize = 5;
/// Most orders of one namespace in an hour of the clock, so that it cannot use up the account's limit.
pub const NAMESPACE_ORDERS_PER_HOUR_MAX: u64 = 50;
/// Most first certificates of one namespace, in a week of the clock, for names below the cluster's domain. Let's Encrypt issues 50
/// for a domain in any seven days, which can span two such weeks.
pub const NAMESPACE_SUBDOMAINS_PER_WEEK_MAX: u64 = 20;
/// Longest time until the record of a certificate is looked at again.
pub const TLS_WAIT_MS_MAX: u64 = WEEK_MS;
/// Most host names that one entry reschedules after the settings for certificates have changed.
pub const TLS_REVIEW_HOSTS_MAX: usize = 256;
/// Most names of an operator's certificate, and of the cluster itself.
pub const CERTIFICATE_NAMES_MAX: usize = 100;
/// Most names that have an operator's certificate.
pub const OWN_CERTIFICATE_NAMES_MAX: u64 = 20_000;
/// Largest chain, pending order or ACME account, in bytes.
pub const PEM_BYTES_MAX: usize = 32 * 1024;
