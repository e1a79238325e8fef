//! Forwards requests that wait for a lock to the leader, which has the key's only queue. Followers use the
//! peer connections for this, which need no credentials. A `claim` is a request to acquire the lock.
//!
//! ```text
//!   follower                      leader
//!      │ ── Join(claim) ────────────▶ │  queues the claim, and proposes it in its turn
//!      │ ◀───────────────── Answered  │
//!      │ ── Confirm ────────────────▶ │  from here on only the follower can withdraw the claim
//!      │ ◀──────────────── Confirmed  │
//! ```
//!
//! The follower responds with the token only after `Confirmed`. So the leader can free a lock that is not
//! confirmed in time, and a frozen or dead follower stalls the queue for [`CONFIRM_WITHIN`], not a whole ttl.

use super::attempt::{Attempt, ClaimAnswer};
use super::queue::{LockWait, wait_here};
use crate::app::{App, spawn_until};
use crate::error::Failure;
use bincode::{Decode, Encode};
use futures::FutureExt;
use futures::future::BoxFuture;
use holdfast_api::ApiErrorKind;
use holdfast_api::limits::WAIT_MS_MAX;
use holdfast_raft_store::Answer;
use holdfast_state::log::Proposal;
use holdfast_tables::codec::{OneVersion, decode, encode};
use std::collections::HashMap;
use std::sync::LazyLock;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

/// How long the leader holds a granted key for a follower's confirmation.
const CONFIRM_WITHIN: Duration = Duration::from_secs(1);
/// Timeout for the leader's response, added to the lock's wait time. Exceeds a proposal's deadline.
const RESPONSE_WITHIN: Duration = Duration::from_secs(6);
/// Delay before a follower forwards a lock wait again after a failure, as with a leader of release 0.7.
const FORWARD_AGAIN_AFTER: Duration = Duration::from_secs(1);
/// Limits a follower's forwarded waits to half of a peer connection's requests, leaving room for others.
static FORWARDED: Semaphore = Semaphore::const_new(2048);
/// A random id that distinguishes this process's waits from those forwarded before a restart.
static PROCESS_ID: LazyLock<u64> = LazyLock::new(rand::random);
/// Maximum forwarded waits at the leader, including those of broken connections.
const SERVED_MAX: usize = 16_384;

/// A follower's message about a lock wait, by attempt number. The variants' order is part of the protocol.
#[derive(Encode, Decode)]
enum WaitMessage {
    Join(Box<ForwardedWait>),
    Confirm(u64),
    Leave(u64),
}

#[derive(Encode, Decode)]
struct ForwardedWait {
    /// The follower's member id and its [`PROCESS_ID`].
    sender: (u64, u64),
    proposal: Proposal,
    waited: Duration,
    left: Duration,
}

/// The leader's reply about a lock wait. An empty response instead means that the outcome is unknown.
#[derive(Encode, Decode)]
enum WaitReply {
    /// The answer to the lock request, which was queued at the leader for `waited` before its proposal.
    Answered {
        answer: Box<Answer>,
        waited: Duration,
    },
    Confirmed,
    NotDone,
}

impl OneVersion for WaitMessage {}
impl OneVersion for WaitReply {}

type Responder = oneshot::Sender<WaitReply>;

/// Waits in the queue of whichever controller leads, and returns the answer to the lock request.
pub async fn wait_at_leader(
    app: &App,
    attempt: &mut Attempt,
    wait: LockWait,
) -> Result<ClaimAnswer, Failure> {
    loop {
        let leader = app.leader_id();
        let follows = leader.filter(|&id| id != app.store.id());
        if let Some(id) = follows
            && !wait.is_over()
        {
            let left = CancellationToken::new();
            let _leaves = left.clone().drop_guard();
            let claim = forward(app.clone(), id, attempt.proposal.clone(), wait, left);
            tokio::select! {
                claimed = attempt.run(claim.boxed()) => if claimed.is_ok() { return claimed },
                () = until_replaced(app, leader) => {}
                failure = app.interrupted() => return Err(failure),
            }
            attempt.restart();
        }
        let until = async {
            tokio::select! {
                () = until_replaced(app, leader) => {}
                () = sleep(FORWARD_AGAIN_AFTER), if follows.is_some() => {}
            }
        };
        if let Some(claimed) = wait_here(app, attempt, wait, until).await? {
            return Ok(claimed);
        }
    }
}

async fn until_replaced(app: &App, leader: Option<u64>) {
    if app.store.leader().wait_for(|now| now.as_ref().map(|it| it.id) != leader).await.is_err() {
        // The store has closed, and the controller is about to stop.
        std::future::pending::<()>().await;
    }
}

/// Forwards a lock wait to `leader`, and confirms any grant, after which the leader cannot revoke it.
async fn forward(
    app: App,
    leader: u64,
    proposal: Proposal,
    wait: LockWait,
    left: CancellationToken,
) -> Result<ClaimAnswer, Failure> {
    let not_done = || Failure::new(ApiErrorKind::NoLeader, "the leader has not served the wait");
    let unknown = || Failure::new(ApiErrorKind::OutcomeUnknown, "the leader has not responded to the wait");
    let ask = async |message: WaitMessage, within| {
        let response = app.store.relay(leader, encode(&message), within).await;
        let response = response.filter(|bytes| !bytes.is_empty()).ok_or_else(unknown)?;
        // Treat an unparsable reply as `NotDone`: an older leader responds with a JSON error.
        Ok::<_, Failure>(decode(&response).unwrap_or(WaitReply::NotDone))
    };
    let _permit = FORWARDED.try_acquire().map_err(|_| not_done())?;
    let (_, _, number) = proposal.command.claim().ok_or_else(not_done)?;
    let sent = Instant::now();
    let waited = wait.before.saturating_add(sent - wait.received);
    let join =
        ForwardedWait { sender: (app.store.id(), *PROCESS_ID), proposal, waited, left: wait.deadline - sent };
    let leave = async {
        left.cancelled().await;
        // Repeat the `Leave`, since it can overtake its `Join`.
        while ask(WaitMessage::Leave(number), RESPONSE_WITHIN).await.is_ok() {
            sleep(FORWARD_AGAIN_AFTER).await;
        }
    };
    // Keep awaiting the `Join` while sending `Leave`: cancelling it may close the shared peer connection.
    let reply = tokio::select! {
        biased;
        reply = ask(WaitMessage::Join(Box::new(join)), wait.deadline - sent + RESPONSE_WITHIN) => reply,
        () = leave => return Err(unknown()),
    };
    if reply.is_err() {
        // Send a `Leave`, since a broken connection does not end the wait at the leader.
        ask(WaitMessage::Leave(number), RESPONSE_WITHIN).await?;
    }
    let WaitReply::Answered { answer, waited } = reply? else { return Err(not_done()) };
    let claimed = ClaimAnswer { answer: *answer, asked: sent + waited.min(sent.elapsed()) };
    if claimed.has_acquired()
        && !matches!(ask(WaitMessage::Confirm(number), RESPONSE_WITHIN).await?, WaitReply::Confirmed)
    {
        return Err(unknown());
    }
    Ok(claimed)
}

/// Serves followers' lock waits. Returns a handler for relayed messages, which ignores all other kinds.
pub fn serve_forwarded_waits(app: &App) -> impl Fn(&[u8]) -> Option<BoxFuture<'static, Vec<u8>>> + use<> {
    // The channel can be unbounded, since the peer connections limit the requests in flight.
    let (sender, messages) = mpsc::unbounded_channel();
    spawn_until(&app.tasks, &app.stopping, serve_messages(app.clone(), messages));
    move |bytes| {
        let (responder, reply) = oneshot::channel();
        let _ = sender.send((decode(bytes).ok()?, responder));
        Some(reply.map(|reply| reply.map(|reply| encode(&reply)).unwrap_or_default()).boxed())
    }
}

async fn serve_messages(app: App, mut messages: mpsc::UnboundedReceiver<(WaitMessage, Responder)>) {
    // By attempt id: the follower that forwarded the wait, and the channel that passes on its `Confirm`
    // message. Dropping that channel ends the wait.
    let mut waits = HashMap::<u64, ((u64, u64), oneshot::Sender<Responder>)>::new();
    let mut tasks = JoinSet::new();
    loop {
        tokio::select! {
            Some((message, responder)) = messages.recv() => match message {
                WaitMessage::Join(wait) => match wait.proposal.command.claim() {
                    Some((_, _, number)) if tasks.len() < SERVED_MAX => {
                        let (confirm, confirmed) = oneshot::channel();
                        let sender = wait.sender;
                        waits.insert(number, (sender, confirm));
                        let served = serve_wait(app.clone(), *wait, responder, confirmed);
                        tasks.spawn(served.map(move |is_silent| (number, is_silent.then_some(sender))));
                    }
                    _ => drop(responder.send(WaitReply::NotDone)),
                },
                WaitMessage::Confirm(number) => drop(waits.remove(&number).map(|(_, confirm)| confirm.send(responder))),
                WaitMessage::Leave(number) => {
                    waits.remove(&number);
                    let _ = responder.send(WaitReply::NotDone);
                }
            },
            Some(ended) = tasks.join_next() => if let Ok((number, silent)) = ended {
                waits.remove(&number);
                if let Some(silent) = silent {
                    // This follower did not confirm a lock in time. Drop its other waits, since each would
                    // stall its queue in the same way. The follower can send them again.
                    waits.retain(|_, (sender, _)| *sender != silent);
                }
            },
            else => return,
        }
    }
}

/// Serves one forwarded wait. Returns true if the follower got the lock but did not confirm it in time.
async fn serve_wait(
    app: App,
    ForwardedWait { proposal, waited, left, .. }: ForwardedWait,
    responder: Responder,
    mut confirmed: oneshot::Receiver<Responder>,
) -> bool {
    let Some(key) = proposal.command.acquired_key().cloned() else { return false };
    let wait = LockWait::begin(waited, left.min(Duration::from_millis(WAIT_MS_MAX)));
    let mut attempt = Attempt::new(&app, key, proposal, Vec::new());
    let claimed = tokio::select! {
        biased;
        _ = &mut confirmed => None,
        claimed = wait_here(&app, &mut attempt, wait, until_replaced(&app, Some(app.store.id()))) => claimed.ok().flatten(),
    };
    let Some(claimed) = claimed else {
        if attempt.retract() {
            let _ = responder.send(WaitReply::NotDone);
        }
        return false;
    };
    let has_acquired = claimed.has_acquired();
    let waited = claimed.asked - wait.received;
    let _ = responder.send(WaitReply::Answered { answer: Box::new(claimed.answer), waited });
    if !has_acquired {
        return false;
    }
    match timeout(CONFIRM_WITHIN, confirmed).await {
        Ok(Ok(responder)) => {
            attempt.hand_over();
            let _ = responder.send(WaitReply::Confirmed);
            false
        }
        ended => ended.is_err(),
    }
}
