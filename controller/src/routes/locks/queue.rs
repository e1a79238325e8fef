//! Waits for a key in this controller's queue.
//!
//! The first waiter's lock request is proposed together with the key's release (`NextClaim`). If the key is
//! freed in another way, the waiter proposes the request itself. The local state may be stale, so it never
//! decides a refusal: even a wait that times out proposes its request once (invariant 8).

use super::attempt::{Attempt, ClaimAnswer};
use crate::app::App;
use crate::error::Failure;
use crate::wakeups::Topic;
use holdfast_api::KeyConfig;
use holdfast_keys::KeyReads;
use holdfast_state::entry::{Outcome, Refusal};
use holdfast_state::log::{Proposal, ReplayReads};
use std::pin::pin;
use std::sync::LazyLock;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// How often a waiter checks whether a retry of its own request has got the key. It polls, because a
/// notification of each acquisition would wake all of the key's waiters.
const POLL_EVERY: Duration = Duration::from_millis(500);

#[derive(Clone, Copy)]
pub struct LockWait {
    pub received: Instant,
    pub deadline: Instant,
    /// How long the client had already waited for the lock, in earlier requests.
    pub before: Duration,
}

impl LockWait {
    pub fn begin(before: Duration, limit: Duration) -> Self {
        let received = Instant::now();
        Self { received, deadline: received + limit, before }
    }

    pub fn is_over(self) -> bool {
        Instant::now() >= self.deadline
    }

    /// Returns when the client began to wait for the lock, in microseconds on a clock of this process.
    fn began_us(self) -> i128 {
        static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);
        let waited = self.before.saturating_add(self.received.elapsed());
        EPOCH.elapsed().as_micros().cast_signed() - waited.as_micros().cast_signed()
    }
}

/// Waits in this controller's queue. Returns the lock request's answer, or `None` if `until` resolves first.
pub async fn wait_here(
    app: &App,
    attempt: &mut Attempt,
    wait: LockWait,
    until: impl Future<Output = ()>,
) -> Result<Option<ClaimAnswer>, Failure> {
    let key = attempt.key.clone();
    let proposal = attempt.proposal.clone();
    let ticket = app.turns.join(&key, wait.began_us());
    let mut freed = app.wakeups.subscribe(Topic::key(key.as_name()));
    let mut until = pin!(until);
    // After a refusal, wait for the key to change before retrying. Otherwise this loop would spin on a key
    // with a keep-running rule, which looks free between two backends but cannot be locked.
    let mut was_refused = false;
    loop {
        ticket.offer(attempt.offer());
        let due = async {
            ticket.first().await;
            while std::mem::take(&mut was_refused)
                || (looks_held(app, &key) && !has_acquired(app, &key, &proposal))
            {
                freed.changed().await;
                ticket.first().await;
            }
        };
        // Stop queueing if a retry of this same request got the key, or the request would wait for itself.
        let held_already = async {
            while !has_acquired(app, &key, &proposal) {
                sleep(POLL_EVERY).await;
            }
        };
        let end = tokio::select! {
            biased;
            () = attempt.until_taken() => None,
            () = &mut until => Some(Ok(None)),
            () = due => None,
            () = held_already => None,
            () = sleep_until(wait.deadline) => None,
            failure = app.interrupted() => Some(Err(failure)),
        };
        let is_last = end.is_some();
        if let Some(end) = end
            && attempt.retract()
        {
            return end;
        }
        let claimed = attempt.propose().await?;
        was_refused = matches!(claimed.answer.outcome, Outcome::Refused(Refusal::Held { .. }));
        if !was_refused || is_last || wait.is_over() {
            return Ok(Some(claimed));
        }
    }
}

/// Returns true if the key is held in the local state, which may be stale.
pub fn looks_held(app: &App, key: &KeyConfig) -> bool {
    let local = app.store.local();
    matches!(local.view.key(key.as_name()), Ok(Some(held)) if held.expires_at_ms > local.now_ms)
}

/// Returns true if the local state shows that another attempt of this request acquired the key.
fn has_acquired(app: &App, key: &KeyConfig, Proposal { command, idempotency }: &Proposal) -> bool {
    let local = app.store.local();
    let is_claimed = matches!((command.claim(), local.view.key(key.as_name())),
        (Some((_, claim, _)), Ok(Some(held))) if held.is_claimed_by(claim, local.now_ms));
    is_claimed
        || idempotency.as_ref().is_some_and(|idempotency| {
            let recorded =
                local.view.format_level().and_then(|level| local.view.recorded(command, idempotency, level));
            matches!(recorded, Ok((_, Some(record))) if record.expires_at_ms > local.now_ms)
        })
}
