//! Jobs for a drone whose session may be at another controller.
//!
//! They travel on the members' own connections. Those are authenticated in every access mode, so no caller's credentials are needed.

use super::live_sessions::LiveSessions;
use holdfast_api::files_socket::{FilesFailure, FilesJob, JobResult};
use holdfast_api::proxy::SAVE_TIMEOUT_MS_MAX;
use holdfast_raft_store::Store;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::time::timeout;

/// A job with its destination. Controllers exchange it, and its [`JobResult`], as JSON.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct RelayedJob {
    /// The member that has the drone's session.
    pub controller: u64,
    pub session: String,
    pub job: FilesJob,
    pub timeout_ms: u64,
}

impl RelayedJob {
    pub async fn run(&self, store: &Store, sessions: &LiveSessions) -> JobResult {
        if self.controller == store.id() {
            return self.run_here(sessions).await;
        }
        let message = serde_json::to_vec(self).unwrap_or_default();
        let response = store.relay(self.controller, message, self.timeout()).await;
        let result = response.and_then(|response| serde_json::from_slice(&response).ok());
        result.unwrap_or_else(|| failed("the controller that has its session does not respond"))
    }

    async fn run_here(&self, sessions: &LiveSessions) -> JobResult {
        let result = async { sessions.begin_job(&self.session, self.job.clone()).await?.await.ok() };
        let result = timeout(self.timeout(), result).await.ok().flatten();
        result.unwrap_or_else(|| failed("it is not connected, or has not responded in time"))
    }

    fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms.min(SAVE_TIMEOUT_MS_MAX))
    }
}

/// Passes the jobs of other controllers to these sessions.
pub fn serve(store: &Store, sessions: LiveSessions) {
    store.serve_relayed(move |message| {
        let sessions = sessions.clone();
        Box::pin(async move {
            let result = match serde_json::from_slice::<RelayedJob>(&message) {
                Ok(job) => job.run_here(&sessions).await,
                Err(_) => failed("the controller that has its session does not know this job"),
            };
            serde_json::to_vec(&result).unwrap_or_default()
        })
    });
}

fn failed(why: &str) -> JobResult {
    Err(FilesFailure::Failed(why.to_owned()))
}
