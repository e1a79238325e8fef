//! Observations and assertions that several scenarios share.

use super::locker::{Kind, Locker};
use crate::support::metric;
use futures::TryStreamExt;
use futures::future::join_all;
use holdfast_api::http::KeyInfo;
use holdfast_api::watch::{KeyEventKind, KeyPosition};
use holdfast_client::{Client, KeyFilter, KeyWatch};
use holdfast_tests::harness::{Cluster, SHORT, wait_slowly};
use tokio::time::{Instant, timeout};

/// Keys are renewed twice a second, and survive any outage of a scenario.
pub const RENEWED_OFTEN: &str = "renew=500ms,soft=40s,hard=50s,expiry=60s";
/// The ttl of a lease that is to be lost, in seconds. It is renewed after 1.5 s, lost after 6 s, and given
/// back after 7.2 s.
pub const TTL_S: u64 = 9;

/// Why a lease was lost.
#[derive(Debug, Clone, Copy)]
pub enum Cause {
    Deadline,
    NotHolder,
    Stopped,
}

impl Cause {
    /// What a holder that `Route::work` has started prints once its work has ended.
    pub fn last_line(self, kind: Kind) -> &'static str {
        match (kind, self) {
            (Kind::Run, _) => "ended",
            (_, Self::Deadline) => "lost deadline",
            (_, Self::NotHolder) => "lost not_holder",
            (_, Self::Stopped) => "lost stopped",
        }
    }

    /// What `holdfast run` writes to standard error.
    fn note(self) -> &'static str {
        match self {
            Self::Deadline => "could not be renewed in time",
            Self::NotHolder => "was released or has expired",
            Self::Stopped => "was stopped",
        }
    }
}

/// Checks the exit of a holder that has lost its lease. `holdfast run` fails by itself, with only this
/// cause, while a driver waits for SIGTERM.
pub async fn assert_exits_after_loss(holder: &mut Locker, cause: Cause) {
    if holder.kind != Kind::Run {
        holder.terminate();
        assert_eq!(holder.success().await, "", "{holder}");
        return;
    }
    let output = holder.exit(SHORT).await;
    let stderr = String::from_utf8_lossy(&output.stderr);
    let mut notes = [Cause::Deadline, Cause::NotHolder, Cause::Stopped].map(Cause::note).to_vec();
    notes.retain(|note| stderr.contains(*note));
    assert!(!output.status.success() && notes == [cause.note()], "{holder}, {cause:?}: {output:?}");
}

/// The line with which a driver names this key's holder.
pub fn holder_line(key: &KeyInfo) -> String {
    format!("{} {}", key.token, key.holder.as_deref().unwrap_or(&key.backend))
}

/// Checks that this is the next line of each client.
pub async fn assert_print(lockers: &mut [Locker], expected: &str) {
    for locker in lockers {
        assert_eq!(locker.line(Instant::now() + SHORT).await, expected, "{locker}");
    }
}

/// Checks that each holder watch names the present holder of its key next.
pub async fn assert_name_holders(cluster: &Cluster, watchers: &mut [Locker]) {
    for watcher in watchers {
        let expected = holder_line(&cluster.key(&watcher.key).await.unwrap());
        assert_eq!(watcher.line(Instant::now() + SHORT).await, expected, "{watcher}");
    }
}

/// The present position in the history of keys.
pub async fn position(client: &Client) -> KeyPosition {
    KeyPosition::end_of(client.list_keys_page(&KeyFilter::default(), None).await.unwrap().index.unwrap())
}

/// Waits for the key's first event after `from`, which must be the release of this token and not its expiry.
pub async fn assert_released(client: &Client, from: KeyPosition, key: &KeyInfo) {
    let watch = KeyWatch { from: Some(from), prefix: Some(key.name.clone()), ..KeyWatch::default() };
    let mut events = std::pin::pin!(client.watch_keys(watch));
    let event = timeout(SHORT, events.try_next()).await;
    let event = event.unwrap_or_else(|_| panic!("{} is still held", key.name)).unwrap().unwrap();
    assert_eq!((event.kind, event.token), (KeyEventKind::Released, key.token), "{}", key.name);
}

/// Waits until a key is renewed at least a second later than it last was, which no request that is already
/// in flight does. A client that has lost its lease does not renew it.
pub async fn assert_renews(client: &Client, name: &str, token: u64) {
    let expiry = async || {
        let key = client.get_key(name, "").await.unwrap_or_else(|error| panic!("{name}: {error}"));
        assert_eq!(key.token, token, "{name}");
        key.expires_at
    };
    let goal = expiry().await + 1_000;
    wait_slowly(&format!("{name} is renewed"), SHORT, async || {
        let expires_at = expiry().await;
        if expires_at >= goal { Ok(()) } else { Err(expires_at) }
    })
    .await;
}

/// Checks that the holders of these tokens still renew while their standbys wait. Then terminates the
/// holders, and checks that the standbys take over in the cluster of `client`.
pub async fn assert_hand_over(
    client: &Client,
    holders: &mut [Locker],
    held: &[u64],
    standbys: &mut [Locker],
) {
    join_all(holders.iter().zip(held).map(|(holder, token)| assert_renews(client, &holder.key, *token)))
        .await;
    for standby in &mut *standbys {
        assert_eq!(standby.printed(), "", "{standby} leads beside the holder");
    }
    // A key that is not released outlasts the wait for the standby's token.
    holders.iter().for_each(Locker::terminate);
    for (standby, old) in standbys.iter_mut().zip(held) {
        let token = standby.token(Instant::now() + SHORT).await;
        assert!(token > *old, "{standby} has token {token} after {old}");
        assert_eq!(client.get_key(&standby.key, "").await.unwrap().token, token, "{standby}");
    }
    for holder in holders {
        holder.exit(SHORT).await;
    }
}

/// How many renewals with this outcome the cluster's controllers have counted.
pub async fn renewals(cluster: &Cluster, outcome: &str) -> u64 {
    let name = format!("holdfast_renewals_total{{outcome=\"{outcome}\"}}");
    let pages = join_all((0..cluster.controllers.len()).map(|index| cluster.metrics(index))).await;
    pages.iter().map(|page| metric(page, &name)).sum()
}
