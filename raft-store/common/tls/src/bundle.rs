//! A certificate with its chain and its private key.

use crate::error::key_problem;
use crate::files::{normalise, parse_chain, parse_key, provider};
use base64::prelude::{BASE64_STANDARD, Engine};
use sha2::{Digest, Sha256};
use std::fmt;
use std::sync::Arc;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::CertifiedKey;
use x509_parser::extensions::GeneralName;
use x509_parser::time::ASN1Time;

/// Name prefixes of the proxy CAs that `holdfast init` and `holdfast certs` create.
const OWN_ISSUERS: [&str; 2] = ["CN=Holdfast proxy CA ", "CN=Holdfast trial CA "];
/// The bytes that fill a PEM line of 64 characters.
const LINE_BYTES: usize = 48;

/// A certificate chain with its private key. The public fields describe the leaf certificate.
pub struct Bundle {
    /// The DNS names in the subjectAltName, in lower case, including wildcards. May be empty.
    pub names: Vec<String>,
    /// When the certificate becomes valid, in milliseconds since 1970.
    pub not_before_ms: u64,
    /// When the certificate expires, in milliseconds since 1970.
    pub not_after_ms: u64,
    pub issuer: String,
    pub is_self_signed: bool,
    /// The SHA-256 of the certificate's DER, in hexadecimal.
    pub fingerprint: String,
    pub(crate) certified: Arc<CertifiedKey>,
    key: PrivateKeyDer<'static>,
}

impl fmt::Debug for Bundle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Bundle").field(&self.names).field(&self.fingerprint).finish()
    }
}

impl Bundle {
    /// Parses a chain and its key, in either order. Checks no dates or issuer. Errors never quote `pem`.
    pub fn parse(pem: &str) -> Result<Self, String> {
        let text = normalise(pem);
        Self::new(parse_chain(&text)?, parse_key(&text)?)
    }

    pub(crate) fn new(
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
    ) -> Result<Self, String> {
        let certified = CertifiedKey::from_der(chain, key.clone_key(), &provider());
        let certified = Arc::new(certified.map_err(|error| key_problem(&error))?);
        let der: &[u8] = certified.end_entity_cert().map_err(|error| key_problem(&error))?;
        let (_, leaf) = x509_parser::parse_x509_certificate(der)
            .map_err(|error| format!("its certificate is not valid: {error}"))?;
        let extension = leaf
            .subject_alternative_name()
            .map_err(|error| format!("its certificate's subjectAltName is not valid: {error}"))?;
        let names = extension.iter().flat_map(|it| &it.value.general_names).filter_map(|name| match name {
            GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
            _ => None,
        });
        let unix_ms = |time: ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0).saturating_mul(1_000);
        Ok(Self {
            names: names.collect(),
            not_before_ms: unix_ms(leaf.validity().not_before),
            not_after_ms: unix_ms(leaf.validity().not_after),
            issuer: leaf.issuer().to_string(),
            is_self_signed: leaf.issuer().as_raw() == leaf.subject().as_raw(),
            fingerprint: hex::encode(Sha256::digest(der)),
            certified: certified.clone(),
            key,
        })
    }

    /// Returns whether the certificate is valid for `host`, which must be in lower case.
    pub fn covers(&self, host: &str) -> bool {
        let wildcard = wildcard_of(host);
        self.names.iter().any(|name| name == host || Some(name) == wildcard.as_ref())
    }

    /// Returns whether the issuer is a CA created by Holdfast, which browsers do not trust by default.
    pub fn is_from_own_ca(&self) -> bool {
        OWN_ISSUERS.iter().any(|own| self.issuer.starts_with(own))
    }

    /// Returns the chain in PEM, without the key or any comments.
    pub fn chain_pem(&self) -> String {
        self.certified.cert.iter().map(|der| section("CERTIFICATE", der)).collect()
    }

    /// Returns the private key in PEM, in its original encoding.
    pub fn key_pem(&self) -> String {
        let label = match self.key {
            PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
            PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
            _ => "PRIVATE KEY",
        };
        section(label, self.key.secret_der())
    }
}

/// Returns the only wildcard name that matches `host`, since `*` stands for exactly one label.
pub fn wildcard_of(host: &str) -> Option<String> {
    host.split_once('.').map(|(_, parent)| format!("*.{parent}"))
}

fn section(label: &str, der: &[u8]) -> String {
    let lines: Vec<String> = der.chunks(LINE_BYTES).map(|line| BASE64_STANDARD.encode(line)).collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authority::Authority;
    use std::time::{Duration, SystemTime};

    #[test]
    fn a_bundle_has_the_names_and_the_expiry_of_its_first_certificate_and_needs_its_key() {
        let until = SystemTime::UNIX_EPOCH + Duration::from_secs(4_000_000_000);
        for (purpose, is_own) in [("proxy", true), ("trial", true), ("public", false)] {
            let (authority, ca) = Authority::create_for(purpose, &[], until).unwrap();
            let issued = authority.issue(&["A.test", "*.b.test", "10.0.0.1"], until).unwrap();
            let chain = format!("{}{}", issued.certificate, ca.certificate);
            let text = format!("\u{feff}{}comment\n{chain}", issued.key).replace('\n', "\r\n");
            let bundle = Bundle::parse(&text).unwrap();
            assert_eq!(bundle.names, ["a.test", "*.b.test"]);
            assert_eq!((bundle.not_after_ms, bundle.is_from_own_ca()), (4_000_000_000_000, is_own));
            assert_eq!((bundle.chain_pem(), bundle.key_pem()), (chain.clone(), issued.key));
            let covered =
                ["a.test", "x.b.test", "x.a.test", "b.test", "x.y.b.test"].map(|it| bundle.covers(it));
            assert_eq!(covered, [true, true, false, false, false]);

            assert!(Bundle::parse(&chain).unwrap_err().contains("no PRIVATE KEY"));
            assert!(Bundle::parse(&format!("{chain}{}", ca.key)).unwrap_err().contains("does not belong"));
        }
    }
}
