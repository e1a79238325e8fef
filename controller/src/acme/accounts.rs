//! The cluster's one account at the CA. Proxies respond to HTTP challenges for that account alone.

use super::lease::{AttemptError, propose};
use crate::app::{App, Consistency};
use crate::error::Failure;
use holdfast_acme::{AcmeError, CaAccount, CaTransport};
use holdfast_api::ApiErrorKind;
use holdfast_state::certificates::{AcmeAccount, AcmeConfig, CertificateReads, TlsCommand};
use std::sync::OnceLock;
use std::time::Instant;
use tokio::sync::Mutex;

#[derive(Default)]
pub struct Accounts {
    transport: OnceLock<Result<CaTransport, AcmeError>>,
    /// Serializes registrations, which CAs limit per address. Caches the last failure, so that queued callers
    /// fail at once instead of timing out in turn.
    registration: Mutex<Option<(Instant, AcmeError)>>,
}

impl Accounts {
    fn transport(&self) -> Result<CaTransport, AcmeError> {
        self.transport.get_or_init(CaTransport::new).clone()
    }

    /// Opens the stored ACME account. Registers a new one first if none is stored, or if the stored account
    /// is the one that the CA no longer accepts, whose thumbprint is `gone`.
    pub async fn open(
        &self,
        app: &App,
        config: &AcmeConfig,
        gone: Option<&str>,
    ) -> Result<CaAccount, AttemptError> {
        let record = self.stored_or_new(app, config, gone).await?;
        let account = CaAccount::open(&self.transport()?, &record.credentials).await?;
        if record.email != config.email {
            match account.set_contact(&config.email).await {
                Ok(()) => {
                    let previous = Some(record.thumbprint.clone());
                    let account = AcmeAccount { email: config.email.clone(), ..record };
                    propose(app, TlsCommand::SetAccount { previous, account }).await?;
                }
                Err(error) => tracing::warn!(%error, "failed to update the ACME account's contact address"),
            }
        }
        Ok(account)
    }

    async fn stored_or_new(
        &self,
        app: &App,
        config: &AcmeConfig,
        gone: Option<&str>,
    ) -> Result<AcmeAccount, AttemptError> {
        let queued_at = Instant::now();
        let mut last_failure = self.registration.lock().await;
        let previous = match stored(app, config).await? {
            Some(record) if gone != Some(record.thumbprint.as_str()) => return Ok(record),
            record => record.map(|record| record.thumbprint),
        };
        if let Some((failed_at, error)) = &*last_failure
            && *failed_at > queued_at
        {
            return Err(error.clone().into());
        }
        let (new, credentials) = CaAccount::create(&self.transport()?, &config.directory, &config.email)
            .await
            .inspect_err(|error| *last_failure = Some((Instant::now(), error.clone())))?;
        let account = AcmeAccount {
            directory: config.directory.clone(),
            email: config.email.clone(),
            thumbprint: new.thumbprint().to_owned(),
            credentials,
        };
        // If another controller won the race, this proposal is a no-op and its account is read back.
        propose(app, TlsCommand::SetAccount { previous, account }).await?;
        stored(app, config).await?.ok_or(AttemptError::Superseded)
    }
}

/// Deactivates the ACME account and registers a new one. The next order retries a failed registration.
pub async fn replace_account(app: &App, config: &AcmeConfig) -> Result<(), Failure> {
    let accounts = Accounts::default();
    let replaced = async {
        let Some(old) = stored(app, config).await? else { return Ok(()) };
        CaAccount::open(&accounts.transport()?, &old.credentials).await?.deactivate().await?;
        accounts.stored_or_new(app, config, Some(&old.thumbprint)).await.map(drop)
    };
    replaced.await.map_err(|error| match error {
        AttemptError::Cluster(failure) => failure,
        other => {
            Failure::new(ApiErrorKind::ChangeUnsafe, format!("the account is not replaced yet: {other}"))
        }
    })
}

async fn stored(app: &App, config: &AcmeConfig) -> Result<Option<AcmeAccount>, AttemptError> {
    let settings = app.read(Consistency::Linearizable).await?.view.tls_settings()?;
    if settings.acme.is_none_or(|current| current.directory != config.directory) {
        return Err(AttemptError::Superseded);
    }
    Ok(settings.account)
}
