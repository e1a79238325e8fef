//! Orders the TLS certificates that are due. Every controller runs this task, and a lease per name decides
//! which one acts. The state machine enforces back-off and rate limits.

mod accounts;
mod attempt;
mod dns_watch;
mod lease;

pub use accounts::replace_account;
pub use dns_watch::watch_dns;

use crate::app::App;
use accounts::Accounts;
use holdfast_state::certificates::CertificateReads;
use holdfast_types::backoff::jittered;
use lease::NameLease;
use std::collections::HashMap;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum concurrent certificate orders per controller. An order mostly waits for DNS or the CA.
const ATTEMPTS_MAX: usize = 32;

pub async fn order_certificates(app: App) {
    let accounts = Arc::new(Accounts::default());
    let mut attempts = JoinSet::new();
    let mut running = HashMap::<String, tokio::task::AbortHandle>::new();
    loop {
        // Poll at random intervals. Otherwise a controller that cannot reach the CA might always poll first,
        // and so always win the lease for ordering a certificate.
        tokio::time::sleep(jittered(POLL_INTERVAL, rand::random())).await;
        while attempts.try_join_next().is_some() {}
        running.retain(|_, attempt| !attempt.is_finished());
        let due = due_names(app.clone(), ATTEMPTS_MAX - running.len()).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read which certificates are due");
            Vec::new()
        });
        for name in due {
            let start = |name: &String| attempts.spawn(work_on(app.clone(), accounts.clone(), name.clone()));
            running.entry(name).or_insert_with_key(start);
        }
    }
}

async fn due_names(app: App, limit: usize) -> Result<Vec<String>, Box<dyn Error + Send + Sync>> {
    let mut point = app.store.local();
    if point.view.tls_settings()?.acme.is_some() {
        // Read linearizably, so that a lagging replica takes no ACME lease. The read also gives a follower
        // the current cluster time, which an idle leader of release 0.7 does not write to the log. The
        // follower needs that time to take over orders if such a leader cannot reach the CA.
        point = app.read_when_possible().await?;
    }
    // Scan on a blocking thread: when ordering is first enabled, all hosts are due at once.
    let scan =
        tokio::task::spawn_blocking(move || point.view.due_tls_names(point.now_ms, app.store.id(), limit));
    Ok(scan.await??)
}

async fn work_on(app: App, accounts: Arc<Accounts>, name: String) {
    let worked = async {
        let lease = NameLease::acquire(&app, &name).await?;
        let result = tokio::select! {
            result = attempt::run(&lease, &accounts) => result?,
            lost = lease.keep() => return Err(lost),
        };
        lease.step(result).await
    };
    if let Err(error) = worked.await {
        tracing::debug!(name, %error, "abandoned a certificate order to the next holder of its lease");
    }
}
