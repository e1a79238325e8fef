//! The result types of commands, and their encoding as an [`Outcome`].
//!
//! A rule returns its own type, `dispatch` encodes it with `into`, and the proposer decodes it with
//! [`Outcome::reply`]. Several types share [`Outcome::Updated`], so a proposer must ask for the type that
//! the command's rule returns.

use super::outcome::{Holder, Outcome, Refusal, ReportOutcome};
use holdfast_keys::{Grant, KeyRefusal, RenewOutcome};
use holdfast_tables::StateError;
use holdfast_types::DroneId;
use holdfast_types::files::{FilesRecord, Verdict};

pub type CommandResult<T> = Result<T, CommandError>;

#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    /// The proposer gets the refusal. Writes are not rolled back, so a rule must refuse before it writes.
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    State(#[from] StateError),
}

impl From<KeyRefusal> for CommandError {
    fn from(refusal: KeyRefusal) -> Self {
        Self::Refused(refusal.into())
    }
}

pub(crate) fn full(what: impl Into<String>) -> CommandError {
    Refusal::Full(what.into()).into()
}

/// Refuses a command that has more than `max` items. `what` names the limit.
pub(crate) fn check_size(items: usize, max: usize, what: &str) -> CommandResult<()> {
    if items > max { Err(full(what)) } else { Ok(()) }
}

/// Separates a refusal from a [`StateError`], for a caller that continues after a refusal.
pub fn catch_refusal<T>(result: CommandResult<T>) -> Result<Result<T, Refusal>, StateError> {
    match result {
        Ok(value) => Ok(Ok(value)),
        Err(CommandError::Refused(refusal)) => Ok(Err(refusal)),
        Err(CommandError::State(error)) => Err(error),
    }
}

/// Whether the command changed the state. False if the state already was as requested.
pub struct Changed(pub bool);

/// Whether the command's precondition held, such as that its certificate lease or store epoch is current.
pub struct Accepted(pub bool);

/// Whether the token or claim that the command names held the lock.
pub struct WasHeld(pub bool);

pub struct Formed(pub bool);

/// The command had no effect: the set of keys to renew, or the store's epoch, changed after it was built.
pub struct Stale;

/// The leader cannot start an always-running key with its template's current version, and has postponed the
/// start until the template has a new version.
pub struct Deferred;

pub struct Registered {
    pub drone_id: DroneId,
}

pub struct Drained {
    pub updated: bool,
    /// The number of the drone's backends that have not terminated.
    pub remaining: u64,
}

pub struct Stored {
    pub version: u64,
    pub kept_keys: u64,
}

/// The ids of idle backends, each with the milliseconds until its idle timeout.
pub struct Idle(pub Vec<(String, u64)>);

/// The verdict on a change to a key's files, and their record after the change.
pub struct FilesVerdict(pub Verdict, pub Box<FilesRecord>);

/// The backend that a connect has started, or has found holding its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Acquisition {
    /// `is_new` is true if the key was free. `own_ttl_ms` is `None` for the cluster's default ttl.
    Held { holder: Box<Holder>, is_new: bool, own_ttl_ms: Option<u64> },
    /// The backend is ending or may be gone. Retry once the key is free.
    Leaving(Box<Holder>),
}

/// An outcome that the proposer did not ask for: a refusal that it does not handle, or else a bug.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("unexpected outcome {0:?}")]
pub struct UnexpectedOutcome(pub Box<Outcome>);

pub trait FromOutcome: Sized {
    fn from_outcome(outcome: Outcome) -> Result<Self, UnexpectedOutcome>;
}

impl Outcome {
    /// Decodes the command's result. A proposer that handles refusals asks for a `Result<T, Refusal>`.
    pub fn reply<T: FromOutcome>(self) -> Result<T, UnexpectedOutcome> {
        T::from_outcome(self)
    }
}

/// Derives encoding and decoding from one row, `type: [value] => [variant]`, so that they cannot disagree.
macro_rules! encodings {
    ($($result:ty: [$($value:tt)+] => [$($variant:tt)+],)+) => {$(
        impl From<$result> for Outcome {
            fn from($($value)+: $result) -> Self {
                Self::$($variant)+
            }
        }

        impl FromOutcome for $result {
            fn from_outcome(outcome: Outcome) -> Result<Self, UnexpectedOutcome> {
                match outcome {
                    Outcome::$($variant)+ => Ok($($value)+),
                    other => Err(UnexpectedOutcome(Box::new(other))),
                }
            }
        }
    )+};
}

encodings! {
    (): [()] => [Done],
    Refusal: [refusal] => [Refused(refusal)],
    Changed: [Changed(has_changed)] => [Updated(has_changed)],
    Accepted: [Accepted(is_accepted)] => [Updated(is_accepted)],
    WasHeld: [WasHeld(was_held)] => [Updated(was_held)],
    Stale: [Stale] => [Updated(false)],
    Deferred: [Deferred] => [Updated(true)],
    Formed: [Formed(is_new)] => [Formed(is_new)],
    Registered: [Registered { drone_id }] => [Registered { drone_id }],
    Drained: [Drained { updated, remaining }] => [Drained { updated, remaining }],
    Stored: [Stored { version, kept_keys }] => [Stored { version, kept_keys }],
    Grant: [Grant { token, lease }] => [Locked { token, lease }],
    Idle: [Idle(backends)] => [Idle(backends)],
    FilesVerdict: [FilesVerdict(verdict, record)] => [Files(verdict, record)],
    Vec<RenewOutcome>: [each] => [Renewed(each)],
    Vec<ReportOutcome>: [each] => [Reported(each)],
    Vec<Outcome>: [each] => [Batch(each)],
}

impl<T: Into<Outcome>, E: Into<Outcome>> From<Result<T, E>> for Outcome {
    fn from(result: Result<T, E>) -> Self {
        result.map_or_else(E::into, T::into)
    }
}

impl<T: FromOutcome, E: FromOutcome> FromOutcome for Result<T, E> {
    fn from_outcome(outcome: Outcome) -> Result<Self, UnexpectedOutcome> {
        outcome.reply().map(Ok).or_else(|UnexpectedOutcome(other)| other.reply().map(Err))
    }
}

impl From<Acquisition> for Outcome {
    fn from(acquisition: Acquisition) -> Self {
        match acquisition {
            Acquisition::Held { holder, is_new, own_ttl_ms } => match own_ttl_ms {
                Some(ttl_ms) => Self::HeldFor { holder: *holder, is_new, ttl_ms },
                None if is_new => Self::Acquired(*holder),
                None => Self::Found(*holder),
            },
            Acquisition::Leaving(holder) => Self::Leaving(*holder),
        }
    }
}

impl FromOutcome for Acquisition {
    fn from_outcome(outcome: Outcome) -> Result<Self, UnexpectedOutcome> {
        let (holder, is_new, own_ttl_ms) = match outcome {
            Outcome::Acquired(holder) => (holder, true, None),
            Outcome::Found(holder) => (holder, false, None),
            Outcome::HeldFor { holder, is_new, ttl_ms } => (holder, is_new, Some(ttl_ms)),
            Outcome::Leaving(holder) => return Ok(Self::Leaving(Box::new(holder))),
            other => return Err(UnexpectedOutcome(Box::new(other))),
        };
        Ok(Self::Held { holder: Box::new(holder), is_new, own_ttl_ms })
    }
}
