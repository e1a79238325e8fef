//! Reads certificates and keys.

use crate::error::TlsError;
use holdfast_types::written::read_text_lossy;
use std::fs::File;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};
use tokio_rustls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::crypto::ring::{self, kx_group};
use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{CertificateError, Error, RootCertStore};

/// Largest PEM file, in bytes. A system's bundle of CAs has less than 1 MiB.
const FILE_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// Returns the crypto provider for all connections. It prefers X25519 to the far more expensive P-384.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();
    let kx_groups = || vec![kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1];
    #[expect(
        deprecated,
        reason = "it lacks only post-quantum key exchange; AWS-LC, which has it, compiles for minutes"
    )]
    PROVIDER
        .get_or_init(|| Arc::new(CryptoProvider { kx_groups: kx_groups(), ..ring::default_provider() }))
        .clone()
}

fn read_pem(path: &Path) -> Result<String, TlsError> {
    // Decode lossily, since comments between PEM sections may be in any encoding.
    let text = File::open(path).and_then(|file| read_text_lossy(file, FILE_BYTES_MAX));
    Ok(normalise(&text.map_err(|error| TlsError::file(path, error.to_string()))?))
}

/// Puts each `-----BEGIN` at the start of its line. The parser would silently skip a section that is
/// indented, or that `cat` has put behind a byte-order mark or behind a file without a final newline.
pub(crate) fn normalise(pem: &str) -> String {
    let text = pem.replace('\u{feff}', "");
    let text = text.replace("----------BEGIN ", "-----\n-----BEGIN ");
    text.split(['\n', '\r']).flat_map(|line| [line.trim(), "\n"]).collect()
}

/// Explains why the `wanted` section can't be read from `text`. The parser's own errors may quote a key.
fn problem(text: &str, wanted: &str, error: &pem::Error) -> String {
    let found =
        ["CERTIFICATE REQUEST", "CERTIFICATE", "OPENSSH PRIVATE KEY", "PRIVATE KEY", "PUBLIC KEY", "PKCS7"]
            .into_iter()
            .find(|label| text.contains(&format!(" {label}-----")));
    // Detect both PKCS #8 encryption and OpenSSL's older form, whose headers also break reading certificates.
    let is_encrypted = (wanted == "PRIVATE KEY" && text.contains("-----BEGIN ENCRYPTED PRIVATE KEY"))
        || text.contains("Proc-Type: 4,ENCRYPTED");
    match (error, found) {
        _ if is_encrypted => {
            "its private key is encrypted, and Holdfast takes no passphrase: decrypt it with \
                              `openssl pkey -in FILE -out NEW_FILE`"
                .to_owned()
        }
        (pem::Error::NoItemsFound, _) if text.trim().is_empty() => "it is empty".to_owned(),
        (pem::Error::NoItemsFound, Some(found)) if found != wanted => {
            format!("it holds {found}, but no {wanted}")
        }
        (pem::Error::NoItemsFound, _) => format!(
            "it has no line -----BEGIN {wanted}-----; if it is DER, PKCS #12 or base64, convert it to PEM, and \
             save it as UTF-8"
        ),
        (pem::Error::MissingSectionEnd { .. }, _) => "it is cut off: an -----END line is missing".to_owned(),
        (pem::Error::IllegalSectionStart { .. }, _) => {
            "a -----BEGIN line does not end with five dashes; its line breaks may have been lost".to_owned()
        }
        _ => "the text between a -----BEGIN and an -----END line is not valid base64".to_owned(),
    }
}

/// Reads a file's certificates in order. Fails if there are none.
pub(crate) fn read_chain(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    parse_chain(&read_pem(path)?).map_err(|problem| TlsError::file(path, problem))
}

pub(crate) fn parse_chain(text: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let chain = CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>();
    chain
        .and_then(|chain| if chain.is_empty() { Err(pem::Error::NoItemsFound) } else { Ok(chain) })
        .map_err(|error| problem(text, "CERTIFICATE", &error))
}

/// Returns the earliest expiry in a file's chain, since an intermediate CA may expire before the certificate
/// that it has issued. Returns `None` if the file has no usable certificate at its start.
pub fn expiry(path: &Path) -> Option<SystemTime> {
    let chain = read_chain(path).ok()?;
    let (own, issuers) = chain.split_first()?;
    Some(issuers.iter().filter_map(not_after).fold(not_after(own)?, SystemTime::min))
}

fn not_after(certificate: &CertificateDer<'_>) -> Option<SystemTime> {
    let certificate = ParsedCertificate::try_from(certificate).ok()?;
    // rustls reveals `not_after` only in an expiry error, so provoke one by verifying at the latest possible
    // time. This needs no CA, because rustls checks the expiry first.
    let never = UnixTime::since_unix_epoch(Duration::MAX);
    match verify_server_cert_signed_by_trust_anchor(&certificate, &RootCertStore::empty(), &[], never, &[]) {
        Err(Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. })) => {
            SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(not_after.as_secs()))
        }
        _ => None,
    }
}

pub(crate) fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    parse_key(&read_pem(path)?).map_err(|problem| TlsError::file(path, problem))
}

pub(crate) fn parse_key(text: &str) -> Result<PrivateKeyDer<'static>, String> {
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| problem(text, "PRIVATE KEY", &error))
}

pub(crate) fn read_roots(path: &Path) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in read_chain(path)? {
        roots.add(certificate).map_err(|error| TlsError::unusable(path, &error))?;
    }
    Ok(Arc::new(roots))
}

/// Loads the system's trusted CAs, or only those in `SSL_CERT_FILE` and `SSL_CERT_DIR` if either is set.
pub(crate) fn system_roots() -> RootCertStore {
    let found = rustls_native_certs::load_native_certs();
    if let ([], [error, ..]) = (&found.certs[..], &found.errors[..]) {
        tracing::warn!("cannot read the system's trusted CAs: {error}");
    }
    let mut roots = RootCertStore::empty();
    // Skip unparsable certificates, since some systems trust kinds that rustls does not support.
    roots.add_parsable_certificates(found.certs);
    roots
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authority::{Authority, Issued};

    fn issued() -> Issued {
        Authority::create(SystemTime::now()).unwrap().1
    }

    fn read<T>(bytes: impl AsRef<[u8]>, reader: fn(&Path) -> Result<T, TlsError>) -> Result<T, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        reader(file.path()).map_err(|error| error.to_string())
    }

    #[test]
    fn a_file_expires_with_the_earliest_certificate_of_its_chain() {
        let at = |seconds: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(4_000_000_000 + seconds);
        let (authority, ca) = Authority::create(at(20)).unwrap();
        for (own, expected) in [(10, 10), (30, 20)] {
            let file = tempfile::NamedTempFile::new().unwrap();
            let chain = authority.issue(&["a"], at(own)).unwrap().certificate + &ca.certificate;
            std::fs::write(&file, chain).unwrap();
            assert_eq!(expiry(file.path()), Some(at(expected)));
        }
    }

    #[test]
    fn no_section_is_lost_however_the_file_was_saved_or_joined() {
        let (first, second) = (issued(), issued());
        let parts = [&first.certificate, &second.certificate, &first.key];
        let joined = |change: fn(&str) -> String| parts.map(|part| change(part)).concat();
        let plain = joined(str::to_owned);
        let key = read(&plain, read_key).unwrap();
        for bytes in [
            joined(|part| format!("\u{feff}{}", part.replace('\n', "\r\n"))).into_bytes(),
            joined(|part| part.trim_end().to_owned()).into_bytes(),
            joined(|part| format!("\u{feff}{}", part.trim_end())).into_bytes(),
            joined(|part| format!("    {}", part.replace('\n', " \n    "))).into_bytes(),
            format!("\u{feff}{plain}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
            [b"friendlyName: M\xfcller\n", plain.as_bytes()].concat(),
        ] {
            assert_eq!(
                read(&bytes, read_chain).unwrap(),
                [first.der.clone().into(), second.der.clone().into()]
            );
            assert_eq!(read(&bytes, read_key).unwrap(), key);
        }
        let disabled = format!("#{}{}", first.certificate, second.certificate);
        assert_eq!(read(disabled, read_chain).unwrap(), [second.der.into()]);
    }

    #[test]
    fn what_is_wrong_with_a_key_is_named_and_the_key_is_not_shown() {
        let Issued { certificate, der, key } = issued();
        let headers = "-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-256-CBC,00\n\n";
        for (bytes, problem) in [
            (key.replace("PRIVATE", "ENCRYPTED PRIVATE").into_bytes(), "is encrypted"),
            (
                key.replace("PRIVATE", "RSA PRIVATE").replacen("-----\n", headers, 1).into_bytes(),
                "is encrypted",
            ),
            (key.replace("PRIVATE", "OPENSSH PRIVATE").into_bytes(), "holds OPENSSH PRIVATE KEY"),
            (key.replace('\n', "\\n").into_bytes(), "line breaks"),
            (key.as_bytes()[..100].to_vec(), "cut off"),
            (key.replacen("-----\n", "-----\n!", 1).into_bytes(), "not valid base64"),
            (certificate.into_bytes(), "holds CERTIFICATE, but no PRIVATE KEY"),
            (der, "DER"),
            (Vec::new(), "empty"),
        ] {
            let error = read(bytes, read_key).unwrap_err();
            assert!(error.contains(problem) && error.len() < 250, "{problem}: {error}");
        }
    }
}
