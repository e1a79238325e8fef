//! The argument of `holdfast join`: `hfjoin1.ADDRESSES.FINGERPRINT.SECRET`, each part in base64url.

use crate::pem::encode_certificate;
use data_encoding::BASE64URL_NOPAD;
use holdfast_tls::certificates_in;
use holdfast_types::FieldError;
use holdfast_types::address::check_host_port;
use sha2::{Digest, Sha256};

const PREFIX: &str = "hfjoin1.";
/// Maximum number of addresses in a token. `holdfast join` connects to all of them at once.
const ADDRESSES_MAX: usize = 64;

#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// `HOST:PORT` of the controllers' APIs.
    pub addresses: Vec<String>,
    /// SHA-256 of the certificate of the controllers' API CA.
    fingerprint: [u8; 32],
    secret: [u8; 32],
}

impl JoinToken {
    /// Creates a token with a new secret. Returns `None` if `ca` is not a certificate in PEM.
    pub fn new(addresses: Vec<String>, ca: &str) -> Option<Self> {
        let fingerprint = Sha256::digest(certificates_in(ca).first()?).into();
        Some(Self { addresses, fingerprint, secret: rand::random() })
    }

    /// Accepts a pasted token: alone, after the command, or split into lines. Errors never show any of it.
    pub fn parse(text: &str) -> Result<Self, FieldError> {
        let wrong = |problem: &str| FieldError::new("the join token", problem);
        let (_, rest) = text.split_once(PREFIX).ok_or_else(|| {
            wrong("must begin with \"hfjoin1.\"; `holdfast join-tokens create` prints one on a controller's machine")
        })?;
        let rest: String = rest.split_whitespace().collect();
        Self::from_parts(&rest).ok_or_else(|| wrong("is incomplete or damaged; copy it again"))
    }

    fn from_parts(text: &str) -> Option<Self> {
        let parts = text.split('.').map(|part| BASE64URL_NOPAD.decode(part.as_bytes()).ok());
        let [addresses, fingerprint, secret] = <[_; 3]>::try_from(parts.collect::<Option<Vec<_>>>()?).ok()?;
        let addresses: Vec<_> = String::from_utf8(addresses).ok()?.split(',').map(str::to_owned).collect();
        if addresses.len() > ADDRESSES_MAX {
            return None;
        }
        addresses.iter().try_for_each(|address| check_host_port("address", address)).ok()?;
        Some(Self { addresses, fingerprint: fingerprint.try_into().ok()?, secret: secret.try_into().ok()? })
    }

    /// Formats the whole token, including its secret.
    pub fn reveal(&self) -> String {
        let addresses = BASE64URL_NOPAD.encode(self.addresses.join(",").as_bytes());
        format!("{PREFIX}{addresses}.{}.{}", BASE64URL_NOPAD.encode(&self.fingerprint), self.secret())
    }

    /// Returns the secret to send as `Authorization: Bearer`.
    pub fn secret(&self) -> String {
        BASE64URL_NOPAD.encode(&self.secret)
    }

    /// Finds the certificate in the DER `chain` that matches the token's fingerprint, and returns it in PEM.
    pub fn find_ca(&self, chain: &[Vec<u8>]) -> Option<String> {
        let der = chain.iter().find(|der| <[u8; 32]>::from(Sha256::digest(der)) == self.fingerprint)?;
        Some(encode_certificate(der))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_tls::authority::{Authority, Issued};
    use std::time::SystemTime;

    fn ca() -> Issued {
        Authority::create(SystemTime::now()).unwrap().1
    }

    #[test]
    fn a_token_is_read_as_people_paste_it_and_never_shown() {
        let token =
            JoinToken::new(vec!["10.0.0.1:7101".into(), "[fd00::2]:7101".into()], &ca().certificate).unwrap();
        let text = token.reveal();
        let (head, tail) = text.split_at(70);
        for pasted in
            [text.clone(), format!("  holdfast join {text}\r\n"), format!("\u{feff}{head}\n  {tail}")]
        {
            assert!(JoinToken::parse(&pasted).unwrap() == token, "{pasted}");
        }
        for length in 0..text.len() {
            let error = JoinToken::parse(&text[..length]).err().unwrap().to_string();
            assert!(error.contains("must begin") || error.contains("incomplete"), "{error}");
            assert!(!error.contains(&token.secret()[..8]), "{error}");
        }
    }

    #[test]
    fn a_token_with_too_many_addresses_is_refused() {
        let token = |count| JoinToken::new(vec!["a:1".into(); count], &ca().certificate).unwrap().reveal();
        assert!(JoinToken::parse(&token(ADDRESSES_MAX)).is_ok());
        assert!(JoinToken::parse(&token(ADDRESSES_MAX + 1)).is_err());
    }

    #[test]
    fn only_the_ca_with_the_fingerprint_is_found() {
        let own = ca();
        let other = ca();
        let token = JoinToken::new(vec!["a:1".into()], &own.certificate).unwrap();
        assert_eq!(token.find_ca(std::slice::from_ref(&other.der)), None);
        assert_eq!(token.find_ca(&[other.der, own.der]), Some(own.certificate));
    }
}
