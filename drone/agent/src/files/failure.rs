//! The errors of operations on a key's files, and their retry policy.

use holdfast_api::backoff::Backoff;
use holdfast_api::files_socket::FilesFailure;
use holdfast_types::files::FilesError;
use std::time::{Duration, Instant};

/// Maximum number of retries after a concurrent change of the key's files record.
const CHANGES_MAX: u32 = 8;
/// Backoff while a controller does not reply or tells the drone to wait.
const PAUSES: Backoff = Backoff::from_ms(125, 500);

pub type Result<T> = std::result::Result<T, Failure>;

#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// No controller replied, so a proposed change may or may not have been applied.
    #[error("no controller has replied: {0}")]
    NoReply(String),
    #[error("the record of the files keeps changing; try again")]
    Changed,
    /// The running backend's files cannot be saved until the key is restarted.
    #[error(
        "its files cannot be saved any more, since their store was taken over or the key has gone on without it"
    )]
    Outdated,
    /// The operation cannot proceed yet, for example because the key's backend still runs. This is no fault.
    #[error("{0}")]
    NotYet(&'static str),
    #[error(transparent)]
    Refused(#[from] FilesFailure),
    #[error(transparent)]
    Files(#[from] FilesError),
    #[error("the drone's --data-dir: {0}")]
    Disk(#[from] std::io::Error),
    #[error("{0}")]
    Other(String),
}

impl Failure {
    /// Returns true if the cause is the store, the disk or the files, and not the controllers.
    pub fn is_save_problem(&self) -> bool {
        matches!(self, Self::Files(_) | Self::Disk(_) | Self::Other(_))
    }

    /// Returns true if a requested save is missing or damaged in the store.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Files(FilesError::Damaged(_) | FilesError::NoSuchSave(_)))
    }

    pub fn for_controller(&self) -> FilesFailure {
        match self {
            Self::Refused(failure) => failure.clone(),
            Self::Files(FilesError::NoSuchSave(_)) => FilesFailure::NotFound(self.to_string()),
            Self::Files(FilesError::TooLarge(_)) => FilesFailure::Refused(self.to_string()),
            _ => FilesFailure::Failed(self.to_string()),
        }
    }
}

/// Decides whether to retry an operation on files. The timeout counts from the first failure that needs a
/// wait, so a long download before it does not use the timeout up.
pub struct Retry {
    timeout: Duration,
    changes: u32,
    pauses: Backoff,
    since: Option<Instant>,
}

impl Retry {
    pub fn new(timeout: Duration) -> Self {
        Self { timeout, changes: 0, pauses: PAUSES, since: None }
    }

    /// Returns the pause before the next attempt, which may be zero, or the failure if that is final.
    pub fn pause_after(&mut self, failure: Failure, now: Instant) -> Result<Duration> {
        match failure {
            Failure::Changed if self.changes < CHANGES_MAX => {
                self.changes += 1;
                Ok(Duration::ZERO)
            }
            Failure::NoReply(_) | Failure::NotYet(_)
                if now - *self.since.get_or_insert(now) < self.timeout =>
            {
                Ok(self.pauses.next_pause())
            }
            _ => Err(failure),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_may_pass_is_repeated_and_not_for_ever() {
        let repeats = |seconds, failure: fn() -> Failure| {
            let mut retry = Retry::new(Duration::from_secs(seconds));
            let start = Instant::now();
            let times = (0..).map(|second| start + Duration::from_secs(second));
            times.take_while(|now| retry.pause_after(failure(), *now).is_ok()).count()
        };
        assert_eq!(repeats(3_600, || Failure::Changed), CHANGES_MAX as usize);
        assert_eq!(repeats(3_600, || FilesError::Store("down".into()).into()), 0);
        assert_eq!(repeats(3, || Failure::NotYet("wait")), 3);
        assert_eq!(repeats(0, || Failure::NotYet("wait")), 0);
    }
}
