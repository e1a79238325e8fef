//! What placement remembers: of a backend, how its key's earlier ones ended; of a drone, what works there.

use super::{BackendRecord, DroneRecord};
use crate::limits::{CRASH_MS, DEMOTIONS_MAX, PROBE_MS_MAX, PROBE_MS_MIN};
use bincode::{Decode, Encode};
use holdfast_types::backoff::Backoff;
use holdfast_types::files::FilesConfig;
use holdfast_types::{BackendState, BackendStatus, DroneCondition, StartCause, TerminationReason};
use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

/// What a backend runs. Within a namespace, starts of one workload are expected to work on the same drones.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Workload {
    Template(String),
    /// An image, or the first word of a command.
    Program(String),
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Template(name) => write!(f, "template {name:?}"),
            Self::Program(name) => write!(f, "program {name:?}"),
        }
    }
}

/// What was known when a backend was scheduled.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct StartRecord {
    pub workload: Workload,
    /// Its declared memory limit; 0 without one.
    pub memory_bytes: u64,
    /// The key's backend before this one. Its record may have been deleted since.
    pub previous: Option<String>,
    /// The drones on which the key's last backends failed in a row, the latest last.
    pub failed_on: Vec<i32>,
    /// The drone on which the last one was terminated on request before it was ready. It may have hung there.
    pub cut_short_on: Option<i32>,
    /// Those of `failed_on` on which this workload, in this version, never became ready. They are demoted if it does now.
    pub suspects: Vec<i32>,
    /// How many consecutive backends before this one never became ready, not counting those cut short.
    pub never_ready: u32,
    /// How many in a row before this one, of the same version, [were short-lived](BackendRecord::was_short_lived).
    pub crashes: u32,
    /// The backend tries a version on a key that was not failing, so a failure counts against the version.
    pub is_evidence: bool,
    /// Set if it has `files`.
    pub files: Option<FilesConfig>,
    pub cause: StartCause,
}

/// What decides how much a drone is preferred.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct SchedulingState {
    pub condition: DroneCondition,
    /// The sum of the memory limits of its backends that have not terminated.
    pub declared_bytes: u64,
    /// Oldest first; at most [`DEMOTIONS_MAX`].
    pub demotions: Vec<Demotion>,
}

/// A start failed on a drone and then worked on another. Until one works there, the drone gets only an occasional one of that
/// workload, which is called a probe.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Demotion {
    pub namespace: String,
    pub workload: Workload,
    pub since_ms: u64,
    pub probes: u32,
    /// From this time on it may get the next probe.
    pub probe_at_ms: u64,
}

impl Demotion {
    pub fn is_for(&self, namespace: &str, workload: &Workload) -> bool {
        self.namespace == namespace && self.workload == *workload
    }

    fn pause_ms(probes: u32) -> u64 {
        Backoff::from_ms(PROBE_MS_MIN, PROBE_MS_MAX).pause(probes).as_millis() as u64
    }
}

impl SchedulingState {
    pub fn demotion(&self, namespace: &str, workload: &Workload) -> Option<&Demotion> {
        self.demotions.iter().find(|demotion| demotion.is_for(namespace, workload))
    }

    /// Whether a backend with this limit fits beside the others, and beside `reserved_bytes`.
    pub fn has_memory_for(&self, bytes: u64, reserved_bytes: u64) -> bool {
        let needed = self.declared_bytes.saturating_add(reserved_bytes).saturating_add(bytes);
        bytes == 0 || self.condition.memory_bytes.is_none_or(|capacity| needed <= capacity)
    }

    pub(crate) fn demote(&mut self, namespace: &str, workload: &Workload, now_ms: u64) {
        if self.demotion(namespace, workload).is_some() {
            return;
        }
        self.demotions.push(Demotion {
            namespace: namespace.to_owned(),
            workload: workload.clone(),
            since_ms: now_ms,
            probes: 0,
            probe_at_ms: now_ms.saturating_add(Demotion::pause_ms(0)),
        });
        if self.demotions.len() > DEMOTIONS_MAX {
            // A tenant with many programs displaces only its own.
            let all = &self.demotions;
            let share = |at: &usize| all.iter().filter(|other| other.namespace == all[*at].namespace).count();
            let oldest_of_most = (0..all.len()).rev().max_by_key(share).unwrap_or(0);
            self.demotions.remove(oldest_of_most);
        }
    }

    /// Counts a new backend.
    pub(crate) fn add(&mut self, namespace: &str, start: &StartRecord, now_ms: u64) {
        self.declared_bytes = self.declared_bytes.saturating_add(start.memory_bytes);
        let demotion = self.demotions.iter_mut().find(|demotion| demotion.is_for(namespace, &start.workload));
        if let Some(demotion) = demotion.filter(|demotion| demotion.probe_at_ms <= now_ms) {
            demotion.probes = demotion.probes.saturating_add(1);
            demotion.probe_at_ms = now_ms.saturating_add(Demotion::pause_ms(demotion.probes));
        }
    }
}

impl DroneRecord {
    pub fn scheduling(&self) -> &SchedulingState {
        static UNKNOWN: SchedulingState = SchedulingState {
            condition: DroneCondition {
                problem: None,
                memory_bytes: None,
                limits_memory: false,
                is_short_of_memory: false,
                ip: None,
                files: None,
                isolates_backends: false,
                public_addresses: BTreeSet::new(),
                mounts_code: false,
            },
            declared_bytes: 0,
            demotions: Vec::new(),
        };
        self.scheduling.as_ref().unwrap_or(&UNKNOWN)
    }

    pub fn isolates_backends(&self) -> bool {
        self.scheduling().condition.isolates_backends
    }

    /// Whether it can start a backend whose code is in this store. Any drone can start one without code.
    pub fn can_fetch_code(&self, store: Option<&str>) -> bool {
        store.is_none() || store == self.scheduling().condition.code_store()
    }

    /// Changes the scheduling state. The default is not stored, since format level 2 lacks the field.
    pub fn change_scheduling(&mut self, change: impl FnOnce(&mut SchedulingState)) {
        change(self.scheduling.get_or_insert_default());
        self.scheduling.take_if(|scheduling| *scheduling == SchedulingState::default());
    }

    /// Whether it offers its backends at a loopback address although it connects from another. Only a proxy on its own machine
    /// can reach them.
    pub fn offers_only_loopback(&self) -> bool {
        let is_loopback = |ip: IpAddr| ip.to_canonical().is_loopback();
        self.scheduling().condition.ip.is_some_and(is_loopback)
            && self.session.address.parse().is_ok_and(|from| !is_loopback(from))
    }
}

impl BackendRecord {
    /// When it became ready.
    pub fn ready_at_ms(&self) -> Option<u64> {
        let ready = self.history.iter().find(|(_, state)| state.status() == BackendStatus::Ready);
        ready.map(|(at_ms, _)| *at_ms)
    }

    /// Whether it was ever ready, also if that report was overtaken by a later one.
    pub fn was_ready(&self) -> bool {
        self.history.iter().any(|(_, state)| match state {
            BackendState::Terminating { last_status, .. }
            | BackendState::HardTerminating { last_status, .. }
            | BackendState::Terminated { last_status, .. } => *last_status == BackendStatus::Ready,
            state => state.status() == BackendStatus::Ready,
        })
    }

    /// Whether it has exited by itself with code 0.
    pub fn exited_cleanly(&self) -> bool {
        matches!(
            self.state(),
            BackendState::Terminated { termination: None, reason: None, exit_code: Some(0), .. }
        )
    }

    /// Whether the backend ended by itself or by a check, not by an operator, a time limit or a lost drone.
    pub fn ended_unasked(&self) -> bool {
        let is_swept = matches!(self.termination_asked, Some((_, TerminationReason::Swept)));
        match self.state() {
            BackendState::Terminated { reason, .. } => {
                !is_swept && *reason != Some(TerminationReason::Swept) && !self.was_interrupted()
            }
            _ => false,
        }
    }

    /// Whether its drone has ended it in order to shut down.
    pub fn was_stopped_with_its_drone(&self) -> bool {
        self.termination_asked.is_none()
            && matches!(self.state(), BackendState::Terminated { reason: Some(TerminationReason::Swept), .. })
    }

    /// Whether it was started by an alarm or has changed one, and has exited with 0. That is a success, however soon it came.
    pub fn is_finished_job(&self) -> bool {
        self.exited_cleanly() && (self.was_started_by_alarm() || self.alarm_sequence.is_some())
    }

    pub(crate) fn was_started_by_alarm(&self) -> bool {
        self.start.as_ref().is_some_and(|start| start.cause == StartCause::Alarm)
    }

    /// Whether its start has worked: it became ready, or has finished its job before that.
    pub fn has_worked(&self) -> bool {
        self.was_ready() || self.is_finished_job()
    }

    /// Whether it has ended unasked, and other than by a clean exit after its start had worked.
    pub fn has_failed(&self) -> bool {
        self.ended_unasked() && !(self.has_worked() && self.exited_cleanly())
    }

    /// Whether it has ended unasked within [`CRASH_MS`], with whatever exit code, and is no finished job.
    pub fn was_short_lived(&self) -> bool {
        let ended_at_ms = self.history.last().map_or(0, |(at_ms, _)| *at_ms);
        self.ended_unasked()
            && !self.is_finished_job()
            && ended_at_ms.saturating_sub(self.scheduled_at_ms()) < CRASH_MS
    }

    /// How many of its key's backends in a row, up to this one, were short-lived. One that has lived for [`CRASH_MS`] ends the row.
    pub fn crashes(&self, now_ms: u64) -> u32 {
        let before = self.start.as_ref().map_or(0, |start| start.crashes);
        match self.state().status() {
            BackendStatus::Terminated if self.was_short_lived() => before.saturating_add(1),
            BackendStatus::Terminated => 0,
            _ if now_ms.saturating_sub(self.scheduled_at_ms()) < CRASH_MS => before,
            _ => 0,
        }
    }

    /// How many of its key's backends in a row, up to this one, have not become ready.
    pub fn never_ready(&self) -> u32 {
        let before = self.start.as_ref().map_or(0, |start| start.never_ready);
        if self.has_worked() { 0 } else { before.saturating_add(u32::from(!self.was_cut_short())) }
    }

    /// Whether an operator, a time limit or its drone's shutdown ended it before it was ready. That start might have worked.
    pub fn was_cut_short(&self) -> bool {
        (self.termination_asked.is_some() || self.was_stopped_with_its_drone()) && !self.was_ready()
    }

    /// The version of the template that it was started from.
    pub fn template_version(&self) -> Option<u64> {
        self.template.as_ref().map(|template| template.version)
    }
}
