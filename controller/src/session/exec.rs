//! Queries about commands that run in the drone's backends, and the end of commands whose token is revoked.

use super::drone::Drone;
use crate::websocket::End;
use holdfast_api::drone::MessageToDrone;
use holdfast_api::exec::{ABANDONED_AFTER, ExecAction, ExecCaller, ExecFailure, ExecQuery, ExecResult};
use holdfast_api::files_socket::Numbered;
use holdfast_link::flow_control::Lane;
use holdfast_state::access::AccessReads;
use holdfast_types::PendingRequests;
use std::collections::BTreeMap;
use std::time::Instant;
use tokio::sync::oneshot;

/// Maximum pending queries per session. Each command can have two at a time, for its input and its output.
const QUERIES_MAX: usize = 4_096;
const BACKEND_QUERIES_MAX: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct CommandName {
    backend: String,
    id: String,
}

#[derive(Debug)]
struct PendingQuery {
    command: CommandName,
    caller: Option<ExecCaller>,
    to: oneshot::Sender<ExecResult>,
}

#[derive(Debug, Default)]
pub struct ExecQueries {
    waiting: PendingRequests<PendingQuery>,
    /// Who started each command, and when the drone last replied about it, to kill it if the caller's token
    /// is revoked. A new session starts empty, and adds a command when a client's poll of it succeeds.
    callers: BTreeMap<CommandName, (ExecCaller, Instant)>,
}

impl ExecQueries {
    pub fn send(
        &mut self,
        mut query: ExecQuery,
        to: oneshot::Sender<ExecResult>,
        drone: &mut Drone,
    ) -> Result<(), End> {
        self.waiting.remove_if(|pending| pending.to.is_closed());
        let bytes = match &query.action {
            ExecAction::Start(request) => request.size_bytes(),
            ExecAction::Input(input) => input.data.len(),
            ExecAction::Output(_) | ExecAction::Close | ExecAction::Kill => 0,
        };
        let lane = Lane::of_size(bytes);
        let of_backend = self.waiting.values().filter(|it| it.command.backend == query.backend).count();
        let is_full = self.waiting.len() >= QUERIES_MAX || of_backend >= BACKEND_QUERIES_MAX;
        let failure = if !drone.takes_exec {
            ExecFailure::Refused("it cannot run commands; use a drone of this version of Holdfast".to_owned())
        } else if is_full || (bytes > 0 && (drone.outbox.is_busy() || drone.outbox.is_full(lane))) {
            ExecFailure::Failed("it has too much to do; try again".to_owned())
        } else {
            let command = CommandName { backend: query.backend.clone(), id: query.id.clone() };
            let mut caller = query.caller.take();
            if matches!(query.action, ExecAction::Close) {
                self.callers.remove(&command);
                caller = None;
            }
            let id = self.waiting.insert(PendingQuery { command, caller, to });
            return drone.send_bulk(lane, MessageToDrone::Exec(Numbered { id, body: query }));
        };
        let _ = to.send(Err(failure));
        Ok(())
    }

    pub fn take_reply(&mut self, reply: Numbered<ExecResult>) {
        let Some(PendingQuery { command, caller, to }) = self.waiting.remove(reply.id) else { return };
        if let Some(caller) = caller
            && reply.body.is_ok()
        {
            let now = Instant::now();
            self.callers.entry(command).or_insert((caller, now)).1 = now;
        }
        let _ = to.send(reply.body);
    }

    pub fn close_revoked(&mut self, drone: &mut Drone) -> Result<(), End> {
        self.callers.retain(|_, (_, responded_at)| responded_at.elapsed() < ABANDONED_AFTER);
        if self.callers.is_empty() {
            return Ok(());
        }
        let local = drone.app.store.local();
        let mut revoked = Vec::new();
        for (command, (caller, _)) in &self.callers {
            if local.applied >= caller.known_at_index && local.view.access_token(&caller.digest)?.is_none() {
                revoked.push(command.clone());
            }
        }
        for command in revoked {
            self.callers.remove(&command);
            let CommandName { backend, id } = command;
            tracing::info!(%backend, "closing a command, since its access token was revoked or has expired");
            let query = ExecQuery { backend, id, action: ExecAction::Kill, bulk: false, caller: None };
            let kill = Numbered { id: self.waiting.allocate_id(), body: query };
            drone.send_bulk(Lane::FIRST, MessageToDrone::Exec(kill))?;
        }
        Ok(())
    }
}
