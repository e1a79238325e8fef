//! The records of a backend and of its subdomain. Times (`…_at_ms`) are cluster time.

use super::limits::{BACK_OFF_MS_MAX, BACK_OFF_MS_MIN, KEEP_ALIVE_COVERS_MS, START_FAILS_MS};
use super::placement_record::StartRecord;
use crate::entry::Refusal;
use bincode::{Decode, Encode};
use holdfast_tables::appended_field;
use holdfast_tables::codec::OneVersion;
use holdfast_types::backoff::Backoff;
use holdfast_types::files::SaveId;
use holdfast_types::{
    BackendState, BackendStatus, DroneId, FencingToken, KeyConfig, TerminationKind, TerminationReason,
};
use std::net::SocketAddr;

appended_field!(
    BackendRecord,
    ttl_ms: Option<u64>,
    template: Option<BackendTemplate>,
    start: Option<StartRecord>,
    alarm_sequence: Option<u64>,
    ended_alarm_ms: Option<u64>,
    code: Option<SaveId>,
    is_tenants_program: bool
);

impl OneVersion for SubdomainRecord {}

/// Whether a backend is believed to exist on its drone. Only a `terminated` report or expiry frees its key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub enum Presence {
    /// The drone has the backend, or its spawn has yet to be delivered.
    #[default]
    Expected,
    /// A Plane drone did not acknowledge the spawn, which is not resent. Connects wait until the key is free,
    /// unless the drone reports that the backend is alive after all.
    Doubtful,
    /// The backend is given up: its key is not renewed, connects wait until the key is free, and the backend
    /// is killed if its drone reports it alive. This happens if a reconnected drone does not have the backend
    /// and the spawn cannot be resent, or if the backend has ended but a Plane drone may start it again.
    Leaving,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct BackendRecord {
    pub key: KeyConfig,
    pub cluster: String,
    pub drone: BackendDrone,
    pub id_supplied: bool,
    pub token: FencingToken,
    /// Each state with its time, oldest first. The status only advances, so there are at most eight.
    pub history: Vec<(u64, BackendState)>,
    /// The hardest termination that has been requested.
    pub termination_asked: Option<(TerminationKind, TerminationReason)>,
    /// The termination was requested only because the backend was idle. If the drone has seen a connection
    /// since, it ignores the order, and its next report of activity cancels the order.
    pub ends_as_idle: bool,
    pub limits: BackendLimits,
    pub access: BackendAccess,
    /// The log index and sub-number of the latest `Terminate` action, which may already be acknowledged and
    /// deleted. The `Spawn` action is at `(token, 0)`.
    pub terminate_action: Option<(u64, u32)>,
    /// The latest reports about the backend's connections. `None` without `max_idle_seconds`.
    pub activity: Option<ActivityRecord>,
    /// The time under which the index `backend_ends` lists the backend. This is the value that
    /// [`Self::ends_at_ms`] had when the record was last written.
    pub end_indexed_at_ms: Option<u64>,
    /// The key's consecutive [failed starts](Self::failed_to_start), including this one once it has ended.
    pub failed_starts: u32,
    /// The key's own ttl, fixed for the backend's life. `None` means the cluster's default.
    pub ttl_ms: Option<u64>,
    pub template: Option<BackendTemplate>,
    /// The record of the backend's start. `None` if it was scheduled below format level 3.
    pub start: Option<StartRecord>,
    /// The sequence number of the backend's last change to its key's alarm.
    pub alarm_sequence: Option<u64>,
    /// The time of the alarm that started this backend. Set when the backend moves or deletes that alarm, and
    /// only if the backend has files.
    pub ended_alarm_ms: Option<u64>,
    /// The save that holds the template's code. It stays pinned until the backend has terminated.
    pub code: Option<SaveId>,
    /// A tenant started the backend without a template. Recorded only for a backend with files.
    pub is_tenants_program: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct BackendDrone {
    pub id: DroneId,
    pub presence: Presence,
    pub name: String,
    /// The id of the drone's data directory when the key was acquired, or `None` for a Plane drone. Only a
    /// drone with the same data directory can report that the backend has ended.
    pub data_id: Option<String>,
    /// The spawn was sent to a Plane drone more than once, so two processes may have been started. A
    /// `terminated` report does not free the key.
    pub spawn_repeated: bool,
}

/// The time limits that the caller set for a backend.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct BackendLimits {
    pub lifetime_ends_at_ms: Option<u64>,
    /// The backend ends after this time without a connection.
    pub max_idle_seconds: Option<u32>,
}

/// The credentials and revocations by which a proxy admits requests to a backend.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct BackendAccess {
    /// A connection token that all users share, instead of one token per user.
    pub static_token: Option<String>,
    /// The secret that proves to the backend that a request came through a proxy.
    pub secret_token: String,
    pub subdomain: Option<String>,
    /// Revoked users, oldest first. There are at most [`crate::backends::REVOKED_USERS_MAX`] individual ones.
    pub revocations: Vec<Revocation>,
}

impl BackendAccess {
    pub fn is_revoked(&self, user: &str, issued_index: u64) -> bool {
        self.revocations.iter().any(|revocation| {
            issued_index < revocation.index
                && (revocation.user == user || revocation.user == Revocation::EVERY_USER)
        })
    }
}

impl BackendRecord {
    pub fn state(&self) -> &BackendState {
        self.history.last().map_or(&BackendState::Scheduled, |(_, state)| state)
    }

    /// Returns the backend's current or last address, if it was ever started.
    pub fn last_address(&self) -> Option<SocketAddr> {
        self.history.iter().rev().find_map(|(_, state)| state.address())
    }

    /// Returns true if the output that the drone stores under this backend's id cannot be another backend's.
    ///
    /// A drone keeps output for longer than the controllers remember a generated id, so a caller could supply
    /// the id of another tenant's backend. A supplied id is therefore trusted only once the backend has
    /// started: a drone refuses to start one whose id already has a directory or container.
    pub fn owns_output(&self) -> bool {
        !self.id_supplied
            || self.last_address().is_some()
            || matches!(self.state(), BackendState::Terminated { exit_code: Some(_), .. })
    }

    pub fn template_name(&self) -> Option<&str> {
        self.template.as_ref().map(|template| template.name.as_str())
    }

    pub fn scheduled_at_ms(&self) -> u64 {
        self.history.first().map_or(0, |(at_ms, _)| *at_ms)
    }

    /// Returns true if an operator or the loss of the drone ended the backend, not its program.
    pub fn was_interrupted(&self) -> bool {
        use TerminationReason::{External, KeyExpired, Lost};
        matches!(self.termination_asked, Some((_, External)))
            || matches!(
                self.state(),
                BackendState::Terminated { reason: Some(External | KeyExpired | Lost), .. }
            )
    }

    /// Returns when to terminate the backend: at a time limit, or when a delayed soft termination is due.
    /// `None` if it has neither or is already ending, unless by an idle termination, which can be cancelled.
    pub fn ends_at_ms(&self) -> Option<u64> {
        if let Some(at_ms) = self.template.as_ref().and_then(|template| template.drains_until_ms) {
            return (self.state().status() < BackendStatus::Terminating).then_some(at_ms);
        }
        let limits = [self.limits.lifetime_ends_at_ms, self.plane_idle_end_ms()];
        let at_ms = limits.into_iter().flatten().min()?;
        (self.ends_as_idle || !self.is_ending()).then_some(at_ms)
    }

    /// Returns when a backend on a Plane drone reaches its idle limit, judged by proxies' keep-alives, since
    /// Plane sees no connections. Holdfast drones send activity notices instead (`drones/time_limits.rs`).
    fn plane_idle_end_ms(&self) -> Option<u64> {
        if self.drone.data_id.is_some() {
            return None;
        }
        let limit_ms = u64::from(self.limits.max_idle_seconds?) * 1000;
        let ready_at_ms = self.ready_at_ms()?;
        let kept_alive_at_ms = self.activity.as_ref().and_then(|activity| activity.kept_alive_at_ms);
        Some(match kept_alive_at_ms {
            Some(at_ms) => at_ms.saturating_add(limit_ms.max(KEEP_ALIVE_COVERS_MS)),
            None => ready_at_ms.saturating_add(limit_ms),
        })
    }

    /// Returns true if the backend failed by itself very soon or before it was ready, so its key backs off.
    pub fn failed_to_start(&self) -> bool {
        if self.start.is_some() && self.has_failed() && !self.was_ready() && !self.exited_cleanly() {
            return true;
        }
        let (Some((scheduled_at_ms, _)), Some((ended_at_ms, state))) =
            (self.history.first(), self.history.last())
        else {
            return false;
        };
        let is_error = match state {
            BackendState::Terminated { termination: None, reason: None, exit_code, .. } => {
                exit_code.is_some_and(|code| code != 0)
            }
            BackendState::Terminated { termination: None, reason, .. } => {
                *reason == Some(TerminationReason::InternalError)
            }
            _ => false,
        };
        is_error
            && self.termination_asked.is_none()
            && ended_at_ms.saturating_sub(*scheduled_at_ms) < START_FAILS_MS
    }

    /// Returns a refusal if the key is still backing off after this backend's failed start.
    pub fn backoff_refusal(&self, id: &str, now_ms: u64) -> Option<Refusal> {
        let back_off_ms = back_off_ms(self.failed_starts.checked_sub(2)?);
        let (ended_at_ms, _) = self.history.last()?;
        let wait_ms = ended_at_ms.saturating_add(back_off_ms).checked_sub(now_ms).filter(|ms| *ms > 0)?;
        Some(Refusal::BacksOff { wait_ms, failed_starts: self.failed_starts, cause: self.failure(id) })
    }

    /// Describes why the backend with id `id` ended, and names the command that shows its output.
    pub fn failure(&self, id: &str) -> String {
        format!("{}; see `holdfast backends logs {id}`", self.cause_of_end())
    }

    /// Returns when the backend was declared lost, if its end was never observed.
    pub fn lost_at_ms(&self) -> Option<u64> {
        match self.history.last()? {
            (at_ms, BackendState::Terminated { reason: Some(TerminationReason::Lost), .. }) => Some(*at_ms),
            _ => None,
        }
    }

    pub fn cause_of_end(&self) -> String {
        match self.state() {
            BackendState::Terminated { message: Some(message), .. } => message.clone(),
            BackendState::Terminated { signal: Some(signal), .. } => format!("signal {signal} ended it"),
            BackendState::Terminated { exit_code: Some(code), .. } => format!("exit code {code}"),
            BackendState::Terminated { reason: Some(TerminationReason::Lost), .. } => {
                "its drone was lost".to_owned()
            }
            _ if self.was_ready() => "its exit code is not known".to_owned(),
            _ => "its drone could not run it".to_owned(),
        }
    }

    pub fn is_ending(&self) -> bool {
        self.termination_asked.is_some() || self.state().status() >= BackendStatus::Terminating
    }

    /// Returns true if a connect must wait until the key is free, instead of getting this backend.
    pub fn is_waited_for(&self) -> bool {
        self.drone.presence != Presence::Expected || self.is_ending()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Revocation {
    pub user: String,
    /// Log index of the revocation. Tokens that were issued later are valid.
    pub index: u64,
    pub at_ms: u64,
}

impl Revocation {
    /// The `user` of a revocation that covers all users. No real user name has a control character.
    pub const EVERY_USER: &str = "\0";
}

/// `supplied_ids/{subdomain}.{host}`: the namespace that a subdomain belongs to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct SubdomainRecord {
    pub namespace: String,
    /// The fencing token of the first backend that used the subdomain.
    pub first_token: FencingToken,
    /// Whether a caller whose token is limited to `namespace` has started a backend with the subdomain.
    pub is_confined: bool,
    /// The number of backend records that use the subdomain.
    pub backends: u64,
    /// When the subdomain becomes free, as indexed in `supplied_ends`. `None` while `backends` > 0.
    pub forget_at_ms: Option<u64>,
}

/// The drone's last report of a backend's connections (its activity notice), and a proxy's last keep-alive.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct ActivityRecord {
    /// The drone process that sent the last activity report, or empty. `activity_id` is counted per process.
    pub incarnation: String,
    /// The activity notice's sequence number. A notice that arrives out of order is ignored.
    pub activity_id: i64,
    /// When the backend became idle. `None` while it has connections, and until its drone first reports.
    pub idle_since_ms: Option<u64>,
    /// When a proxy last reported that the backend is in use.
    pub kept_alive_at_ms: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct BackendTemplate {
    pub name: String,
    pub version: u64,
    /// Whether key URLs may reach the backend: its template has a `key_domain`, or its key had a host name.
    pub has_urls: bool,
    /// When the delayed soft termination is sent to the drone ([`crate::backends::DRAIN_REQUESTS_MS`]).
    pub drains_until_ms: Option<u64>,
}

pub(crate) fn back_off_ms(doublings: u32) -> u64 {
    Backoff::from_ms(BACK_OFF_MS_MIN, BACK_OFF_MS_MAX).pause(doublings).as_millis() as u64
}
