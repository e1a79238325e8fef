//! Why a step failed, and how steps are repeated.

use holdfast_api::backoff::Backoff;
use holdfast_api::files_socket::FilesFailure;
use holdfast_files::FilesError;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How often an operation decides again because the record has changed under it.
const CHANGES_MAX: u32 = 8;
/// Pauses while a controller does not reply, or asks for patience.
const PAUSES: Backoff = Backoff::from_ms(125, 500);

pub(super) type Result<T> = std::result::Result<T, Failure>;

#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    /// A change may or may not have been applied.
    #[error("no controller has replied: {0}")]
    NoReply(String),
    #[error("the record of the files keeps changing; try again")]
    Changed,
    /// Only a new start can mend that.
    #[error(
        "its files cannot be saved any more, since their store was taken over or the key has gone on without it"
    )]
    Outdated,
    /// Something else has to happen first, and nothing is at fault.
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
    /// Whether it lies with the store, the disk or the files, and not with the controllers.
    pub(super) fn is_trouble(&self) -> bool {
        matches!(self, Self::Files(_) | Self::Disk(_) | Self::Other(_))
    }

    /// Whether the store lacks a part of a save that was asked for.
    pub(super) fn is_damage(&self) -> bool {
        matches!(self, Self::Files(FilesError::Damaged(_) | FilesError::NoSuchSave(_)))
    }

    pub(super) fn for_controller(&self) -> FilesFailure {
        match self {
            Self::Refused(failure) => failure.clone(),
            Self::Files(FilesError::NoSuchSave(_)) => FilesFailure::NotFound(self.to_string()),
            Self::Files(FilesError::TooLarge(_)) => FilesFailure::Refused(self.to_string()),
            _ => FilesFailure::Failed(self.to_string()),
        }
    }
}

/// Repeats an attempt that has to decide again. `patience` counts from the first pause, because a download may come before it.
pub(super) async fn repeat<T, F>(patience: Duration, mut attempt: impl FnMut() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let (mut changes, mut pauses, mut since) = (0, PAUSES, None);
    loop {
        match attempt().await {
            Err(Failure::Changed) if changes < CHANGES_MAX => changes += 1,
            Err(Failure::NoReply(_) | Failure::NotYet(_))
                if since.get_or_insert_with(Instant::now).elapsed() < patience =>
            {
                sleep(pauses.next_pause()).await;
            }
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn attempts(patience: Duration, failure: impl Fn(u32) -> Option<Failure>) -> (u32, bool) {
        let mut count = 0;
        let result = repeat(patience, || {
            count += 1;
            std::future::ready(failure(count).map_or(Ok(()), Err))
        });
        let is_ok = result.await.is_ok();
        (count, is_ok)
    }

    #[tokio::test]
    async fn only_what_may_pass_is_repeated_and_not_for_ever() {
        let long = Duration::from_secs(3_600);
        assert_eq!(attempts(long, |_| Some(Failure::Changed)).await, (CHANGES_MAX + 1, false));
        assert_eq!(attempts(long, |_| Some(FilesError::Store("down".into()).into())).await, (1, false));
        assert_eq!(attempts(long, |count| (count < 3).then_some(Failure::NotYet("wait"))).await, (3, true));
        assert_eq!(attempts(Duration::ZERO, |_| Some(Failure::NotYet("wait"))).await, (1, false));
    }
}
