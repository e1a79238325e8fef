//! Sends a drone jobs that read, write or prefetch templates' code.

use super::drone::Drone;
use crate::websocket::End;
use holdfast_api::code::{CodeJob, CodeResult};
use holdfast_api::drone::MessageToDrone;
use holdfast_api::files_socket::{FilesFailure, Numbered};
use holdfast_link::flow_control::Lane;
use holdfast_types::PendingRequests;
use tokio::sync::oneshot;

const JOBS_MAX: usize = 1024;

#[derive(Debug, Default)]
pub struct CodeJobs {
    pending: PendingRequests<oneshot::Sender<CodeResult>>,
}

impl CodeJobs {
    pub fn send(
        &mut self,
        job: CodeJob,
        to: oneshot::Sender<CodeResult>,
        drone: &mut Drone,
    ) -> Result<(), End> {
        self.pending.remove_if(oneshot::Sender::is_closed);
        let lane = Lane::of_size(if let CodeJob::Put(piece) = &job { piece.data.len() } else { 0 });
        if self.pending.len() >= JOBS_MAX || drone.outbox.is_full(lane) {
            let _ = to.send(Err(FilesFailure::Failed("it has too much to do; try again".to_owned())));
            return Ok(());
        }
        drone.send_bulk(lane, MessageToDrone::CodeJob(Numbered { id: self.pending.insert(to), body: job }))
    }

    pub fn take_reply(&mut self, reply: Numbered<CodeResult>) {
        if let Some(to) = self.pending.remove(reply.id) {
            let _ = to.send(reply.body);
        }
    }
}
