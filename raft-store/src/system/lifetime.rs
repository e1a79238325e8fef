use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Manages a replica's shutdown: cancels and tracks its tasks, and records its fatal error.
#[derive(Default)]
pub struct Lifetime {
    pub cancel: CancellationToken,
    pub tasks: TaskTracker,
    failure: watch::Sender<Option<String>>,
}

impl Lifetime {
    /// Records a fatal error, after which the process should exit. Only the first error is kept.
    pub fn fail(&self, why: String) {
        self.failure.send_if_modified(|failure| {
            let first = failure.is_none();
            if first {
                tracing::error!(%why, "this replica has failed");
                *failure = Some(why);
            }
            first
        });
    }

    pub fn failure(&self) -> Option<String> {
        self.failure.borrow().clone()
    }

    pub async fn failed(&self) -> String {
        let mut failure = self.failure.subscribe();
        match failure.wait_for(Option::is_some).await {
            Ok(why) => why.clone().unwrap_or_default(),
            // This cannot happen: the channel stays open, because `self` owns its sender.
            Err(_) => "the replica has ended".to_owned(),
        }
    }
}
