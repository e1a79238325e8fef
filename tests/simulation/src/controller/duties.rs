//! What a controller does by itself: it keeps track of the membership, and as the leader forms the cluster, raises an old
//! format level, keeps cluster time moving, sweeps, and promotes learners. What is due is decided by `tasks/leader_duties.rs`,
//! `migration/` and `membership/duties.rs` of `raft-store`.

use super::{Controller, copies_allow, index_of};
use crate::runtime::{SimRuntime, boot_ms, now_ns};
use crate::world::Formation;
use bytes::Bytes;
use holdfast_raft_store::simulated::{
    RoleChanges, TICK_AFTER_MS, change_jointly, due_time_limits, has_answered, leads_with_quorum, next_of,
};
use holdfast_state::cluster::FormCluster;
use holdfast_state::log::{Command, Proposal, SweepReads};
use holdfast_tables::StateError;
use holdfast_tables::codec::encode_at;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::async_runtime::{AsyncRuntime, Select2};
use std::sync::Arc;
use std::time::Duration;

/// How often a member looks whether something is due. Production looks more often; nothing depends on it but delays.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Deadline of each proposal.
const PROPOSE_DEADLINE: Duration = Duration::from_secs(2);
/// How long ended backends are kept, in milliseconds: a short time, so that the sweep has something to do and states stay
/// small.
pub const TERMINATED_KEEP_MS: u64 = 60_000;
/// How many changes of holders are kept: few, so that they are replaced by newer ones.
const KEY_EVENTS_KEPT: u32 = 64;
/// Where cluster time begins, in milliseconds.
const ANCHOR_MS: u64 = 1_700_000_000_000;

/// Keeps track of the membership in force, and of whether this member leads.
pub async fn watch(controller: Arc<Controller>) {
    let mut role = RoleChanges::of(&controller.raft);
    loop {
        {
            let metrics = controller.raft.metrics();
            let now = metrics.borrow_watched();
            let leads = now.current_leader == Some(controller.owner.member) && now.state.is_leader();
            controller.endpoint.keep_current(&now.membership_config, leads);
            if leads_with_quorum(&now, &controller.election) {
                controller.stamper.term_began(now.current_term);
                controller.stamper.heard_of_leader();
            }
        }
        let changed = SimRuntime::select2(role.changed(), SimRuntime::sleep(LOOK_EVERY)).await;
        if let Select2::First(Err(_)) = changed {
            // openraft has stopped, so the process ends.
            let owner = controller.owner;
            return crate::world::later(move |world| world.has_failed(owner));
        }
    }
}

/// Does what the leader has to do, while this member is it.
pub async fn lead(
    controller: Arc<Controller>,
    formation: Formation,
    terminated_keep_ms: u64,
    sweep_pause_ms: u64,
) {
    let mut sweeps_at_ms = 0;
    let mut last_applied = (0, boot_ms());
    loop {
        SimRuntime::sleep(LOOK_EVERY).await;
        let applied = index_of(controller.state.applied());
        if applied != last_applied.0 {
            last_applied = (applied, boot_ms());
        }
        if !controller.leads() {
            continue;
        }
        if !controller.state.is_formed() {
            form(&controller, formation, terminated_keep_ms).await;
            continue;
        }
        if let Some(raise) = controller.due_raise() {
            if now_ns() >= formation.upgrade_ns {
                let host = controller.owner.host;
                crate::world::later(move |world| world.raise_proposed(host));
                write(&controller, raise, None).await;
            }
            continue;
        }
        let (now_ms, quiet_ms) = (controller.now_ms(), boot_ms() - last_applied.1);
        let sweeps = boot_ms() >= sweeps_at_ms;
        if sweeps {
            sweeps_at_ms = boot_ms() + sweep_pause_ms;
        }
        let due = controller.state.read(|view| {
            let sweep = if sweeps { view.due_sweep(now_ms)? } else { None };
            // Production also ticks without keys, to date outages for restores. Those never meet here.
            let tick = (quiet_ms >= TICK_AFTER_MS && view.progress()?.keys_held > 0).then_some(Command::Tick);
            Ok::<_, StateError>((tick, sweep, due_time_limits(view, now_ms)?))
        });
        let (tick, sweep, ends) = due.expect("the state can be read");
        write_if_any(&controller, tick).await;
        write_if_any(&controller, sweep).await;
        write_if_any(&controller, ends).await;
        change_members(&controller).await;
    }
}

async fn form(
    controller: &Controller,
    Formation { lease, max_ttl_ms, format_level, .. }: Formation,
    terminated_keep_ms: u64,
) {
    let form = FormCluster {
        cluster_id: controller.endpoint.me.cluster_id.clone(),
        token_secret: [7; 32],
        lease,
        terminated_keep_ms,
        key_events_kept: KEY_EVENTS_KEPT,
        format_level,
        admin_digest: None,
        max_ttl_ms,
    };
    write(controller, Command::FormCluster(form), Some(ANCHOR_MS)).await;
}

/// What is still due after a failure is proposed again.
async fn write_if_any(controller: &Controller, command: Option<Command>) {
    if let Some(command) = command {
        write(controller, command, None).await;
    }
}

async fn write(controller: &Controller, command: Command, anchor_ms: Option<u64>) -> bool {
    let bytes = Bytes::from(encode_at(&Proposal { command, idempotency: None }, controller.format_level()));
    controller.write(bytes, anchor_ms, PROPOSE_DEADLINE).await.is_ok()
}

/// Takes a joint membership to its end, and makes a learner that has caught up a voter.
async fn change_members(controller: &Controller) {
    let metrics = controller.raft.metrics().borrow_watched().clone();
    let answers = |id: u64| {
        id == controller.owner.member
            || has_answered(&metrics, &controller.endpoint, id, controller.election.recent(id))
    };
    let Some(change) = next_of(&metrics, &answers).change() else { return };
    if !copies_allow(controller, &change).await {
        return;
    }
    let changed = change_jointly(controller, change, *metrics.membership_config.log_id());
    // The leader looks again.
    let _ = SimRuntime::timeout(PROPOSE_DEADLINE, changed).await;
}
