//! The lease that lets one controller at a time order a name's certificate. The state machine refuses an
//! order's steps from earlier holders of the lease.

use crate::app::App;
use crate::error::Failure;
use holdfast_acme::AcmeError;
use holdfast_state::certificates::{ORDER_LEASE_MS, OrderStep, TlsCommand};
use holdfast_state::entry::Accepted;
use holdfast_state::log::Command;
use holdfast_tables::StateError;
use std::time::Duration;

const EXTEND_INTERVAL: Duration = Duration::from_millis(ORDER_LEASE_MS / 3);

#[derive(Debug, thiserror::Error)]
pub enum AttemptError {
    /// An ACME error. Only this kind is recorded as a failed order for the certificate's name.
    #[error(transparent)]
    Acme(#[from] AcmeError),
    #[error("another controller has the lease, a limit is reached, or the settings have changed")]
    Superseded,
    #[error(transparent)]
    Cluster(#[from] Failure),
    #[error(transparent)]
    State(#[from] StateError),
}

/// Proposes a TLS command, and returns whether it was accepted.
pub async fn propose(app: &App, command: TlsCommand) -> Result<bool, Failure> {
    let answer = app.proposals.proposer.propose_until_known(&Command::Tls(Box::new(command))).await?;
    let Accepted(is_accepted) = answer.outcome.reply()?;
    Ok(is_accepted)
}

pub struct NameLease {
    pub app: App,
    pub name: String,
    id: u64,
}

impl NameLease {
    pub async fn acquire(app: &App, name: &str) -> Result<Self, AttemptError> {
        let id = rand::random();
        if !propose(app, TlsCommand::Lease { name: name.to_owned(), controller: app.store.id(), id }).await? {
            return Err(AttemptError::Superseded);
        }
        Ok(Self { app: app.clone(), name: name.to_owned(), id })
    }

    /// Commits `step`. Fails with `Superseded` if the lease is lost.
    pub async fn step(&self, step: OrderStep) -> Result<(), AttemptError> {
        let command = TlsCommand::Step { name: self.name.clone(), lease: self.id, step };
        if propose(&self.app, command).await? { Ok(()) } else { Err(AttemptError::Superseded) }
    }

    pub async fn keep(&self) -> AttemptError {
        loop {
            tokio::time::sleep(EXTEND_INTERVAL).await;
            if let Err(lost) = self.step(OrderStep::Extend).await {
                return lost;
            }
        }
    }
}
