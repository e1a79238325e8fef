//! Keys that this program holds itself, without a drone.
//!
//! A lease has no task or timer of its own. The module `rounds` groups leases by namespace and ttl into
//! renewal rounds. Each round has one task (`renewer`), which renews when its `schedule` says so.

mod release;
mod renewer;
mod rounds;
mod schedule;

use crate::client::Client;
use crate::error::ClientError;
use crate::lease_state::{Deadlines, LeaseSender, LeaseState, Lost};
use holdfast_api::boot_clock::boot_ms;
use holdfast_api::lock::{AcquireLock, HeldLock, ReleaseLock};
use rounds::RoundMember;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// Longest sleep between clock readings. Timers stop while the machine is suspended, but the lease does not.
const SLEEP_MAX_MS: u64 = 1_000;

pub(crate) async fn sleep_until(at_ms: u64) {
    loop {
        let left_ms = at_ms.saturating_sub(boot_ms());
        if left_ms == 0 {
            return;
        }
        tokio::time::sleep(Duration::from_millis(left_ms.min(SLEEP_MAX_MS))).await;
    }
}

/// A key that this program holds. It is renewed in the background until it is released, dropped or [lost](Self::lost).
/// The leases of one client are renewed together, on the runtime that acquired them.
///
/// A program that uses a lease directly must stop its own work. [`Client::hold`] does that for you.
///
/// No other program gets the key before the lease is lost and its deadline has passed. A program that is
/// paused, or whose machine is suspended, cannot notice the deadline. So pass [`Self::token`] to the storage
/// that the work writes to, and make it reject tokens smaller than the largest it has seen.
///
/// ```
/// use holdfast_client::types::AcquireLock;
/// use holdfast_client::{Client, Lease};
///
/// # use holdfast_fake_controller as fake;
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # async fn work(token: u64) { assert_eq!(token, 7) }
/// # let controller = fake::Fake::start(|number, _| match number {
/// #     0 => fake::json(r#"{"token":7,"renew_in_ms":30000,"soft_in_ms":40000,"hard_in_ms":50000}"#),
/// #     _ => fake::json(r#"{"updated":true}"#),
/// # }).await;
/// # let url = controller.url.clone();
/// let client = Client::new(vec![url])?;
/// let request = AcquireLock { name: "nightly".into(), holder: "worker 1".into(), ..AcquireLock::default() };
/// let lease = Lease::acquire(&client, &request).await?;
/// tokio::select! {
///     () = work(lease.token()) => {}
///     // This drops the work.
///     why = lease.lost() => return Err(format!("the key was lost: {why:?}").into()),
/// }
/// assert!(lease.release().await?);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Lease {
    client: Client,
    held: HeldLock,
    state: watch::Receiver<LeaseState>,
    was_stopped: Arc<AtomicBool>,
    member: RoundMember,
}

impl Lease {
    /// Acquires a key, and waits for it as long as the request says. Needs a tokio runtime with time and IO.
    pub async fn acquire(client: &Client, request: &AcquireLock) -> Result<Self, ClientError> {
        let asked_ms = boot_ms();
        let (lease, client) = client.acquire(request, true).await?;
        let held =
            HeldLock { name: request.name.clone(), namespace: request.namespace.clone(), token: lease.token };
        Ok(Self::start(client, held, request.ttl_ms, Deadlines::new(asked_ms, &lease)))
    }

    /// Starts renewing a lock that this program already holds, as after [`Client::begin_files_import`].
    pub async fn adopt(client: &Client, held: HeldLock) -> Result<Self, ClientError> {
        let asked_ms = boot_ms();
        let client = client.pinned_to(client.cluster());
        let lease = client.renew_lock(&held).await?;
        Ok(Self::start(client, held, None, Deadlines::new(asked_ms, &lease)))
    }

    fn start(client: Client, held: HeldLock, ttl_ms: Option<u64>, deadlines: Deadlines) -> Self {
        let sender = LeaseSender::new(deadlines);
        let state = sender.state.subscribe();
        let was_stopped = Arc::clone(&sender.was_stopped);
        let member = rounds::join(&client, &held, ttl_ms, deadlines, sender);
        Self { client, held, state, was_stopped, member }
    }

    /// Returns a client that uses only the cluster that granted the lease, never one restored from a backup.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the fencing token, which is larger than that of every earlier holder of the key.
    pub fn token(&self) -> u64 {
        self.held.token
    }

    /// Returns whether the key is still held. Once false, it stays false.
    pub fn is_held(&self) -> bool {
        matches!(*self.state.borrow(), LeaseState::Held(deadlines) if boot_ms() < deadlines.soft_at_ms)
    }

    /// Returns whether the lease was stopped by [`Client::stop_key`] or `holdfast keys stop`. Once a renewal
    /// reports the stop, the soft deadline moves to now, so [`Self::lost`] returns [`Lost::Deadline`].
    pub fn was_stopped(&self) -> bool {
        self.was_stopped.load(Ordering::Relaxed)
    }

    /// Subscribes to the lease's renewals and loss. Use it to pass the deadlines to a supervising process.
    pub fn states(&self) -> watch::Receiver<LeaseState> {
        self.state.clone()
    }

    /// Returns the time left until all work under the key must have ended. It grows with each renewal.
    pub fn left(&self) -> Duration {
        match *self.state.borrow() {
            LeaseState::Held(deadlines) | LeaseState::Lost(Lost::Deadline, deadlines) => {
                Duration::from_millis(deadlines.hard_at_ms.saturating_sub(boot_ms()))
            }
            LeaseState::Lost(Lost::NotHolder, _) => Duration::ZERO,
        }
    }

    /// Waits until the lease is lost, which leaves some time to end the work.
    pub async fn lost(&self) -> Lost {
        let mut state = self.state.clone();
        loop {
            let deadlines = match *state.borrow_and_update() {
                LeaseState::Lost(why, _) => return why,
                LeaseState::Held(deadlines) => deadlines,
            };
            tokio::select! {
                // Ignore an error, which means that the renewal task has ended: the deadline still applies.
                Ok(()) = state.changed() => {}
                () = sleep_until(deadlines.soft_at_ms) => {
                    if *state.borrow() == LeaseState::Held(deadlines) {
                        return Lost::Deadline;
                    }
                }
            }
        }
    }

    /// Frees the key. Returns whether it was held until now.
    ///
    /// Call it once the work has stopped, even if the lease is lost: after an outage the cluster still counts
    /// the key as held. Dropping a lease never frees its key, because the work may still be running.
    ///
    /// If the cluster is unavailable, or this future is dropped while it waits, the release is retried in the
    /// background for ten minutes, or until the runtime shuts down.
    pub async fn release(self) -> Result<bool, ClientError> {
        let lost = !self.is_held() && !self.was_stopped();
        let _round = self.member.leave();
        let HeldLock { name, namespace, token } = self.held;
        release::release(self.client, ReleaseLock { name, namespace, token, lost }).await
    }
}
