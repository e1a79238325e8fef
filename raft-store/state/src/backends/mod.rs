//! Backends, the drones that run them, and the actions (spawn, terminate) that are queued for drones.
//!
//! [`crate::starts`] starts backends, and [`crate::drones`] records their termination.

mod action_record;
mod actions;
mod commands;
mod drone_reads;
mod drone_record;
mod due_actions;
mod eligible;
mod history;
mod launch;
mod limits;
mod namespaces;
mod placement_record;
mod reads;
mod records;
mod writes;

pub use action_record::{ActionRecord, PendingAction, SpawnTarget};
pub use commands::Spawn;
pub use drone_reads::{DroneReads, DroneRows};
pub use drone_record::{DroneRecord, DroneSession, HeartbeatRecord, LostDroneRecord};
pub use due_actions::{ActionReads, DueAction};
pub use eligible::{Demand, is_eligible};
pub use launch::Launch;
pub use limits::*;
pub use placement_record::{Demotion, SchedulingState, StartRecord, Workload};
pub use reads::{BackendReads, BackendRows, acquisition_of};
pub use records::{
    ActivityRecord, BackendAccess, BackendDrone, BackendLimits, BackendRecord, BackendTemplate, Presence,
    Revocation, SubdomainRecord,
};

pub(crate) use actions::{
    ack_actions, cancel_idle_end, delete_actions_of, queue_terminate, request_termination, revoke_tokens,
    terminate,
};
pub(crate) use drone_reads::drone_of;
pub(crate) use namespaces::{backfill, check_subdomain, index_backend, unindex_backend};
pub(crate) use reads::{holder_id, holder_of};
pub(crate) use records::back_off_ms;
pub(crate) use writes::{
    actions_changed, backend_changed, delete_action, drone_of_session, forget_supplied_ids,
    index_backend_end, index_drone, index_terminated, mark_leaving, put_action, put_backend, put_drone,
};
