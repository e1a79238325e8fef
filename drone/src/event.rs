//! The events that tasks send to the event loop.

use crate::adopt::Link;
use holdfast_agent::{CreateFailure, Input, Load};
use holdfast_api::drone::{ControllerHandshake, MessageFromDrone, MessageToDrone};
use std::net::SocketAddr;
use tokio::sync::{mpsc, oneshot};

/// What happens around the loop.
#[derive(Debug)]
pub enum Event {
    /// In the session with a controller.
    Session(SessionEvent),
    /// SIGTERM or SIGINT: stop; the second time, at once.
    Stop,
    /// SIGHUP: exit and end nothing.
    Leave,
    /// The guard of an earlier drone's backend has greeted.
    Greeted(String, Box<Link>),
    /// A task about a backend is done, or has found something out.
    Learned(Input),
    /// A backend was not made durable; its port is free again.
    NotCreated(String, SocketAddr, CreateFailure),
    /// Someone asks for metrics.
    Measure(oneshot::Sender<Load>),
}

/// What the agent hears of a session.
#[derive(Debug)]
pub enum SessionEvent {
    /// A controller has answered the handshake.
    Connected {
        /// The number of the session; each has a larger one.
        session: u64,
        /// What it said.
        handshake: ControllerHandshake,
        /// Takes messages for it.
        sender: mpsc::Sender<MessageFromDrone>,
    },
    /// It has sent something.
    Message {
        /// The number of the session.
        session: u64,
        /// What it has sent.
        message: MessageToDrone,
    },
    /// The session is over.
    Lost {
        /// The number of the session.
        session: u64,
    },
}
