//! Reads certificates and keys.

use crate::error::TlsError;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};
use tokio_rustls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{CertificateError, Error, RootCertStore};

/// Where Linux distributions keep the certificates of the CAs that the system trusts: Debian and Alpine, Fedora, SUSE, others.
const SYSTEM_ROOTS: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];
/// The variable that names another such file, as for OpenSSL.
const SYSTEM_ROOTS_VARIABLE: &str = "SSL_CERT_FILE";

/// The cryptography of all connections.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();
    #[expect(
        deprecated,
        reason = "it lacks only post-quantum key exchange; AWS-LC, which has it, compiles for minutes"
    )]
    PROVIDER.get_or_init(|| Arc::new(ring::default_provider())).clone()
}

/// The certificates of a file, in their order. There is at least one.
pub(crate) fn read_chain(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let read = CertificateDer::pem_file_iter(path).and_then(|certificates| certificates.collect());
    match read {
        Ok(chain) if Vec::is_empty(&chain) => Err(TlsError::file(path, pem::Error::NoItemsFound)),
        Ok(chain) => Ok(chain),
        Err(error) => Err(TlsError::file(path, error)),
    }
}

/// When the first certificate of a file expires; none if that can't be found out.
pub(crate) fn expiry(path: &Path) -> Option<SystemTime> {
    let chain = read_chain(path).ok()?;
    let certificate = ParsedCertificate::try_from(chain.first()?).ok()?;
    // The library names the end of a certificate only when it refuses one that has expired, so it is asked about a time when
    // all have. It looks at that before it looks for a CA.
    let never = UnixTime::since_unix_epoch(Duration::MAX);
    match verify_server_cert_signed_by_trust_anchor(&certificate, &RootCertStore::empty(), &[], never, &[]) {
        Err(Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. })) => {
            SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(not_after.as_secs()))
        }
        _ => None,
    }
}

/// The first key of a file.
pub(crate) fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    PrivateKeyDer::from_pem_file(path).map_err(|error| TlsError::file(path, error))
}

/// The CAs of a file.
pub(crate) fn read_roots(path: &Path) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in read_chain(path)? {
        roots.add(certificate).map_err(|error| TlsError::unusable(path, &error))?;
    }
    Ok(Arc::new(roots))
}

/// The CAs that the system trusts; none if it has no such file.
pub(crate) fn system_roots() -> RootCertStore {
    let named = std::env::var_os(SYSTEM_ROOTS_VARIABLE).map(PathBuf::from);
    let mut files = named.into_iter().chain(SYSTEM_ROOTS.map(PathBuf::from));
    let mut roots = RootCertStore::empty();
    if let Some(certificates) = files.find_map(|path| read_chain(&path).ok()) {
        // Some systems trust certificates of a kind that is not supported here.
        roots.add_parsable_certificates(certificates);
    }
    roots
}
