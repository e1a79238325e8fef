//! The events that tasks send to the event loop.

use crate::inherited::adopt::Link;
use holdfast_agent::{CreateFailure, Input, Judged, Load, Observation, Record};
use holdfast_api::drone::{ControllerHandshake, MessageFromDrone, MessageToDrone, RoutedPorts};
use std::net::SocketAddr;
use tokio::sync::{mpsc, oneshot};

#[derive(Debug)]
pub enum Event {
    /// A session has begun or ended, or has a message for the event loop.
    Session(SessionEvent),
    /// The controller's list of ports that proxies may still route to.
    RoutedPorts(RoutedPorts),
    /// SIGTERM or SIGINT: shut down gracefully, or immediately on the second signal.
    Stop,
    /// SIGHUP: exit and leave the backends running.
    Leave,
    /// The guard of an inherited backend has sent its greeting.
    Greeted(String, Box<Link>),
    /// The directory of an inherited backend has been read.
    Looked {
        backend: String,
        /// The backend's state according to its directory, or `None` if that was unreadable.
        judged: Option<Box<Judged>>,
        /// The backend's journal record, even if its termination was already acknowledged.
        last: Option<Box<Record>>,
        /// The time until which the backend asked to stay awake, in milliseconds of `CLOCK_BOOTTIME`.
        awake_boot_ms: Option<i64>,
    },
    /// A backend asks not to be terminated as idle for some time.
    Awake {
        backend: String,
        for_ms: i64,
        /// Receives until when the backend stays awake (drone's clock), or `None` if it is terminating.
        reply: oneshot::Sender<Option<i64>>,
    },
    /// A command runs in a backend, which therefore counts as in use.
    InUse { backend: String, for_ms: i64 },
    /// An input for the agent from one of a backend's tasks.
    Learned(Input),
    /// A backend's directory or journal could not be created, so its port is free again.
    NotCreated(String, SocketAddr, CreateFailure),
    /// A request for the drone's load metrics.
    Measure(oneshot::Sender<Load>),
}

impl Event {
    /// Returns true if a backend failed to start, which may be this machine's fault.
    pub(crate) fn is_failed_start(&self) -> bool {
        matches!(
            self,
            Self::NotCreated(..) | Self::Learned(Input::Observed { observation: Observation::Failed(_), .. })
        )
    }
}

#[derive(Debug)]
pub enum SessionEvent {
    /// A controller has answered the handshake.
    Connected {
        /// The session's number, which grows with each session.
        session: u64,
        handshake: ControllerHandshake,
        /// The queue of messages to the controller.
        sender: mpsc::Sender<MessageFromDrone>,
        /// The low-priority queue for backend output, which is sent only while `sender` is empty.
        output: mpsc::Sender<MessageFromDrone>,
    },
    /// A controller's message that the session does not handle itself.
    Message { session: u64, message: MessageToDrone },
    /// The session's socket has closed, or the drone has moved to another controller.
    Lost { session: u64 },
}
