//! A certificate authority: for `holdfast init`, `holdfast certs` and tests.

pub use rcgen::Error;

use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CidrSubnet, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints, PKCS_ECDSA_P256_SHA256,
    PublicKeyData, SignatureAlgorithm, date_time_ymd,
};
use std::time::{Duration, SystemTime};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;

/// How far certificates are backdated, for machines whose clocks are behind.
const BACKDATE_BY: Duration = Duration::from_secs(24 * 60 * 60);
/// The word that marks a CA as only for trying Holdfast out, as in the name "Holdfast trial CA …".
const TRIAL: &str = "trial";

#[derive(Clone)]
pub struct Issued {
    /// The certificate, in PEM.
    pub certificate: String,
    pub der: Vec<u8>,
    /// The key, in PEM.
    pub key: String,
}

/// Generates a P-256 key. rcgen's default is P-384, whose signatures are many times slower.
fn new_key() -> Result<KeyPair, Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

/// An uncompressed point on the curve P-256.
#[derive(Debug, Clone)]
pub struct PublicKey(Vec<u8>);

impl PublicKey {
    /// Generates a key pair, and returns the public key and the private key in PEM.
    pub fn generate() -> Result<(Self, String), Error> {
        let key = new_key()?;
        Ok((Self(key.public_key_raw().to_vec()), key.serialize_pem()))
    }

    pub fn from_hex(text: &str) -> Option<Self> {
        hex::decode(text).ok().filter(|point| point.len() == 65 && point.first() == Some(&4)).map(Self)
    }

    pub fn to_hex(&self) -> String {
        hex::encode(&self.0)
    }
}

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

pub struct Authority(Issuer<'static, KeyPair>);

/// Builds a CA's parameters from `purpose` and `key` alone, so that the CA can be reopened. Its name includes
/// the key's id: if two CAs had one name, each would report the other's certificates as badly signed.
fn authority(purpose: &str, key: &KeyPair) -> CertificateParams {
    let mut params = CertificateParams::default();
    let id = hex::encode(params.key_identifier(key).into_iter().take(8).collect::<Vec<_>>());
    params.distinguished_name.push(DnType::CommonName, format!("Holdfast {purpose} CA {id}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

impl Authority {
    /// Creates a CA for trying Holdfast out, with a certificate that is valid until `until`.
    pub fn create(until: SystemTime) -> Result<(Self, Issued), Error> {
        Self::create_for(TRIAL, &[], until)
    }

    /// Like [`Self::create`], with `purpose` in the CA's name. Any `domains` limit the names it can certify.
    pub fn create_for(purpose: &str, domains: &[&str], until: SystemTime) -> Result<(Self, Issued), Error> {
        let key = new_key()?;
        let mut params = valid(authority(purpose, &key), until);
        params.name_constraints = (!domains.is_empty()).then(|| NameConstraints {
            permitted_subtrees: domains
                .iter()
                .map(|domain| GeneralSubtree::DnsName((*domain).to_owned()))
                .collect(),
            excluded_subtrees: [CidrSubnet::V4([0; 4], [0; 4]), CidrSubnet::V6([0; 16], [0; 16])]
                .map(GeneralSubtree::IpAddress)
                .into(),
        });
        let own = issued(&params.self_signed(&key)?, &key);
        Ok((Self(Issuer::new(authority(purpose, &key), key)), own))
    }

    /// Opens a CA that was made by [`Self::create`], given its key in PEM.
    pub fn open(key: &str) -> Result<Self, Error> {
        Self::open_for(TRIAL, key)
    }

    /// Opens a CA that was made by [`Self::create_for`], given its purpose and key.
    pub fn open_for(purpose: &str, key: &str) -> Result<Self, Error> {
        let key = KeyPair::from_pem(key)?;
        Ok(Self(Issuer::new(authority(purpose, &key), key)))
    }

    /// Issues a client and server certificate for the host names and IP addresses in `names`.
    pub fn issue(&self, names: &[&str], until: SystemTime) -> Result<Issued, Error> {
        let key = new_key()?;
        let names = names.iter().map(|name| (*name).to_owned()).collect();
        Ok(issued(&leaf(names, until)?.signed_by(&key, &self.0)?, &key))
    }

    /// Like [`Self::issue`], but for an existing public key. Returns the certificate in PEM.
    pub fn sign(&self, names: Vec<String>, key: &PublicKey, until: SystemTime) -> Result<String, Error> {
        Ok(leaf(names, until)?.signed_by(key, &self.0)?.pem())
    }
}

/// Returns whether the private `key` belongs to `certificate`. Both are in PEM.
pub fn is_key_of(key: &str, certificate: &str) -> bool {
    let (Ok(key), Ok(certificate)) =
        (KeyPair::from_pem(key), CertificateDer::from_pem_slice(certificate.as_bytes()))
    else {
        return false;
    };
    certificate.windows(key.public_key_raw().len()).any(|bytes| bytes == key.public_key_raw())
}

fn leaf(names: Vec<String>, until: SystemTime) -> Result<CertificateParams, Error> {
    let first = names.first().cloned().unwrap_or_default();
    let mut params = valid(CertificateParams::new(names)?, until);
    params.distinguished_name.push(DnType::CommonName, first);
    params.use_authority_key_identifier_extension = true;
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    Ok(params)
}

fn issued(certificate: &Certificate, key: &KeyPair) -> Issued {
    Issued { certificate: certificate.pem(), der: certificate.der().to_vec(), key: key.serialize_pem() }
}

fn valid(mut params: CertificateParams, until: SystemTime) -> CertificateParams {
    let time = |at: SystemTime| {
        date_time_ymd(1970, 1, 1) + at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
    };
    params.not_before = time(SystemTime::now() - BACKDATE_BY);
    params.not_after = time(until);
    params
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::PKCS_ECDSA_P384_SHA384;

    #[test]
    fn new_keys_are_p256_also_under_a_p384_authority() {
        let until = SystemTime::now() + Duration::from_hours(1);
        let old_key = KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384).unwrap().serialize_pem();
        let leaf = Authority::open(&old_key).unwrap().issue(&["a"], until).unwrap();
        for issued in [leaf, Authority::create(until).unwrap().1] {
            assert_eq!(KeyPair::from_pem(&issued.key).unwrap().algorithm(), &PKCS_ECDSA_P256_SHA256);
        }
    }
}
