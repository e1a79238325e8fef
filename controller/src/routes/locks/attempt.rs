//! One HTTP request for a lock. Unless it responds with the token, it frees what it may have acquired.

use crate::app::App;
use crate::error::Failure;
use crate::limits::client_limits::ClientSlot;
use futures::FutureExt;
use futures::future::BoxFuture;
use holdfast_api::ApiErrorKind;
use holdfast_keys::{KeyReads, Lock, Withdrawal};
use holdfast_raft_store::Answer;
use holdfast_state::entry::{Idempotency, Outcome};
use holdfast_state::log::{Command, ReplayReads};
use sha2::{Digest, Sha256};
use std::time::Duration;
use tokio::time::sleep;

/// How often a queued request polls whether another attempt of it has acquired the key. Changes of the key don't wake it, so that
/// they don't wake the whole queue.
const POLL_EVERY: Duration = Duration::from_millis(500);
/// How long a withdrawal continues after this controller has begun to stop.
const WITHDRAW_AFTER_STOP: Duration = Duration::from_secs(1);

/// The claim for a caller's id. It is bound to the key, so that no caller can touch another namespace's.
pub fn claim_id(namespace: &str, name: &str, id: &[u8]) -> u128 {
    let digest = Sha256::digest([namespace.as_bytes(), name.as_bytes(), id].join(&0));
    digest.iter().take(16).fold(0, |id, byte| id << 8 | u128::from(*byte))
}

pub struct Attempt {
    app: App,
    command: Command,
    idempotency: Option<Idempotency>,
    /// Kept here, so that it survives the request and the withdrawal cannot overtake it.
    in_flight: Option<BoxFuture<'static, Result<Answer, Failure>>>,
    may_hold: bool,
    /// The attempt counts against its client until it is withdrawn.
    slots: Vec<ClientSlot>,
}

impl Attempt {
    pub fn new(
        app: &App,
        slots: Vec<ClientSlot>,
        lock: Lock,
        claim: Option<&str>,
        is_managed: bool,
        mut idempotency: Option<Idempotency>,
    ) -> Self {
        let id = |id: &[u8]| claim_id(&lock.key.namespace, &lock.key.name, id);
        let claim = match (claim, &idempotency) {
            (Some(claim), _) => {
                idempotency = None;
                id(claim.as_bytes())
            }
            (None, Some(Idempotency { key, body_digest })) => id(&[key.as_bytes(), body_digest].join(&0)),
            (None, None) => rand::random(),
        };
        let attempt = rand::random();
        let command = if is_managed {
            Command::ClaimManaged { lock, claim, attempt }
        } else {
            Command::Claim { lock, claim, attempt }
        };
        Self { app: app.clone(), command, idempotency, in_flight: None, may_hold: false, slots }
    }

    pub async fn propose(&mut self) -> Result<Answer, Failure> {
        let app = self.app.clone();
        let command = self.command.clone();
        let idempotency = self.idempotency.clone();
        let answer =
            self.in_flight.insert(async move { app.propose(command, idempotency).await }.boxed()).await;
        self.in_flight = None;
        self.may_hold |= may_have_acquired(&answer);
        answer
    }

    /// From here on the caller may have the token.
    pub fn hand_over(mut self) {
        self.may_hold = false;
    }

    /// Resolves when this replica knows that another attempt of the request has acquired the key.
    pub fn held_already(&self) -> impl Future<Output = ()> + Send + use<> {
        let app = self.app.clone();
        let command = self.command.clone();
        let idempotency = self.idempotency.clone();
        async move {
            while !has_acquired(&app, &command, idempotency.as_ref()) {
                sleep(POLL_EVERY).await;
            }
        }
    }
}

fn has_acquired(app: &App, command: &Command, idempotency: Option<&Idempotency>) -> bool {
    let local = app.store.local();
    let is_claimed = matches!(command.claim(), Some((Lock { key, .. }, claim, _))
        if matches!(local.view.key(&key.namespace, &key.name), Ok(Some(held)) if held.is_claimed_by(claim, local.now_ms)));
    is_claimed
        || idempotency.is_some_and(|idempotency| {
            let recorded =
                local.view.format_level().and_then(|level| local.view.recorded(command, idempotency, level));
            matches!(recorded, Ok((_, Some(record))) if record.expires_at_ms > local.now_ms)
        })
}

fn may_have_acquired(answer: &Result<Answer, Failure>) -> bool {
    match answer {
        Ok(answer) => matches!(answer.outcome, Outcome::Locked { .. }) && !answer.replayed,
        Err(failure) => failure.kind == ApiErrorKind::OutcomeUnknown,
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        let Some((Lock { key, .. }, _, attempt)) = self.command.claim() else { return };
        let in_flight = self.in_flight.take();
        let mut may_hold = self.may_hold;
        if in_flight.is_none() && !may_hold {
            return;
        }
        let recorded_as = self.idempotency.take().map(|idempotency| idempotency.key);
        let what = Withdrawal::Attempt { attempt, recorded_as };
        let command = Command::Withdraw { namespace: key.namespace.clone(), name: key.name.clone(), what };
        let proposer = self.app.proposals.proposer.clone();
        let stopping = self.app.stopping.clone();
        let slots = std::mem::take(&mut self.slots);
        let withdrawal = async move {
            let _slots = slots;
            if let Some(proposal) = in_flight {
                may_hold |= may_have_acquired(&proposal.await);
            }
            if may_hold {
                let _ = proposer.propose_until_known(&command).await;
            }
        };
        self.app.tasks.spawn(async move {
            tokio::select! {
                () = withdrawal => {}
                () = stopping.cancelled().then(|()| sleep(WITHDRAW_AFTER_STOP)) => {}
            }
        });
    }
}
