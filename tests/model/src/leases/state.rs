//! What a state of the model is. All moments are ages: how long ago something was, on the clock that measures it.

use std::sync::Arc;

use holdfast_types::BackendStatus;

use super::Violation;
use super::store::Store;

/// The name of a drone: 0 or 1.
pub type Drone = u8;
/// A drone process with its machine: an index into [`State::hosts`].
pub type HostNumber = u8;
/// Backends are numbered in the order of their acquisitions.
pub type BackendNumber = u8;
/// Sessions are numbered in the order in which drones open them. The first session of a process also names its
/// incarnation, and that of the first process on a disk its data id.
pub type Session = u8;

/// How many drones there are.
pub const DRONES: usize = 2;
/// The most backends that are ever acquired.
pub const BACKENDS: usize = 3;
/// The most machines that drones run on.
pub const HOSTS: usize = 4;

/// What a machine has of a backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Backend {
    /// Nothing.
    #[default]
    Unknown,
    /// It may run, and its guard holds the deadlines of a lease that began so long ago on the machine's clock.
    Runs { lease_age_ms: i32 },
    /// The same, and no drone renews, lists or reports it: its cluster is gone.
    Abandoned { lease_age_ms: i32 },
    /// The drone process has refused to start it. Nothing is on the disk.
    Refused,
    /// It has ended, as the disk says.
    Over,
}

/// A drone process, its machine and its data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Host {
    pub drone: Drone,
    /// Data id.
    pub disk: Session,
    pub incarnation: Session,
    /// The newest session that the process has opened.
    pub session: Session,
    /// The controllers have answered its handshake.
    pub is_registered: bool,
    pub backends: [Backend; BACKENDS],
}

impl Backend {
    /// Whether a report says that it is over. None if the drone says nothing about it.
    pub(crate) fn reported_as_over(self) -> Option<bool> {
        match self {
            Backend::Unknown | Backend::Abandoned { .. } => None,
            Backend::Runs { .. } => Some(false),
            Backend::Refused | Backend::Over => Some(true),
        }
    }

    /// The drone forgets it. Its guard continues.
    pub(crate) fn abandon(&mut self) {
        *self = match *self {
            Backend::Runs { lease_age_ms } | Backend::Abandoned { lease_age_ms } => {
                Backend::Abandoned { lease_age_ms }
            }
            Backend::Unknown | Backend::Refused | Backend::Over => Backend::Unknown,
        };
    }
}

impl Host {
    /// The first process of a drone, with its first session.
    pub(crate) fn first(drone: Drone) -> Host {
        let backends = Default::default();
        Host { drone, disk: drone, incarnation: drone, session: drone, is_registered: true, backends }
    }

    pub(crate) fn registration(&self, digested: Option<u8>) -> Request {
        let Host { drone, disk, incarnation, session, .. } = *self;
        Request::Register { drone, disk, incarnation, session, digested }
    }

    /// The set of the backends in its digest: those that it would list, but for ends that the state knows of.
    pub(crate) fn digested(&self, store: &Store) -> u8 {
        let is_named = |at: &usize| {
            let is_recorded = store.statuses[*at] == Some(BackendStatus::Terminated);
            self.backends[*at].reported_as_over().is_some_and(|is_over| !(is_over && is_recorded))
        };
        (0..BACKENDS).filter(is_named).fold(0, |set, backend| set | 1 << backend)
    }

    /// The set of the backends that may run, and that the drone knows.
    pub(crate) fn running(&self) -> u8 {
        let runs = |backend: &usize| matches!(self.backends[*backend], Backend::Runs { .. });
        (0..BACKENDS).filter(runs).fold(0, |set, backend| set | 1 << backend)
    }
}

/// What is to become an entry of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Request {
    Acquire {
        drone: Drone,
        backend: BackendNumber,
    },
    Renew {
        drone: Drone,
        session: Session,
        backend: BackendNumber,
        /// How long ago it was sent, on the drone's clock.
        age_ms: i32,
    },
    Report {
        drone: Drone,
        session: Session,
        backend: BackendNumber,
        is_over: bool,
    },
    Register {
        drone: Drone,
        disk: Session,
        incarnation: Session,
        session: Session,
        /// See [`Host::digested`].
        digested: Option<u8>,
    },
    /// What follows from a list, as sets of backends.
    Listed {
        drone: Drone,
        session: Session,
        absent: u8,
        received: u8,
    },
}

impl Request {
    /// The same for all requests that become the same entry.
    pub(crate) fn as_entry(self) -> Request {
        match self {
            // Whenever it was asked for.
            Request::Renew { drone, backend, .. } => Request::Renew { drone, session: 0, backend, age_ms: 0 },
            request => request,
        }
    }
}

/// A message that stays in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Message {
    ToLog(Request),
    /// Start a backend, under a lease that began so long ago.
    Spawn {
        drone: Drone,
        session: Session,
        backend: BackendNumber,
        lease_age_ms: i32,
    },
    /// The key was renewed, under a lease that began when this was asked for.
    Renewed {
        drone: Drone,
        session: Session,
        backend: BackendNumber,
        lease_age_ms: i32,
    },
}

/// An entry that only the leader has, which is cut off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Appended {
    pub request: Request,
    /// Its stamp, as the time since the last committed one.
    pub stamp_ahead_ms: u32,
    /// Real time since then.
    pub age_ms: u32,
    /// How long the lease of the key had lasted then, in real time.
    pub lease_lasted_ms: u32,
}

/// The leader is cut off: nothing is committed, and the committed cluster time stands still.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Cut {
    /// How much the leader has counted since the last committed stamp.
    pub ahead_ms: u32,
    pub appended: Option<Appended>,
    /// Only with [`super::Variant::AnswersUncommitted`]: the state without the appended entry.
    pub committed: Option<Arc<Store>>,
}

/// One state of the world.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    /// What all committed entries have written.
    pub(crate) store: Arc<Store>,
    pub(crate) cut: Option<Cut>,
    /// One of the three controllers has lost its disk and was not replaced yet.
    pub(crate) is_vacant: bool,
    pub(crate) leader_changes: u8,
    pub(crate) lost_disks: u8,
    pub(crate) restarts: u8,
    pub(crate) reconnects: u8,
    pub(crate) restores: u8,
    /// A session has begun without a list, although the drone had missed a spawn.
    pub(crate) has_resumed: bool,
    /// The next session.
    pub(crate) sessions: Session,
    /// How many backends were acquired.
    pub(crate) acquired: BackendNumber,
    pub(crate) hosts: [Option<Host>; HOSTS],
    /// Sorted.
    pub(crate) network: Vec<Message>,
    /// Real time since the lease of the key was last extended.
    pub(crate) lease_lasted_ms: u32,
    /// Only with [`super::Variant::CountsFromTruncatedStamp`]: how far a truncated stamp is ahead.
    pub(crate) truncated_ahead_ms: u32,
    /// What has gone wrong. Such a state has no successors.
    pub(crate) violations: Vec<Violation>,
}

impl State {
    /// The drone processes with their numbers.
    pub(crate) fn hosts(&self) -> impl Iterator<Item = (HostNumber, &Host)> {
        self.hosts.iter().enumerate().filter_map(|(at, host)| Some((at as HostNumber, host.as_ref()?)))
    }

    pub(crate) fn host_mut(&mut self, host: HostNumber) -> Option<&mut Host> {
        self.hosts.get_mut(usize::from(host))?.as_mut()
    }

    /// The process whose newest session this is. A drone acts on no other one.
    pub(crate) fn of_session(&mut self, session: Session) -> Option<&mut Host> {
        self.hosts.iter_mut().flatten().find(|host| host.session == session)
    }

    /// How many backends may run.
    pub(crate) fn running(&self) -> usize {
        let backends = self.hosts.iter().flatten().flat_map(|host| host.backends);
        backends.filter(|it| matches!(it, Backend::Runs { .. } | Backend::Abandoned { .. })).count()
    }

    /// The requests that may become entries later.
    pub(crate) fn pending(&self) -> impl Iterator<Item = &Request> {
        let appended = self.cut.iter().filter_map(|cut| Some(&cut.appended.as_ref()?.request));
        appended.chain(self.network.iter().filter_map(|message| match message {
            Message::ToLog(request) => Some(request),
            _ => None,
        }))
    }
}
