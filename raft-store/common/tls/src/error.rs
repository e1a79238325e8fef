//! TLS errors, worded for an operator.

use std::io;
use std::path::PathBuf;
use tokio_rustls::rustls::{self, AlertDescription, CertificateError, Error, InconsistentKeys};

const REISSUE: &str = "create one with `holdfast certs`, or with `openssl req -x509 -addext basicConstraints=CA:FALSE \
                       -addext subjectAltName=DNS:HOST,IP:ADDRESS` and give that file as the CA too";

#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file can't be read, or lacks the expected PEM section.
    #[error("{path}: {problem}", path = path.display())]
    File { path: PathBuf, problem: String },
    /// The certificate and the key do not match, or are of an unsupported type.
    #[error("the certificate {path} can't be used: {problem}", path = path.display())]
    Unusable { path: PathBuf, problem: String },
}

impl TlsError {
    pub(crate) fn file(path: impl Into<PathBuf>, problem: String) -> Self {
        Self::File { path: path.into(), problem }
    }

    pub(crate) fn with_key(path: impl Into<PathBuf>, error: &Error) -> Self {
        Self::Unusable { path: path.into(), problem: key_problem(error) }
    }

    pub(crate) fn unusable(path: impl Into<PathBuf>, error: &impl ToString) -> Self {
        Self::Unusable { path: path.into(), problem: error.to_string() }
    }
}

pub(crate) fn key_problem(error: &Error) -> String {
    match error {
        Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
            "the private key does not belong to the first certificate in the file".to_owned()
        }
        error => text(error),
    }
}

/// Explains `error` if TLS caused it, and otherwise returns `None`. The text calls the peer "it".
pub fn explain(error: &(dyn std::error::Error + 'static)) -> Option<String> {
    let mut cause = Some(error);
    while let Some(error) = cause {
        if let Some(error) = error.downcast_ref::<Error>() {
            return Some(text(error));
        }
        // `io::Error::source` skips the wrapped error, so unwrap it with `get_ref`.
        let inner = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        cause = match inner {
            Some(inner) => Some(inner),
            None => error.source(),
        };
    }
    None
}

pub fn root_cause<'a>(error: &'a (dyn std::error::Error + 'static)) -> &'a (dyn std::error::Error + 'static) {
    error.source().map_or(error, root_cause)
}

/// Returns why a request failed: the [TLS problem](explain), or else the root cause, such as "connection
/// refused". An HTTP client's outer errors only repeat the URL.
pub fn failure_reason(error: &(dyn std::error::Error + 'static)) -> String {
    explain(error).unwrap_or_else(|| root_cause(error).to_string())
}

fn text(error: &Error) -> String {
    let said = |what: &str| format!("it rejected our certificate: {what}");
    match error {
        Error::NoCertificatesPresented => "it presented no certificate".to_owned(),
        Error::InvalidCertificate(error) => certificate(error),
        Error::InvalidMessage(_) => "it does not speak TLS".to_owned(),
        Error::AlertReceived(alert) => match alert {
            AlertDescription::CertificateRequired => "it requires a certificate, and we have none".to_owned(),
            AlertDescription::CertificateExpired => said("it has expired or is not valid yet"),
            AlertDescription::UnknownCA => said("it does not trust the CA that issued it"),
            AlertDescription::UnsupportedCertificate => said("it is not issued for this use"),
            AlertDescription::BadCertificate => said("it is issued for another name or address"),
            AlertDescription::CertificateUnknown | AlertDescription::AccessDenied => {
                said("it gives no reason")
            }
            other => format!("it aborted the TLS handshake: {other:?}"),
        },
        other => other.to_string(),
    }
}

fn certificate(error: &CertificateError) -> String {
    use rustls::CertificateError as E;
    match error {
        E::Expired | E::ExpiredContext { .. } => "its certificate has expired".to_owned(),
        E::NotValidYet | E::NotValidYetContext { .. } => "its certificate is not valid yet".to_owned(),
        E::UnknownIssuer => "its certificate was not issued by a trusted CA".to_owned(),
        E::NotValidForNameContext { expected, presented } if presented.is_empty() => format!(
            "its certificate has no subjectAltName for {}, and a common name (CN) does not count: {REISSUE}",
            expected.to_str()
        ),
        E::NotValidForNameContext { expected, .. } => {
            let names = issued_for(error).join(", ");
            format!("its certificate is issued for [{names}], and not for {}", expected.to_str())
        }
        E::InvalidPurpose | E::InvalidPurposeContext { .. } => {
            "its certificate is not issued for this use (extended key usage)".to_owned()
        }
        // Match by text, since rustls wraps these webpki errors without exporting their type.
        E::Other(other) if other.to_string() == "CaUsedAsEndEntity" => {
            format!("its certificate is a CA's (CA:TRUE), as self-signed ones are by default: {REISSUE}")
        }
        E::Other(other) if other.to_string() == "UnsupportedCertVersion" => {
            format!("its certificate is of X.509 version 1, which has no subjectAltName: {REISSUE}")
        }
        other => format!("its certificate is not valid: {other}"),
    }
}

pub(crate) fn issued_for(error: &CertificateError) -> Vec<String> {
    let CertificateError::NotValidForNameContext { presented, .. } = error else { return Vec::new() };
    // rustls formats the names as `DnsName("a")` and `IpAddress(10.0.0.1)`.
    let name = |text: &String| text.split(['(', ')', '"']).rfind(|part| !part.is_empty()).map(str::to_owned);
    presented.iter().filter_map(name).collect()
}
