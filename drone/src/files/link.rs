//! Sends queries about files to the current session's controller.

use crate::channels::query_link::{QueryLink, QuerySession};
use holdfast_agent::files::{Failure, Result};
use holdfast_api::drone::MessageFromDrone;
use holdfast_api::files_socket::{FilesFailure, FilesQuery, FilesReply, Numbered, QUERIES_MAX};
use std::time::Duration;
use tokio::time::timeout;

/// Timeout of a query, including the wait for a session.
const REPLY_MAX: Duration = Duration::from_secs(10);

type QueryResult = std::result::Result<FilesReply, FilesFailure>;
pub(super) type ControllerLink = QueryLink<QueryResult>;
pub(super) type FilesSession = QuerySession<QueryResult>;

impl Default for ControllerLink {
    fn default() -> Self {
        Self::new(QUERIES_MAX)
    }
}

impl ControllerLink {
    pub(super) async fn ask(&self, query: FilesQuery) -> Result<FilesReply> {
        self.ask_within(REPLY_MAX, query).await
    }

    pub(super) async fn ask_within(&self, limit: Duration, body: FilesQuery) -> Result<FilesReply> {
        let asked = self.query(move |id| MessageFromDrone::FilesQuery(Numbered { id, body }), None);
        reply_within(limit, asked).await
    }
}

/// Sends a query through `session` and no later one, since the job ids in `body` are valid only there.
pub(super) async fn ask_in(session: &FilesSession, body: FilesQuery) -> Result<FilesReply> {
    let asked = session.query(move |id| MessageFromDrone::FilesQuery(Numbered { id, body }), None);
    reply_within(REPLY_MAX, asked).await
}

async fn reply_within(
    limit: Duration,
    asked: impl Future<Output = Option<QueryResult>>,
) -> Result<FilesReply> {
    match timeout(limit, asked).await {
        Ok(Some(Err(FilesFailure::Failed(why)))) => Err(Failure::NoReply(why)),
        Ok(Some(reply)) => Ok(reply?),
        Ok(None) => Err(Failure::NoReply("the session has ended".to_owned())),
        Err(_) => Err(Failure::NoReply(format!("timed out after {limit:?}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::mpsc;

    const LONG: Duration = Duration::from_secs(3_600);

    #[tokio::test]
    async fn a_query_waits_for_a_session_and_ends_with_it() {
        let link = ControllerLink::default();
        let (sender, mut sent) = mpsc::channel(8);
        let controller = async {
            link.set_session(Some(&sender));
            let Some(MessageFromDrone::FilesQuery(Numbered { id, .. })) = sent.recv().await else { panic!() };
            link.take_reply(Numbered { id, body: Err(FilesFailure::Refused("refused".into())) });
            sent.recv().await.unwrap();
            link.set_session(None);
        };
        let ask = || link.ask_within(LONG, FilesQuery::Unsaved {});
        let (first, second, ()) = tokio::join!(biased; ask(), ask(), controller);
        let mut failures = [first, second].map(|reply| reply.unwrap_err().to_string());
        failures.sort();
        assert_eq!(failures, ["no controller has replied: the session has ended", "refused"]);
    }
}
