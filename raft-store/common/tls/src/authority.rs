//! A certificate authority for trials (`holdfast certs`) and for tests.

pub use rcgen::Error;

use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};
use std::time::{Duration, SystemTime};

/// How long before its creation a certificate is valid already, for machines whose clocks are behind.
const VALID_BEFORE: Duration = Duration::from_secs(24 * 60 * 60);

/// A certificate and its key.
#[derive(Clone)]
pub struct Issued {
    /// The certificate, in PEM.
    pub certificate: String,
    /// The same in DER.
    pub der: Vec<u8>,
    /// The key, in PEM.
    pub key: String,
}

/// Issues certificates.
pub struct Authority(Issuer<'static, KeyPair>);

/// Depends on the key alone, so that an authority can be opened again by it. Two authorities must not have the same name:
/// otherwise a certificate of one looks like a damaged one of the other.
fn authority(key: &KeyPair) -> CertificateParams {
    let mut params = CertificateParams::default();
    let id = hex::encode(params.key_identifier(key).into_iter().take(8).collect::<Vec<_>>());
    params.distinguished_name.push(DnType::CommonName, format!("Holdfast trial CA {id}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

impl Authority {
    /// Makes an authority and its own certificate, which is valid until then.
    pub fn create(until: SystemTime) -> Result<(Self, Issued), Error> {
        let key = KeyPair::generate()?;
        let own = issued(&valid(authority(&key), until).self_signed(&key)?, &key);
        Ok((Self(Issuer::new(authority(&key), key)), own))
    }

    /// Opens an authority that was made by [`Authority::create`], by its key in PEM.
    pub fn open(key: &str) -> Result<Self, Error> {
        let key = KeyPair::from_pem(key)?;
        Ok(Self(Issuer::new(authority(&key), key)))
    }

    /// Issues a certificate for host names and IP addresses, to connect with as well as to be connected to. It is valid
    /// until then.
    pub fn issue(&self, names: &[&str], until: SystemTime) -> Result<Issued, Error> {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = valid(CertificateParams::new(names.clone())?, until);
        params.distinguished_name.push(DnType::CommonName, names.first().map_or("", String::as_str));
        params.use_authority_key_identifier_extension = true;
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let key = KeyPair::generate()?;
        Ok(issued(&params.signed_by(&key, &self.0)?, &key))
    }
}

fn issued(certificate: &Certificate, key: &KeyPair) -> Issued {
    Issued { certificate: certificate.pem(), der: certificate.der().to_vec(), key: key.serialize_pem() }
}

fn valid(mut params: CertificateParams, until: SystemTime) -> CertificateParams {
    // A clock before 1970 is of no use for certificates anyway.
    let time = |at: SystemTime| {
        date_time_ymd(1970, 1, 1) + at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
    };
    params.not_before = time(SystemTime::now() - VALID_BEFORE);
    params.not_after = time(until);
    params
}
