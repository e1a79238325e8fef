//! One HTTP request for a lock. Unless it responds with the token, it frees any key that it acquired.

use crate::app::App;
use crate::error::Failure;
use crate::limits::client_limits::ClientSlot;
use crate::reporting::metrics::command_kind;
use futures::FutureExt;
use futures::future::BoxFuture;
use holdfast_api::{ApiErrorKind, KeyConfig};
use holdfast_keys::{Lock, Withdrawal};
use holdfast_raft_store::{Answer, NextClaim, ProposeError, ProposedClaim};
use holdfast_state::entry::{Idempotency, Outcome};
use holdfast_state::log::{Command, Proposal};
use holdfast_types::KeyName;
use sha2::{Digest, Sha256};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

/// How long a stopping controller keeps trying to free a lock that it acquired but did not deliver.
const WITHDRAW_AFTER_STOP: Duration = Duration::from_secs(1);

/// Hashes a caller's `id` with the key into the id of a lock request, which is unique across namespaces.
pub fn claim_id(key: KeyName, id: &[u8]) -> u128 {
    let digest = Sha256::digest([key.namespace.as_bytes(), key.name.as_bytes(), id].join(&0));
    digest.iter().take(16).fold(0, |id, byte| id << 8 | u128::from(*byte))
}

pub fn claim_proposal(
    lock: Lock,
    claim: Option<&str>,
    is_managed: bool,
    mut idempotency: Option<Idempotency>,
) -> Proposal {
    let id = |id: &[u8]| claim_id(lock.key.as_name(), id);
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
    Proposal { command, idempotency }
}

pub struct ClaimAnswer {
    pub answer: Answer,
    /// When the lock was requested. Its lease starts no earlier than this.
    pub asked: Instant,
}

impl ClaimAnswer {
    /// Returns true if this proposal acquired the lock, which must then be delivered to the caller or freed.
    pub fn has_acquired(&self) -> bool {
        matches!(self.answer.outcome, Outcome::Locked { .. }) && !self.answer.replayed
    }
}

type InFlightClaim = BoxFuture<'static, Result<ClaimAnswer, Failure>>;

pub struct Attempt {
    app: App,
    pub(super) key: KeyConfig,
    pub(super) proposal: Proposal,
    /// Whether this controller made up the request's id: the caller sent no id and no `Idempotency-Key`.
    pub(super) has_random_claim: bool,
    /// Receives the proposal if the leader proposes this lock request along with the holder's release.
    offered: Option<oneshot::Receiver<ProposedClaim>>,
    /// The pending lock proposal. It outlives a cancelled request, so that any lock it wins can be freed.
    in_flight: Option<InFlightClaim>,
    may_hold: bool,
    /// The request's slots in the per-client limits, held until any undelivered lock is freed.
    slots: Vec<ClientSlot>,
}

impl Attempt {
    pub(super) fn new(app: &App, key: KeyConfig, proposal: Proposal, slots: Vec<ClientSlot>) -> Self {
        Self {
            app: app.clone(),
            key,
            proposal,
            has_random_claim: false,
            offered: None,
            in_flight: None,
            may_hold: false,
            slots,
        }
    }

    /// Proposes the lock request and awaits the answer. Reuses a proposal made through [`Self::offer`].
    pub(super) async fn propose(&mut self) -> Result<ClaimAnswer, Failure> {
        self.retract();
        let claim = self.in_flight.take().unwrap_or_else(|| self.claim(None));
        self.run(claim).await
    }

    /// Awaits the lock proposal `claim`. If the HTTP request is cancelled, the proposal keeps running.
    pub(super) async fn run(&mut self, claim: InFlightClaim) -> Result<ClaimAnswer, Failure> {
        let answer = self.in_flight.insert(claim).await;
        self.in_flight = None;
        self.may_hold |= may_have_acquired(&answer);
        answer
    }

    fn claim(&self, proposed: Option<ProposedClaim>) -> InFlightClaim {
        let app = self.app.clone();
        let Proposal { command, idempotency } = self.proposal.clone();
        Box::pin(async move {
            if let Some(ProposedClaim { at, answer }) = proposed {
                match answer.await {
                    Ok(answer) => {
                        app.metrics.committed(command_kind(&command), at.elapsed());
                        return Ok(ClaimAnswer { answer, asked: at });
                    }
                    // The leader changed before it appended the lock request, so propose it again below.
                    Err(ProposeError::NoLeader) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            let asked = Instant::now();
            Ok(ClaimAnswer { answer: app.propose(command, idempotency).await?, asked })
        })
    }

    /// Returns this lock request for the leader to propose right after the current holder's release.
    pub(super) fn offer(&mut self) -> NextClaim {
        let (proposed, offered) = oneshot::channel();
        self.offered = Some(offered);
        NextClaim { proposal: self.proposal.clone(), proposed }
    }

    /// Resolves when the leader has proposed or dropped the lock request from [`Self::offer`].
    pub(super) async fn until_taken(&mut self) {
        let Some(offered) = &mut self.offered else { return };
        let proposed = offered.await.ok();
        self.offered = None;
        self.in_flight = Some(self.claim(proposed));
    }

    /// Takes back the request from [`Self::offer`]. Returns false if it is in flight or may hold the key.
    pub(super) fn retract(&mut self) -> bool {
        if let Some(mut offered) = self.offered.take() {
            offered.close();
            self.in_flight = offered.try_recv().ok().map(|proposed| self.claim(Some(proposed)));
        }
        self.in_flight.is_none() && !self.may_hold
    }

    /// Marks the token as delivered to the caller, so that dropping the attempt does not free the key.
    pub fn hand_over(mut self) {
        self.may_hold = false;
    }

    /// Withdraws this attempt, and switches to a new attempt id. The withdrawal may be applied arbitrarily
    /// late, and the new id keeps it from freeing a lock that this request acquires afterwards (invariant 1).
    pub(super) fn restart(&mut self) {
        self.withdraw(Vec::new());
        if let Command::Claim { claim, attempt, .. } | Command::ClaimManaged { claim, attempt, .. } =
            &mut self.proposal.command
        {
            *attempt = rand::random();
            // Also replace the id of the whole lock request (`claim`) if this controller generated it. With
            // the same id, the new attempt could renew the old attempt's lock. That lock could then be freed
            // only by naming the id, which the caller does not know.
            if self.has_random_claim {
                *claim = rand::random();
            }
        }
    }

    fn withdraw(&mut self, slots: Vec<ClientSlot>) {
        if self.retract() {
            return;
        }
        let Some((_, _, attempt)) = self.proposal.command.claim() else { return };
        let in_flight = self.in_flight.take();
        let mut may_hold = std::mem::take(&mut self.may_hold);
        let recorded_as = self.proposal.idempotency.as_ref().map(|idempotency| idempotency.key.clone());
        let what = Withdrawal::Attempt { attempt, recorded_as };
        let KeyConfig { namespace, name, .. } = self.key.clone();
        let command = Command::Withdraw { namespace, name, what };
        let proposer = self.app.proposals.proposer.clone();
        let stopping = self.app.stopping.clone();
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

fn may_have_acquired(answer: &Result<ClaimAnswer, Failure>) -> bool {
    answer
        .as_ref()
        .map_or_else(|failure| failure.kind == ApiErrorKind::OutcomeUnknown, ClaimAnswer::has_acquired)
}

impl Drop for Attempt {
    fn drop(&mut self) {
        let slots = std::mem::take(&mut self.slots);
        self.withdraw(slots);
    }
}
