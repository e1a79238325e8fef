//! `make torture`: real controllers and drones on hosts of their own, broken at random, while clients write down what they are
//! answered and checkers judge it.
//!
//! ```text
//!   Schedule ──▶ faults ──▶ TortureHosts: 3 controllers and a spare, 3 drones, 3 hosts of clients
//!   (from a seed)             │
//!                             ├── clients ───┐
//!                             ├── holders ───┼──▶ History ──▶ linearizable? ──┐
//!                             ├── process table, journal, locks ──────────────┼──▶ Verdict
//!                             └── resource that checks tokens ────────────────┘
//! ```
//!
//! - [`schedule()`] chooses kinds, moments and durations from the seed alone. What they meet differs from run to run.
//! - Keys `sim/…` are held by simulated drones (`holders`), so that each renewal and each end is in the history. Keys `real/…`
//!   are held by processes and containers under real drones: there the process table tells who lives.
//! - Keys `kept-…` are started by the leader, and keys `url-…` by requests through proxies (`templates`). The process table and
//!   the resource judge them too, and a kept key must run again in time, at the end also past a drone that lacks its program.
//! - Locks `lockers/…` are contended by tasks that share requests, and by waiters at every controller (`lockers`).
//! - Keys `files-…` have files in a store, and are written through the proxies (`file_keys`). Every backend
//!   must find all writes that were acknowledged, at the end also after every copy on a drone is destroyed.
//!   Under `save: always` it must also find all that a read or a WebSocket has shown (`file_sockets`). No
//!   drone may report a change that it has missed.
//! - Locks `fresh/…` are read at every controller just after their acquisition (`fresh_reads`).
//! - Commands run in the backend of one of them, and count as a part of it in every check (`file_commands`).
//! - Beside them, a tenant fills its keys beyond their limit and rings many alarms (`greedy`).
//! - The store is an S3 server (`store`) or the built-in one, whose copies are then broken one at a time
//!   (`copies`).
//! - Controllers, and drones that run processes, have machines with ext4 or XFS, whose power is cut
//!   (`power_cuts`).
//! - The cluster's verdict on its health is sampled each second (`verdict_watch`), and must agree with what the
//!   clients saw (`verdicts`). Full disks and bad certificates stop all writes for long enough (`outages`).
//! - A run that saw too little has failed, like one that saw something wrong: [`Bars`].
//! - Before the random faults, `progress` holds one lasting fault at a time and checks that the cluster serves during it.

mod clients;
mod copies;
mod engine;
mod faults;
mod file_commands;
mod file_faults;
mod file_keys;
mod file_sockets;
mod fresh_reads;
mod greedy;
mod guards;
mod holders;
mod lockers;
mod machines;
mod members;
mod outages;
mod peer_certificates;
mod power_cuts;
mod progress;
mod report;
mod run;
mod schedule;
mod site;
mod store;
mod templates;
mod timeline;
mod verdict_watch;
mod verdicts;

pub use progress::LastingPlan;
pub use report::{judge, sim_rules};
pub use run::{Options, run};
pub use schedule::{Bars, Fault, Focus, Planned, schedule};
