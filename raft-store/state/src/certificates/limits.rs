use holdfast_tables::WEEK_MS;

/// How long the lease of a certificate's order lasts after its holder's last step.
pub const ORDER_LEASE_MS: u64 = 15_000;
/// After a controller's certificate order fails, the other controllers get this head start for the retry.
pub const ORDER_STAND_BACK_MS: u64 = 3_000;
/// Let's Encrypt's hourly limit on failed validations of one host name.
pub const FAILED_ORDERS_PER_HOUR_MAX: usize = 5;
/// Let's Encrypt's weekly limit on certificates for one host name.
pub const CERTIFICATES_PER_WEEK_MAX: usize = 5;
/// Maximum certificate orders per namespace and clock hour, so that none uses up the ACME account's limit.
pub const NAMESPACE_ORDERS_PER_HOUR_MAX: u64 = 50;
/// Maximum first certificates per namespace and fixed week, for names below the cluster's domain. Twice this
/// must stay below Let's Encrypt's 50 per domain in any seven days, which can span two fixed weeks.
pub const NAMESPACE_SUBDOMAINS_PER_WEEK_MAX: u64 = 20;
/// The longest interval between two checks of a certificate's record.
pub const TLS_WAIT_MS_MAX: u64 = WEEK_MS;
/// Maximum number of host names that one entry reschedules after the TLS settings have changed.
pub const TLS_REVIEW_HOSTS_MAX: usize = 256;
/// Maximum number of names in an operator's certificate, and of the cluster's own names.
pub const CERTIFICATE_NAMES_MAX: usize = 100;
pub const OWN_CERTIFICATE_NAMES_MAX: u64 = 20_000;
/// Maximum size of a certificate chain, a pending order or an ACME account.
pub const PEM_BYTES_MAX: usize = 32 * 1024;
