//! Starts from templates: the leader's for kept keys, as in `controller/src/starts.rs`, and those for key URLs, as in
//! `controller/src/proxies/key_urls.rs`.

use super::connect::backend_id;
use super::{Controller, propose};
use crate::dice::Dice;
use crate::invariants::observe;
use crate::runtime::{SimRuntime, random};
use futures::future::join_all;
use holdfast_api::KeyConfig;
use holdfast_controller::simulated::{DroneList, DueStart, ROUND, candidates, due_starts};
use holdfast_core::command::{Command, Start, Starter};
use holdfast_core::kv::StateError;
use holdfast_core::view::Prospect;
use holdfast_raft_store::ProposeError;
use openraft::async_runtime::AsyncRuntime;
use std::sync::Arc;
use std::time::Duration;

/// How long a proposal may take.
const DEADLINE: Duration = Duration::from_secs(5);
/// How often a follower checks whether it leads. Production is notified at once.
const FOLLOWER_POLL: Duration = Duration::from_millis(500);

/// Starts kept keys while this member leads.
pub async fn keep_keys(controller: Arc<Controller>) {
    let mut started = Vec::new();
    loop {
        if !controller.leads() {
            SimRuntime::sleep(FOLLOWER_POLL).await;
            continue;
        }
        let now_ms = controller.now_ms();
        let due = controller.state.read(|view| {
            if view.template_counts()?.due_starts == 0 {
                return Ok(Vec::new());
            }
            due_starts(
                view,
                &DroneList::read(view, now_ms)?,
                (now_ms, |_| false),
                &mut started,
                &mut Dice::new(random()),
            )
        });
        let due = due.expect("the state can be read");
        join_all(due.into_iter().map(|due| propose_start(&controller, due, Starter::Leader))).await;
        SimRuntime::sleep(ROUND).await;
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
    let picked = controller.state.read(|view| {
        let Prospect::Free(record) = view.prospect(&key, template, &by, now_ms)? else {
            return Ok::<_, StateError>(Vec::new());
        };
        let drones = DroneList::read(view, now_ms)?;
        candidates(view, &drones, &record.template, (now_ms, |_| false), &mut Dice::new(random()))
    });
    let candidates = picked.expect("the state can be read");
    if !candidates.is_empty() {
        SimRuntime::sleep(delay).await;
        propose_start(controller, DueStart { key, template: template.to_owned(), candidates }, by).await;
    }
}

async fn propose_start(
    controller: &Controller,
    DueStart { key, template, candidates }: DueStart,
    by: Starter,
) {
    let backend = backend_id();
    let start =
        Start { key, template, by, backend_id: backend.clone(), secret_token: String::new(), candidates };
    let answer = propose(controller, Command::Start(Box::new(start)), DEADLINE).await;
    observe(|it| {
        let is_true = match answer {
            Ok(_) => it.unknown_is_unknown.answered(&backend),
            Err(ProposeError::OutcomeUnknown(_)) => Ok(()),
            Err(_) => it.unknown_is_unknown.refused(&backend),
        };
        it.check("unknown_is_unknown", is_true);
    });
}
