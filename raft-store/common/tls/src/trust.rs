//! Verifies certificates: for a client whose CA file may change, and before a certificate is installed.

use crate::error::{TlsError, explain};
use crate::files::{provider, read_roots, system_roots};
use crate::reload::{Reload, Reloading, Reread};
use std::fmt;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{
    WebPkiServerVerifier, verify_server_cert_signed_by_trust_anchor, verify_server_name,
};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

pub(crate) enum TrustedCas {
    /// The CAs in a file, which is checked at each handshake so that replacing a CA needs no restart.
    File(Reloading<Arc<WebPkiServerVerifier>>),
    /// The system's CAs, loaded lazily at the first handshake because loading is slow.
    System,
}

impl TrustedCas {
    pub(crate) fn load(path: &Path) -> Result<Self, TlsError> {
        let file = path.to_owned();
        let make = move || {
            let verifier =
                WebPkiServerVerifier::builder_with_provider(read_roots(&file)?, provider()).build();
            verifier.map_err(|error| TlsError::unusable(&file, &error))
        };
        Reloading::new(vec![path.to_owned()], Box::new(make)).map(Self::File)
    }

    fn current(&self) -> Result<Arc<WebPkiServerVerifier>, Error> {
        static SYSTEM: OnceLock<Arc<WebPkiServerVerifier>> = OnceLock::new();
        match (self, SYSTEM.get()) {
            (Self::File(file), _) => Ok(Arc::clone(&*file.current())),
            (Self::System, Some(verifier)) => Ok(verifier.clone()),
            (Self::System, None) => {
                // Building fails only if the system has no CA. The next handshake then loads the CAs again.
                let built =
                    WebPkiServerVerifier::builder_with_provider(system_roots().into(), provider()).build();
                let verifier = built.map_err(|_| CertificateError::UnknownIssuer)?;
                Ok(SYSTEM.get_or_init(|| verifier).clone())
            }
        }
    }
}

impl fmt::Debug for TrustedCas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TrustedCas")
    }
}

impl ServerCertVerifier for TrustedCas {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        // Reload only a regular file. Reading a pipe a second time would block forever.
        if let Self::File(file) = self
            && file.name().is_file()
        {
            file.reload(Reread::IfChanged);
        }
        self.current()?.verify_server_cert(certificate, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.current()?.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.current()?.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}

/// Parses the certificates in `pem`, stopping at the first damaged one.
pub fn certificates_in(pem: &str) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(pem.as_bytes()).map_while(Result::ok).collect()
}

/// Checks a server's chain against `cas` for each of `names`. If `cas` is empty, the issuer is not checked.
/// The error is a sentence that begins with "its certificate".
pub fn check_chain(
    chain: &[CertificateDer<'_>],
    cas: &[CertificateDer<'_>],
    names: &[String],
) -> Result<(), String> {
    let explained = |error: Error| explain(&error).unwrap_or_default();
    let (certificate, intermediates) = chain.split_first().ok_or("its certificate is missing")?;
    let certificate = ParsedCertificate::try_from(certificate).map_err(explained)?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(cas.iter().cloned());
    let algorithms = provider().signature_verification_algorithms.all;
    let now = UnixTime::now();
    if let Err(error) =
        verify_server_cert_signed_by_trust_anchor(&certificate, &roots, intermediates, now, algorithms)
    {
        // With empty `cas`, only report a wrong validity period, which rustls checks before the issuer.
        let is_about_time = matches!(
            error,
            Error::InvalidCertificate(
                CertificateError::ExpiredContext { .. } | CertificateError::NotValidYetContext { .. }
            )
        );
        if is_about_time || !cas.is_empty() {
            return Err(explained(error));
        }
    }
    names.iter().try_for_each(|name| {
        let name = ServerName::try_from(name.as_str())
            .map_err(|_| format!("its certificate cannot be valid for {name:?}"))?;
        verify_server_name(&certificate, &name).map_err(explained)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authority::Authority;
    use std::time::{Duration, SystemTime};

    const HOUR: Duration = Duration::from_secs(3_600);

    #[test]
    fn a_chain_is_checked_for_its_time_its_issuer_the_issuers_domains_and_its_names() {
        let later = SystemTime::now() + HOUR;
        let (authority, ca) = Authority::create_for("proxy", &["a.test"], later).unwrap();
        let (_, other) = Authority::create(later).unwrap();
        let check = |issued_for: &str, until, ca: &str, name: &str| {
            let chain = certificates_in(&authority.issue(&[issued_for], until).unwrap().certificate);
            check_chain(&chain, &certificates_in(ca), &[name.to_owned()]).err().unwrap_or_default()
        };
        assert_eq!(check("*.a.test", later, &ca.certificate, "x.a.test"), "");
        assert_eq!(check("*.b.test", later, "", "x.b.test"), "");
        assert!(check("*.b.test", later, &ca.certificate, "x.b.test").contains("NameConstraint"));
        assert!(check("*.a.test", later, &other.certificate, "x.a.test").contains("trusted CA"));
        assert!(check("*.a.test", later, "", "x.b.test").contains("not for x.b.test"));
        assert!(check("*.a.test", SystemTime::now() - HOUR, "", "x.a.test").contains("expired"));
    }

    #[test]
    fn a_client_trusts_what_its_file_has_now_or_had_last() {
        let later = SystemTime::now() + HOUR;
        let cas = [Authority::create(later).unwrap(), Authority::create(later).unwrap()];
        let [old, new] = [0, 1].map(|index| cas[index].1.certificate.as_str());
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, old).unwrap();
        let client = TrustedCas::load(file.path()).unwrap();
        let name = ServerName::try_from("a.test").unwrap();
        let both = format!("{old}{new}");
        for (text, trusted) in
            [(old, [true, false]), (&both, [true, true]), (new, [false, true]), ("", [false, true])]
        {
            std::fs::write(&file, text).unwrap();
            let accepted = cas.each_ref().map(|(authority, _)| {
                let certificate = authority.issue(&["a.test"], later).unwrap().der.into();
                client.verify_server_cert(&certificate, &[], &name, &[], UnixTime::now()).is_ok()
            });
            assert_eq!(accepted, trusted);
        }
    }
}
