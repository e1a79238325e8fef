//! An account at a CA, and the requests that are not part of an order.

use crate::error::AcmeError;
use crate::order::CaOrder;
use crate::renewal::RenewalAdvice;
use crate::transport::{CaTransport, check_url};
use holdfast_tls::certificates_in;
use holdfast_types::SecretText;
use instant_acme::{Account, CertificateIdentifier, Error, Identifier, NewAccount, NewOrder};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use time::OffsetDateTime;

pub struct CaAccount(Account);

impl CaAccount {
    /// Creates an account, accepting the CA's terms. Also returns the credentials for [`Self::open`].
    pub async fn create(
        transport: &CaTransport,
        directory: &str,
        email: &str,
    ) -> Result<(Self, SecretText), AcmeError> {
        check_url(directory)?;
        let contact = format!("mailto:{email}");
        let new =
            NewAccount { contact: &[&contact], terms_of_service_agreed: true, only_return_existing: false };
        let builder = Account::builder_with_http(Box::new(transport.clone()));
        let (account, credentials) = builder.create(&new, directory.to_owned(), None).await?;
        let credentials = serde_json::to_string(&credentials).map_err(Error::from)?;
        Ok((Self(account), SecretText::new(credentials)))
    }

    /// Opens a stored account, which fetches the CA's directory.
    pub async fn open(transport: &CaTransport, credentials: &SecretText) -> Result<Self, AcmeError> {
        // Discard the parser's error, which could quote the account key.
        let credentials = serde_json::from_str(credentials.expose())
            .map_err(|_| AcmeError::Refused("the stored account cannot be read".to_owned()))?;
        let builder = Account::builder_with_http(Box::new(transport.clone()));
        Ok(Self(builder.from_credentials(credentials).await?))
    }

    pub fn thumbprint(&self) -> &str {
        self.0.key_thumbprint()
    }

    pub async fn set_contact(&self, email: &str) -> Result<(), AcmeError> {
        Ok(self.0.update_contacts(&[&format!("mailto:{email}")]).await?)
    }

    /// Returns whether the account is gone or deactivated, by trying to update its contact.
    pub async fn is_void(&self, email: &str) -> bool {
        matches!(self.set_contact(email).await, Err(AcmeError::Unauthorized(_) | AcmeError::AccountGone(_)))
    }

    /// Deactivates the account, which voids its key and the CA's cached validations. Idempotent.
    pub async fn deactivate(self) -> Result<(), AcmeError> {
        // The library's `deactivate` ignores the CA's response, so verify with a second request.
        self.0.clone().deactivate().await?;
        match self.0.update_contacts(&[]).await.map_err(AcmeError::from) {
            Err(AcmeError::Unauthorized(_) | AcmeError::AccountGone(_)) => Ok(()),
            Err(error) => Err(error),
            Ok(()) => Err(AcmeError::Refused("the CA has not deactivated the account".to_owned())),
        }
    }

    /// Asks when the first certificate in `pem` should be renewed.
    pub async fn renewal_advice(&self, pem: &str) -> RenewalAdvice {
        let Some(id) = identify(pem) else { return RenewalAdvice::Unsupported };
        match self.0.renewal_info(&id).await {
            Ok((info, retry_after)) => {
                if let Some(url) = &info.explanation_url {
                    tracing::info!(certificate = %id, ?url, "the CA explains its renewal window");
                }
                let ms = |time: OffsetDateTime| u64::try_from(time.unix_timestamp()).unwrap_or(0) * 1000;
                let seed = BuildHasherDefault::<DefaultHasher>::default().hash_one(&id.serial);
                let window = info.suggested_window;
                RenewalAdvice::within(ms(window.start)..ms(window.end), seed, retry_after)
            }
            Err(Error::Unsupported(_)) => RenewalAdvice::Unsupported,
            // `Error::Other` is a transport error.
            Err(Error::Other(_)) => RenewalAdvice::Unavailable,
            Err(_) => RenewalAdvice::Invalid,
        }
    }

    /// Places an order. Naming the certificate that it replaces exempts a renewal from rate limits.
    pub async fn place(&self, name: &str, replaced_pem: Option<&str>) -> Result<CaOrder, AcmeError> {
        let names = [Identifier::Dns(name.to_owned())];
        if let Some(id) = replaced_pem.and_then(identify) {
            match self.0.new_order(&NewOrder::new(&names).replaces(id)).await {
                Ok(order) => return Ok(CaOrder::new(name, order)),
                Err(Error::Other(cause)) if cause.is::<AcmeError>() => return Err(Error::Other(cause).into()),
                // Retry without `replaces` after any rejection, since CAs use different error types for it.
                Err(error) => tracing::debug!(name, %error, "ordering without `replaces`"),
            }
        }
        Ok(CaOrder::new(name, self.0.new_order(&NewOrder::new(&names)).await?))
    }

    /// Reopens the order at `url`. Returns `None` if the CA has forgotten it, or it is another account's.
    pub async fn resume(&self, name: &str, url: &str) -> Result<Option<CaOrder>, AcmeError> {
        match self.0.order(url.to_owned()).await.map_err(AcmeError::from) {
            Ok(order) => Ok(Some(CaOrder::new(name, order))),
            Err(AcmeError::Refused(_) | AcmeError::Unauthorized(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

fn identify(pem: &str) -> Option<CertificateIdentifier<'static>> {
    CertificateIdentifier::try_from(certificates_in(pem).first()?).ok()
}
