//! The drone at the other end of a session, and the messages to it.

use super::drone_outbox::DroneOutbox;
use crate::app::App;
use crate::reach::Prober;
use crate::websocket::End;
use holdfast_api::drone::MessageToDrone;
use holdfast_api::limits::DRONE_MESSAGE_BYTES_MAX;
use holdfast_api::{LeaseConfig, bulk};
use holdfast_link::flow_control::{Lane, Outgoing};
use holdfast_raft_store::ProposeError;
use holdfast_state::entry::{FromOutcome, Outcome, UnexpectedOutcome};
use holdfast_types::DroneId;
use std::time::Instant;

pub struct Drone {
    pub app: App,
    pub id: DroneId,
    pub session: String,
    /// Random name of the drone's process.
    pub incarnation: String,
    /// Random id of the drone's data directory. Plane's drones have none.
    pub data_id: Option<String>,
    pub is_admin: bool,
    /// The cluster's default lease durations, which never change. A key may have its own.
    pub lease: LeaseConfig,
    /// The cluster's maximum key ttl at registration. The handshake told the drone at least this value. If
    /// the maximum rises above it, the session ends, so that the drone reconnects and learns the new one.
    pub ceiling_ms: u64,
    /// The cluster's format level just before registration. If it rises, the drone must register again.
    pub format_level: u32,
    /// Whether the drone accepts a renewal response split over several messages. Those with per-key ttls do.
    pub takes_parts: bool,
    /// Whether the drone can run commands in its backends. Plane's drone cannot.
    pub takes_exec: bool,
    pub prober: Prober,
    pub outbox: DroneOutbox,
}

impl Drone {
    pub fn send(&mut self, message: &MessageToDrone) -> Result<(), End> {
        self.send_in(Lane::FIRST, None, message)
    }

    /// Sends a message that higher-priority messages may overtake. Drops it if it is unsent at `deadline`.
    pub fn send_in(
        &mut self,
        lane: Lane,
        deadline: Option<Instant>,
        message: &MessageToDrone,
    ) -> Result<(), End> {
        let text = match serde_json::to_string(message) {
            Ok(text) => text,
            Err(error) => {
                tracing::error!(%error, "a message can't be written as JSON and is not sent");
                return Ok(());
            }
        };
        // Drop an oversized message, or the drone would close every session that resends it.
        if text.len() > DRONE_MESSAGE_BYTES_MAX {
            tracing::error!(bytes = text.len(), "a message is too large for a drone and is not sent");
            return Ok(());
        }
        let backend = match message {
            MessageToDrone::RenewKeyResponse(_) | MessageToDrone::RenewKeysResponse(_) => {
                return self.outbox.push_urgent(text);
            }
            MessageToDrone::Action(action) => Some(action.backend_id.clone()),
            _ => None,
        };
        self.outbox.push(Outgoing { bytes: text.into_bytes(), lane, backend, deadline });
        Ok(())
    }

    /// Sends a message whose payload may follow its JSON, in the [`bulk`] format.
    pub fn send_bulk(&mut self, lane: Lane, message: MessageToDrone) -> Result<(), End> {
        let bytes = bulk::encode(message).map_err(End::try_other_controller)?;
        self.outbox.push(Outgoing { bytes, lane, ..Outgoing::default() });
        Ok(())
    }

    /// Decodes the result of proposing `what`. Returns `None` if it was not recorded; the drone will resend
    /// it. Fails the session if this controller has stopped, or if the outcome is impossible for the command.
    pub fn recorded<T: FromOutcome>(
        &self,
        what: &str,
        answer: Result<Outcome, ProposeError>,
    ) -> Result<Option<T>, End> {
        match answer.map(Outcome::reply) {
            Ok(Ok(result)) => Ok(Some(result)),
            Ok(Err(UnexpectedOutcome(outcome))) => {
                tracing::error!(?outcome, "{what} has an unexpected outcome");
                Err(End::try_other_controller("unexpected outcome"))
            }
            Err(ProposeError::Stopped(_)) => Err(End::try_other_controller("this controller has stopped")),
            Err(error) => {
                tracing::warn!(%error, "{what} was not recorded");
                Ok(None)
            }
        }
    }
}
