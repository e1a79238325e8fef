//! The records that placement uses: a key's earlier failures, and the workloads that fail on a drone.

use super::limits::{DEMOTIONS_MAX, PROBE_MS_MAX, PROBE_MS_MIN};
use bincode::{Decode, Encode};
use holdfast_types::backoff::Backoff;
use holdfast_types::files::FilesConfig;
use holdfast_types::{DroneCondition, DroneId, StartCause};
use std::fmt;

/// The template or program that a backend runs. Placement tracks its failures per namespace and drone.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Workload {
    Template(String),
    /// A container's image, or the first word of a process's command.
    Program(String),
}

impl Workload {
    pub fn template(&self) -> Option<&str> {
        match self {
            Self::Template(name) => Some(name),
            Self::Program(_) => None,
        }
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Template(name) => write!(f, "template {name:?}"),
            Self::Program(name) => write!(f, "program {name:?}"),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct StartRecord {
    pub workload: Workload,
    /// The backend's declared memory limit, or 0 if it has none.
    pub memory_bytes: u64,
    /// The id of the key's previous backend, whose record may have been deleted since.
    pub previous: Option<String>,
    /// The drones of the key's consecutive failed backends, latest last.
    pub failed_on: Vec<DroneId>,
    /// The drone where the previous backend was told to end before it was ready, perhaps because it hung.
    pub cut_short_on: Option<DroneId>,
    /// The drones in `failed_on` where this template version never became ready. If this start succeeds, they
    /// were at fault, and are demoted in placement.
    pub suspects: Vec<DroneId>,
    /// How many consecutive backends before this one never became ready, except those that were told to end.
    pub never_ready: u32,
    /// How many consecutive earlier backends of this version [were
    /// short-lived](crate::backends::BackendRecord::was_short_lived).
    pub crashes: u32,
    /// The backend runs a template version that is being tested in a rollout, and its key was not already
    /// failing. A failure of this backend therefore counts against the version.
    pub is_evidence: bool,
    pub files: Option<FilesConfig>,
    pub cause: StartCause,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct SchedulingState {
    pub condition: DroneCondition,
    /// The sum of the memory limits of the drone's live backends.
    pub declared_bytes: u64,
    /// The workloads that fail on this drone, oldest first; at most [`DEMOTIONS_MAX`].
    pub demotions: Vec<Demotion>,
}

/// Records that a workload failed on a drone and then worked on another. Until a start succeeds on the
/// demoted drone, it gets only an occasional start of that workload, called a probe.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Demotion {
    pub namespace: String,
    pub workload: Workload,
    pub since_ms: u64,
    pub probes: u32,
    /// The earliest time at which the workload is tried on this drone again.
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

    /// Returns true if a backend that needs `bytes` fits beside the drone's backends and `reserved_bytes`.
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
            // Evict from the namespace with the most demotions, so that one tenant cannot displace another's.
            let all = &self.demotions;
            let share = |at: &usize| all.iter().filter(|other| other.namespace == all[*at].namespace).count();
            let oldest_of_most = (0..all.len()).rev().max_by_key(share).unwrap_or(0);
            self.demotions.remove(oldest_of_most);
        }
    }

    /// Adds a new backend's memory to the drone's total. If the backend retries a workload that has failed on
    /// this drone, also schedules the next retry.
    pub(crate) fn add(&mut self, namespace: &str, start: &StartRecord, now_ms: u64) {
        self.declared_bytes = self.declared_bytes.saturating_add(start.memory_bytes);
        let demotion = self.demotions.iter_mut().find(|demotion| demotion.is_for(namespace, &start.workload));
        if let Some(demotion) = demotion.filter(|demotion| demotion.probe_at_ms <= now_ms) {
            demotion.probes = demotion.probes.saturating_add(1);
            demotion.probe_at_ms = now_ms.saturating_add(Demotion::pause_ms(demotion.probes));
        }
    }
}
