//! Drives an ACME order for one name from any state to its certificate.

use crate::error::{AcmeError, describe};
use holdfast_tls::Bundle;
use holdfast_types::SecretText;
use instant_acme::{
    AuthorizationStatus, ChallengeStatus, ChallengeType, Error, Order, OrderStatus, RetryPolicy,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair, PKCS_ECDSA_P256_SHA256};
use std::time::Duration;

/// Polls an order for up to a minute. A slower order is resumed by a later attempt.
const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.5).timeout(Duration::from_secs(60));

/// The challenge response that the proxies must serve before the CA validates a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChallengeResponse {
    Http { token: String, body: String },
    Dns { txt_value: String },
}

/// Generates a P-256 key for a certificate, in PEM.
pub fn new_key() -> Result<SecretText, AcmeError> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
        .map_err(|error| AcmeError::Refused(format!("cannot make a key: {error}")))?;
    Ok(SecretText::new(key.serialize_pem()))
}

pub struct CaOrder {
    name: String,
    order: Order,
}

impl CaOrder {
    pub(crate) fn new(name: &str, order: Order) -> Self {
        Self { name: name.to_owned(), order }
    }

    pub fn url(&self) -> &str {
        self.order.url()
    }

    fn challenge_type(&self) -> ChallengeType {
        if self.name.starts_with("*.") { ChallengeType::Dns01 } else { ChallengeType::Http01 }
    }

    /// Returns the challenge response to serve, or `None` if the CA needs no new validation of the name.
    pub async fn challenge(&mut self) -> Result<Option<ChallengeResponse>, AcmeError> {
        if self.order.state().status != OrderStatus::Pending {
            return Ok(None);
        }
        let kind = self.challenge_type();
        let mut authorizations = self.order.authorizations();
        let Some(mut authorization) = authorizations.next().await.transpose()? else { return Ok(None) };
        if authorization.status != AuthorizationStatus::Pending {
            return Ok(None);
        }
        let Some(challenge) = authorization.challenge(kind.clone()) else {
            return Err(AcmeError::Refused(format!("the CA offers no challenge of type {kind:?}")));
        };
        let proof = challenge.key_authorization();
        Ok(Some(match kind {
            ChallengeType::Dns01 => ChallengeResponse::Dns { txt_value: proof.dns_value() },
            _ => ChallengeResponse::Http { token: challenge.token.clone(), body: proof.as_str().to_owned() },
        }))
    }

    /// Requests validation of the name, finalises the order with `key`, and fetches the certificate.
    pub async fn complete(&mut self, key: &SecretText) -> Result<Bundle, AcmeError> {
        let chain = match self.advance(key).await {
            Ok(chain) => chain,
            Err(error) if self.order.state().status == OrderStatus::Invalid => {
                return Err(self
                    .validation_error()
                    .await
                    .unwrap_or_else(|| AcmeError::Refused(error.to_string())));
            }
            Err(error) => return Err(error),
        };
        let unusable = |why: String| AcmeError::Refused(format!("the CA's certificate is unusable: {why}"));
        let bundle = Bundle::parse(&format!("{}\n{chain}", key.expose())).map_err(unusable)?;
        if !bundle.names.contains(&self.name) {
            return Err(unusable(format!("it is not for {}", self.name)));
        }
        Ok(bundle)
    }

    async fn advance(&mut self, key: &SecretText) -> Result<String, AcmeError> {
        if self.order.state().status == OrderStatus::Pending {
            // Ignore the error if the order has left `Pending`: an earlier attempt may have validated it.
            if let Err(error) = self.request_validation().await
                && self.order.refresh().await?.status == OrderStatus::Pending
            {
                return Err(error.into());
            }
            self.order.poll_ready(&POLLING).await?;
        }
        if self.order.state().status == OrderStatus::Ready {
            let request = signing_request(&self.name, key)
                .map_err(|error| AcmeError::Refused(format!("cannot make a signing request: {error}")))?;
            self.order.finalize_csr(&request).await?;
        }
        let state = self.order.state();
        if state.status == OrderStatus::Invalid {
            let reason = state.error.as_ref().map(describe);
            return Err(AcmeError::Refused(reason.unwrap_or_else(|| "the order has expired".to_owned())));
        }
        Ok(self.order.poll_certificate(&POLLING).await?)
    }

    async fn request_validation(&mut self) -> Result<(), Error> {
        let kind = self.challenge_type();
        let mut authorizations = self.order.authorizations();
        let Some(mut authorization) = authorizations.next().await.transpose()? else { return Ok(()) };
        if authorization.status == AuthorizationStatus::Pending
            && let Some(mut challenge) = authorization.challenge(kind)
            && challenge.status == ChallengeStatus::Pending
        {
            challenge.set_ready().await?;
        }
        Ok(())
    }

    /// Fetches the reason for a failed validation from the challenge, since the order may lack it.
    async fn validation_error(&mut self) -> Option<AcmeError> {
        let mut authorizations = self.order.authorizations();
        let authorization = authorizations.next().await?.ok()?;
        authorization
            .challenges
            .iter()
            .find_map(|challenge| challenge.error.as_ref())
            .map(AcmeError::of_validation)
    }
}

fn signing_request(name: &str, key: &SecretText) -> Result<Vec<u8>, rcgen::Error> {
    let mut params = CertificateParams::new([name.to_owned()])?;
    // Clear rcgen's placeholder subject. `name` cannot replace it, as a common name has at most 64 bytes.
    params.distinguished_name = DistinguishedName::new();
    Ok(params.serialize_request(&KeyPair::from_pem(key.expose())?)?.der().to_vec())
}
