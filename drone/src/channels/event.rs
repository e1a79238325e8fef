//! The events that tasks send to the event loop.

use crate::inherited::adopt::Link;
use holdfast_agent::{CreateFailure, Input, Judged, Load, Observation, Record};
use holdfast_api::drone::{ControllerHandshake, MessageFromDrone, MessageToDrone, RoutedPorts};
use std::net::SocketAddr;
use tokio::sync::{mpsc, oneshot};

/// What happens around the loop.
#[derive(Debug)]
pub enum Event {
    /// In the session with a controller.
    Session(SessionEvent),
    /// A controller has named the ports that the drone asked for.
    RoutedPorts(RoutedPorts),
    /// SIGTERM or SIGINT: stop; the second time, at once.
    Stop,
    /// SIGHUP: exit and end nothing.
    Leave,
    /// The guard of an earlier drone's backend has greeted.
    Greeted(String, Box<Link>),
    /// The directory of an earlier drone's backend was read.
    Looked {
        backend: String,
        /// What the directory says; nothing if it could not be read.
        judged: Option<Box<Judged>>,
        /// Its record, even if its end was acknowledged.
        last: Option<Box<Record>>,
        /// Until when it has asked to stay awake, in milliseconds of `CLOCK_BOOTTIME`.
        awake_boot_ms: Option<i64>,
    },
    /// A backend asks to stay awake.
    Awake {
        backend: String,
        /// For how long from now.
        for_ms: i64,
        /// Gets the end of that in drone time, or `None` if the backend is terminating.
        reply: oneshot::Sender<Option<i64>>,
    },
    /// A command runs in a backend, which therefore counts as in use.
    InUse { backend: String, for_ms: i64 },
    /// A task about a backend is done, or has found something out.
    Learned(Input),
    /// A backend was not made durable; its port is free again.
    NotCreated(String, SocketAddr, CreateFailure),
    /// Someone asks for metrics.
    Measure(oneshot::Sender<Load>),
}

impl Event {
    /// Whether it says that a backend could not be started, for which this machine may be at fault.
    pub(crate) fn is_failed_start(&self) -> bool {
        matches!(
            self,
            Self::NotCreated(..) | Self::Learned(Input::Observed { observation: Observation::Failed(_), .. })
        )
    }
}

/// What the agent hears of a session.
#[derive(Debug)]
pub enum SessionEvent {
    /// A controller has answered the handshake.
    Connected {
        /// The number of the session; each has a larger one.
        session: u64,
        handshake: ControllerHandshake,
        /// Takes messages for it.
        sender: mpsc::Sender<MessageFromDrone>,
        /// Takes output for it, while nothing else waits.
        output: mpsc::Sender<MessageFromDrone>,
    },
    /// The controller has sent a message.
    Message { session: u64, message: MessageToDrone },
    /// The session is over.
    Lost { session: u64 },
}
