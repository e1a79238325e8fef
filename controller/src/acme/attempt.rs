//! One attempt to obtain or renew a certificate, under the lease on its name.

use super::accounts::Accounts;
use super::lease::{AttemptError, NameLease};
use crate::app::{App, Consistency};
use holdfast_acme::{
    AcmeError, CaAccount, CaOrder, ChallengeResponse, Precheck, RenewalAdvice, RenewalPlan, new_key,
};
use holdfast_api::key_url::host_name;
use holdfast_api::machines::connect_host;
use holdfast_state::certificates::{
    AcmeConfig, CertificateReads, FAILED_ORDERS_PER_HOUR_MAX, FailureKind, IssuedCertificate, OrderStep,
    PendingOrder, Validity,
};
use holdfast_state::proxies::{AddressesRecord, ProxyReads};
use holdfast_types::SecretText;
use holdfast_types::backend::message;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// Runs one attempt at a certificate. Returns the last step to commit, which releases the name's lease.
pub async fn run(lease: &NameLease, accounts: &Accounts) -> Result<OrderStep, AttemptError> {
    let attempt = OrderAttempt::read(lease, accounts).await?;
    if let Some(plan) = attempt.poll_renewal_window().await {
        return Ok(OrderStep::Checked { renew_at_ms: plan.renew_at_ms, next_check_ms: plan.check_at_ms });
    }
    let dead_address = match attempt.check_name().await {
        Ok(dead_address) => dead_address,
        Err(error) => return Ok(attempt.failed(&error, None)),
    };
    match attempt.obtain().await {
        Err(AttemptError::Acme(error)) => Ok(attempt.failed(&error, dead_address)),
        other => other,
    }
}

struct OrderAttempt<'a> {
    lease: &'a NameLease,
    accounts: &'a Accounts,
    config: AcmeConfig,
    /// The current certificate and its PEM; `None` if there is none, or the configured CA did not issue it.
    current: Option<(IssuedCertificate, SecretText)>,
    pending: Option<PendingOrder>,
    last_reason: Option<String>,
    precheck: Precheck,
    /// Number of this name's orders that failed in the last hour.
    failed_orders: usize,
    began: Instant,
    /// The leader's wall-clock time when this attempt began. This machine's own clock may be wrong.
    began_ms: u64,
}

impl<'a> OrderAttempt<'a> {
    async fn read(lease: &'a NameLease, accounts: &'a Accounts) -> Result<Self, AttemptError> {
        let point = lease.app.read(Consistency::Linearizable).await?;
        let config = point.view.tls_settings()?.acme.ok_or(AttemptError::Superseded)?;
        let (record, pems) = point.view.tls_name_with_pems(&lease.name)?.ok_or(AttemptError::Superseded)?;
        let is_setup = record.issued.is_none() && config.names.contains(&lease.name);
        let joined: usize = point.view.proxies()?.iter().map(|(_, record)| record.proxies.len()).sum();
        let precheck = precheck(
            &lease.app,
            &lease.name,
            &config,
            is_setup.then_some(joined),
            &point.view.addresses(point.now_ms)?,
        );
        Ok(Self {
            lease,
            accounts,
            current: record.issued.filter(|issued| issued.directory == config.directory).zip(pems.issued),
            failed_orders: record.progress.attempts.len(),
            pending: record.progress.order,
            last_reason: record.progress.failure.map(|failure| failure.reason),
            precheck,
            config,
            began: Instant::now(),
            began_ms: point.view.leader_wall_ms(point.now_ms)?,
        })
    }

    fn ms_after(&self, delay: Duration) -> u64 {
        let since_ms = u64::try_from((self.began.elapsed() + delay).as_millis()).unwrap_or(u64::MAX);
        self.began_ms.saturating_add(since_ms)
    }

    /// Asks the CA when to renew the certificate. Returns `None` if a new one is needed now.
    async fn poll_renewal_window(&self) -> Option<RenewalPlan> {
        let (issued, pem) = self.current.as_ref()?;
        if self.pending.is_some() || issued.renew_at_ms <= self.began_ms {
            return None;
        }
        let advice = match self.accounts.open(&self.lease.app, &self.config, None).await {
            Ok(account) => account.renewal_advice(pem.expose()).await,
            Err(_) => RenewalAdvice::Unavailable,
        };
        let validity_ms = issued.validity.not_before_ms..issued.validity.not_after_ms;
        // Store the renewal plan even if renewal is already due, so that the plan survives a failed order.
        Some(RenewalPlan::revised(validity_ms, issued.renew_at_ms, &advice, self.ms_after(Duration::ZERO)))
    }

    /// Checks the name's DNS, and returns any resolved address at which no proxy responds. Fails on such an
    /// address if the hourly limit allows only one more failed order, so as not to waste that order.
    async fn check_name(&self) -> Result<Option<IpAddr>, AcmeError> {
        let name = &self.lease.name;
        let failed = self.failed_orders;
        match self.precheck.run(name).await? {
            Some(address) if self.pending.is_none() && failed + 1 >= FAILED_ORDERS_PER_HOUR_MAX => {
                Err(AcmeError::Precheck(format!(
                    "{failed} orders have failed within an hour; {}",
                    dead(name, address)
                )))
            }
            found => Ok(found),
        }
    }

    async fn obtain(&self) -> Result<OrderStep, AttemptError> {
        let app = &self.lease.app;
        let account = self.accounts.open(app, &self.config, None).await?;
        let reason = match self.order(&account).await {
            Err(AttemptError::Acme(AcmeError::AccountGone(reason))) => reason,
            Err(AttemptError::Acme(AcmeError::Unauthorized(reason))) => {
                if !account.is_void(&self.config.email).await {
                    return Err(AcmeError::Unauthorized(reason).into());
                }
                reason
            }
            other => return other,
        };
        tracing::warn!(reason, "registering a new account at the CA");
        self.order(&self.accounts.open(app, &self.config, Some(account.thumbprint())).await?).await
    }

    async fn order(&self, account: &CaAccount) -> Result<OrderStep, AttemptError> {
        let name = self.lease.name.as_str();
        let (mut order, key) = self.resume_or_place(account).await?;
        let challenge = order.challenge().await?;
        let txt_value = match &challenge {
            Some(ChallengeResponse::Dns { txt_value }) => Some(txt_value.clone()),
            Some(ChallengeResponse::Http { .. }) | None => None,
        };
        // Commit the private key before the CA can issue a certificate for it.
        let pending = PendingOrder { url: order.url().to_owned(), key: key.clone(), txt_value };
        self.lease.step(OrderStep::Store(pending)).await?;
        if let Some(response) = &challenge {
            self.precheck.await_response(name, response).await;
        }
        let bundle = order.complete(&key).await?;
        tracing::info!(name, issuer = bundle.issuer.as_str(), "obtained a certificate");
        let now_ms = self.ms_after(Duration::ZERO);
        let chain = bundle.chain_pem();
        let advice = account.renewal_advice(&chain).await;
        let plan = RenewalPlan::first(bundle.not_before_ms..bundle.not_after_ms, &advice, now_ms);
        Ok(OrderStep::Issued {
            chain,
            validity: Validity { not_before_ms: bundle.not_before_ms, not_after_ms: bundle.not_after_ms },
            renew_at_ms: plan.renew_at_ms,
            next_check_ms: plan.check_at_ms,
        })
    }

    async fn resume_or_place(&self, account: &CaAccount) -> Result<(CaOrder, SecretText), AttemptError> {
        let name = self.lease.name.as_str();
        if let Some(pending) = &self.pending
            && let Some(order) = account.resume(name, &pending.url).await?
        {
            tracing::info!(name, "resuming the order of a certificate");
            return Ok((order, pending.key.clone()));
        }
        self.lease.step(OrderStep::Begin).await?;
        tracing::info!(name, "ordering a certificate");
        let replaced = self.current.as_ref().map(|(_, pem)| pem.expose());
        Ok((account.place(name, replaced).await?, new_key()?))
    }

    fn failed(&self, error: &AcmeError, dead_address: Option<IpAddr>) -> OrderStep {
        let (kind, retry_after) = match error {
            AcmeError::Precheck(_) => (FailureKind::Precheck, None),
            AcmeError::Unreachable(_) => (FailureKind::Unreachable, None),
            AcmeError::Deferred { retry_after, .. } => (FailureKind::Unreachable, *retry_after),
            AcmeError::NotConnected(_) if dead_address.is_some() => (FailureKind::DeadAddress, None),
            AcmeError::AccountGone(_)
            | AcmeError::Unauthorized(_)
            | AcmeError::NotConnected(_)
            | AcmeError::Refused(_) => (FailureKind::Refused, None),
        };
        let reason = match (kind, dead_address) {
            (FailureKind::DeadAddress, Some(address)) => {
                message(&format!("{}; {error}", dead(&self.lease.name, address)))
            }
            _ => message(&error.to_string()),
        };
        if self.last_reason.as_ref() != Some(&reason) {
            tracing::warn!(
                name = self.lease.name.as_str(),
                reason = reason.as_str(),
                "cannot obtain a certificate"
            );
        }
        OrderStep::Failed { kind, reason, not_before_ms: retry_after.map(|delay| self.ms_after(delay)) }
    }
}

fn dead(name: &str, address: IpAddr) -> String {
    format!(
        "{name} also resolves to {address}, where no proxy responds: start that machine, or remove its record"
    )
}

/// Returns the connect URLs' host for the domain in `wildcard` (`*.DOMAIN`), if that host is in `names`.
fn host_under(wildcard: &str, names: &BTreeSet<String>) -> Option<String> {
    names.get(&connect_host(wildcard.strip_prefix("*.")?)).cloned()
}

pub(super) fn precheck(
    app: &App,
    name: &str,
    config: &AcmeConfig,
    joined_during_setup: Option<usize>,
    addresses: &AddressesRecord,
) -> Precheck {
    let proxies = addresses.proxies.keys();
    let default = app.settings.default_cluster.clone();
    let clusters: BTreeSet<_> =
        proxies.clone().map(|proxy| proxy.cluster.clone()).chain(default.clone()).collect();
    let cluster = default.or_else(|| clusters.first().cloned()).unwrap_or_default();
    let public = app.names.borrow().public_host(cluster);
    Precheck {
        joined_during_setup,
        host: host_under(name, &config.names).unwrap_or_else(|| host_name(&public)),
        clusters,
        proxies: proxies.flat_map(|proxy| proxy.machine.iter().copied()).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_is_delegated_to_the_host_in_its_own_domain() {
        let names = ["connect.old.test", "connect.new.test"].map(str::to_owned).into();
        assert_eq!(host_under("*.new.test", &names).as_deref(), Some("connect.new.test"));
        assert_eq!(host_under("*.keys.test", &names), None);
    }
}
