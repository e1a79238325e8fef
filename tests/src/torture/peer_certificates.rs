//! The certificate that the controllers present to each other, and the ways in which a renewal spoils it.

use crate::hosts::Host;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{fs, io};

/// A controller reads changed files within 5 s, so it has loaded a renewal after this time.
pub(super) const LOADED_WITHIN: Duration = Duration::from_secs(7);
const CA: &str = "peer-ca.pem";
const CERTIFICATE: &str = "peer.pem";
const KEY: &str = "peer-key.pem";

/// Why no peer accepts a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CertificateFlaw {
    /// It is valid while the controllers load it, and expires within [`LOADED_WITHIN`].
    Expired,
    OtherCa,
    OtherName,
    NoClientAuth,
}

impl CertificateFlaw {
    pub(super) const ALL: [Self; 4] = [Self::Expired, Self::OtherCa, Self::OtherName, Self::NoClientAuth];
}

/// One certificate for all controllers. Unlike those of `holdfast certs`, it is valid from 1975 to 4096, so
/// that a step of a wall clock is not also a fault of the certificate.
#[derive(Debug)]
pub(super) struct PeerCertificates {
    dir: PathBuf,
    hosts: Vec<String>,
    ca: CertifiedIssuer<'static, KeyPair>,
    /// Renewals keep the key, so that one rename replaces the certificate.
    key: KeyPair,
}

fn new_ca(name: &str) -> Result<CertifiedIssuer<'static, KeyPair>, rcgen::Error> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate()?)
}

impl PeerCertificates {
    /// Writes a CA, a key and a valid certificate for `hosts` into `dir`.
    pub(super) fn make(dir: &Path, hosts: Vec<String>) -> io::Result<Self> {
        let ca = new_ca("torture CA").map_err(io::Error::other)?;
        let key = KeyPair::generate().map_err(io::Error::other)?;
        fs::write(dir.join(CA), ca.pem())?;
        fs::write(dir.join(KEY), key.serialize_pem())?;
        let certificates = Self { dir: dir.to_owned(), hosts, ca, key };
        certificates.renew(None)?;
        Ok(certificates)
    }

    /// Makes a controller use peer TLS from its next start on.
    pub(super) fn offer_to(&self, controller: &mut Host) {
        for (flag, file) in [("--peer-ca", CA), ("--peer-tls-cert", CERTIFICATE), ("--peer-tls-key", KEY)] {
            controller.process.set_flag(flag, &self.dir.join(file).display().to_string());
        }
    }

    /// Replaces the certificate's file.
    pub(super) fn renew(&self, flaw: Option<CertificateFlaw>) -> io::Result<()> {
        let new = self.dir.join(CERTIFICATE).with_extension("new");
        fs::write(&new, self.issue(flaw).map_err(io::Error::other)?)?;
        fs::rename(new, self.dir.join(CERTIFICATE))
    }

    fn issue(&self, flaw: Option<CertificateFlaw>) -> Result<String, rcgen::Error> {
        let mut params = CertificateParams::new(match flaw {
            Some(CertificateFlaw::OtherName) => vec!["other.test".to_owned()],
            _ => self.hosts.clone(),
        })?;
        params.extended_key_usages = match flaw {
            Some(CertificateFlaw::NoClientAuth) => vec![ServerAuth],
            _ => vec![ServerAuth, ClientAuth],
        };
        if flaw == Some(CertificateFlaw::Expired) {
            let now = date_time_ymd(1970, 1, 1) + SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
            // A certificate is valid through its last second.
            params.not_after = now + LOADED_WITHIN - Duration::from_secs(1);
        }
        let other_ca = (flaw == Some(CertificateFlaw::OtherCa)).then(|| new_ca("other CA")).transpose()?;
        Ok(params.signed_by(&self.key, other_ca.as_ref().unwrap_or(&self.ca))?.pem())
    }
}
