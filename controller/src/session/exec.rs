//! Queries about commands that run in the drone's backends, until the drone has responded.

use super::drone::Drone;
use crate::websocket::End;
use holdfast_api::drone::MessageToDrone;
use holdfast_api::exec::{ExecAction, ExecQuery, ExecResult};
use holdfast_api::files_socket::{FilesFailure, Numbered};
use holdfast_link::flow_control::Lane;
use std::collections::BTreeMap;
use tokio::sync::oneshot;

/// Most queries of one session that wait for a response. A command has two at a time.
const QUERIES_MAX: usize = 4_096;
/// The same for one backend.
const BACKEND_QUERIES_MAX: usize = 256;

#[derive(Debug, Default)]
pub struct ExecQueries {
    last_id: u64,
    /// With their backends.
    waiting: BTreeMap<u64, (String, oneshot::Sender<ExecResult>)>,
}

impl ExecQueries {
    pub fn send(
        &mut self,
        query: ExecQuery,
        to: oneshot::Sender<ExecResult>,
        drone: &mut Drone,
    ) -> Result<(), End> {
        self.waiting.retain(|_, (_, to)| !to.is_closed());
        let bytes = match &query.action {
            ExecAction::Start(request) => request.command.iter().map(String::len).sum(),
            ExecAction::Input(input) => input.data.len(),
            ExecAction::Output(_) | ExecAction::Close => 0,
        };
        let of_backend = self.waiting.values().filter(|(backend, _)| *backend == query.backend).count();
        let is_full = self.waiting.len() >= QUERIES_MAX || of_backend >= BACKEND_QUERIES_MAX;
        let failure = if !drone.takes_exec {
            FilesFailure::Refused("it is older than version 0.5, and cannot run commands".to_owned())
        } else if is_full || (bytes > 0 && drone.outbox.is_busy()) {
            FilesFailure::Failed("it has too much to do; try again".to_owned())
        } else {
            self.last_id += 1;
            self.waiting.insert(self.last_id, (query.backend.clone(), to));
            let message = MessageToDrone::Exec(Numbered { id: self.last_id, body: query });
            return drone.send_in(Lane::of_size(bytes), None, &message);
        };
        // Here and below, the request may have given up.
        let _ = to.send(Err(failure));
        Ok(())
    }

    pub fn take_reply(&mut self, reply: Numbered<ExecResult>) {
        if let Some((_, to)) = self.waiting.remove(&reply.id) {
            let _ = to.send(reply.body);
        }
    }
}
