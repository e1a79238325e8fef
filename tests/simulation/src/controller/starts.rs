//! Starts from templates: the leader's for kept keys, as in `controller/src/starts/mod.rs`, and those for key
//! URLs, as in `controller/src/proxies/key_urls.rs`.

use super::connect::backend_id;
use super::{Controller, propose};
use crate::dice::Dice;
use crate::invariants::{Choice, observe};
use crate::runtime::{SimRuntime, random};
use crate::world::wall_ms;
use futures::future::join_all;
use holdfast_api::KeyConfig;
use holdfast_controller::simulated::{
    DroneList, DronePresence, PlacedStart, Placer, START_INTERVAL, StartLoop, due_starts, passed_trials,
};
use holdfast_raft_store::ProposeError;
use holdfast_state::alarms::{AlarmCommand, AlarmReads};
use holdfast_state::entry::catch_refusal;
use holdfast_state::log::Command;
use holdfast_state::starts::{StartDecision, StartReads, Starter};
use holdfast_state::templates::TemplateReads;
use holdfast_tables::StateError;
use holdfast_types::DroneId;
use openraft::async_runtime::AsyncRuntime;
use std::sync::Arc;
use std::time::Duration;

/// How long a proposal may take.
const DEADLINE: Duration = Duration::from_secs(5);
/// How often a follower checks whether it leads. Production is notified at once.
const FOLLOWER_POLL: Duration = Duration::from_millis(500);

/// Rings alarms, starts kept keys, and releases versions that have passed their trials, while this member leads.
pub async fn run_start_loop(controller: Arc<Controller>) {
    let mut passes = StartLoop::default();
    loop {
        if !controller.leads() {
            SimRuntime::sleep(FOLLOWER_POLL).await;
            continue;
        }
        let passed = controller.state.read(|view| passed_trials(view).expect("the state can be read"));
        // What is not released now is found again in the next pass.
        join_all(passed.into_iter().map(|release| propose(&controller, release, DEADLINE))).await;
        ring_alarms(&controller).await;
        let now_ms = controller.now_ms();
        let due = controller.state.read(|view| {
            if view.template_counts()?.due_starts == 0 && view.alarm_counts()?.rung == 0 {
                return Ok(Vec::new());
            }
            due_starts(
                view,
                &DroneList::read(view, now_ms)?,
                &DronePresence { now_ms, has_closed: |_| false },
                &mut passes,
                &mut Dice::new(random()),
            )
        });
        let due = due.expect("the state can be read");
        due.iter().for_each(|placed| observe_choice(&controller, placed, now_ms));
        join_all(due.into_iter().map(|due| propose_start(&controller, due, Starter::Leader))).await;
        SimRuntime::sleep(START_INTERVAL).await;
    }
}

/// What does not ring now is found again in the next pass.
async fn ring_alarms(controller: &Controller) {
    let wall_ms = wall_ms(controller.owner.host);
    let counts = controller.state.read(|view| view.alarm_counts().expect("the state can be read"));
    if counts.should_ring(wall_ms) {
        let _ = propose(controller, Command::Alarm(AlarmCommand::Ring { wall_ms }), DEADLINE).await;
    }
}

/// Starts a key if this replica, however stale, finds that it may. The proposal leaves after `delay`.
pub async fn start_if_free(
    controller: &Controller,
    key: KeyConfig,
    template: &str,
    by: Starter,
    delay: Duration,
) {
    let now_ms = controller.now_ms();
    let placed = controller.state.read(|view| {
        let Ok(StartDecision::Free(record)) =
            catch_refusal(view.start_decision(&key, template, &by, now_ms))?
        else {
            return Ok::<_, StateError>(None);
        };
        let drones = DroneList::read(view, now_ms)?;
        let presence = DronePresence { now_ms, has_closed: |_: DroneId| false };
        let placer = Placer { view, drones: &drones, presence: &presence, own_term: None, may_wait: true };
        placer.place(&key, template, &record, &mut Dice::new(random())).map(Some)
    });
    if let Some(placed) = placed.expect("the state can be read").filter(|it| !it.candidates.is_empty()) {
        observe_choice(controller, &placed, now_ms);
        SimRuntime::sleep(delay).await;
        propose_start(controller, placed, by).await;
    }
}

/// Tells the invariants of a start that has just been placed. A version on trial has the ttl of the current one.
fn observe_choice(controller: &Controller, placed: &PlacedStart, now_ms: u64) {
    controller.state.read(|view| {
        let record = view.template(&placed.template).expect("the state can be read");
        let cluster = view.cluster().expect("the state can be read");
        let own_ttl_ms =
            cluster.zip(record).and_then(|(cluster, record)| cluster.own_ttl_ms(record.template.ttl_ms));
        let choice = Choice { rows: view.0, key: &placed.key, own_ttl_ms, now_ms, own_term: None };
        observe(|it| it.drones_chosen(&choice, &placed.candidates));
    });
}

async fn propose_start(controller: &Controller, placed: PlacedStart, by: Starter) {
    let backend = backend_id();
    let answer = propose(controller, placed.with_ids(by, backend.clone(), String::new()), DEADLINE).await;
    observe(|it| {
        let is_true = match answer {
            Ok(_) => it.unknown_is_unknown.answered(&backend),
            Err(ProposeError::OutcomeUnknown(_)) => Ok(()),
            Err(_) => it.unknown_is_unknown.refused(&backend),
        };
        it.check("unknown_is_unknown", is_true);
    });
}
