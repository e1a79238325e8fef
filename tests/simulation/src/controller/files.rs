//! What a controller does for keys with files: it responds to drones' queries, as in `controller/src/files/queries.rs`, and tells
//! a proxy when a backend's writes are saved.

use super::copies::with_confirmations;
use super::{Controller, propose, read};
use crate::runtime::SimRuntime;
use crate::world::later;
use holdfast_api::KeyConfig;
use holdfast_api::files_record::{FilesRecord, Verdict, Writes};
use holdfast_api::files_socket::{FilesReply, KeyFiles};
use holdfast_controller::simulated::{SETTLE_PAUSE, settlements};
use holdfast_keys::KeyReads;
use holdfast_state::entry::Outcome;
use holdfast_state::files::{FileReads, FilesAction, FilesCommand};
use holdfast_state::log::Command;
use holdfast_types::KeyName;
use openraft::async_runtime::AsyncRuntime;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

pub const BUCKET_URL: &str = "s3://simulated/files";
/// The store keeps its first owner, because runs with files have no restores.
pub const STORE_EPOCH: u64 = 1;
/// The key that has both files and alarms.
pub const ALARM_FILES_KEY: &str = "alarm-files";
/// How long a proposal, a read or a drone's job may take.
const DEADLINE: Duration = Duration::from_secs(5);
/// Pause before the record is read again for a response that waits.
const POLL: Duration = Duration::from_millis(200);

pub fn files_key(name: &str) -> KeyConfig {
    KeyConfig { name: name.to_owned(), namespace: String::new(), tag: String::new() }
}

pub fn files_command(store: &str, action: FilesAction) -> Command {
    Command::Files(Box::new(FilesCommand { store: store.to_owned(), epoch: STORE_EPOCH, action }))
}

/// The record on this replica, which may lag.
fn local_record(controller: &Controller, key: &str) -> FilesRecord {
    controller
        .state
        .read(|view| view.files(&files_key(key)))
        .expect("the state can be read")
        .unwrap_or_default()
}

/// Proposes a drone's change, or reads the record linearizably if there is none. `None` if that has failed.
pub async fn respond_to_query(
    controller: &Controller,
    key: &str,
    change: Option<Command>,
) -> Option<FilesReply> {
    if let Some(change) = change {
        let change = with_confirmations(controller, change).await;
        let Outcome::Files(verdict, record) = propose(controller, change, DEADLINE).await.ok()?.outcome
        else {
            return None;
        };
        return Some(reply(controller, key, verdict, *record));
    }
    read(controller, DEADLINE).await?;
    if controller
        .state
        .read(|view| view.owned_files_store(controller.store_url))
        .expect("the state can be read")
        .is_none()
    {
        let own = files_command(controller.store_url, FilesAction::Own { awaited: Vec::new() });
        let _ = propose(controller, own, DEADLINE).await;
        return None;
    }
    Some(reply(controller, key, Verdict::Done, local_record(controller, key)))
}

fn reply(controller: &Controller, key: &str, verdict: Verdict, record: FilesRecord) -> FilesReply {
    let held = controller
        .state
        .read(|view| view.key(KeyName { namespace: "", name: key }))
        .expect("the state can be read");
    let held_by = held.filter(|held| held.expires_at_ms > controller.now_ms()).map(|held| held.token);
    FilesReply {
        verdict,
        cluster_id: String::new(),
        epoch: STORE_EPOCH,
        is_owner: true,
        is_awaited: false,
        is_settled: true,
        wall_ms: 0,
        keys: vec![KeyFiles { key: files_key(key), record, held_by: held_by.map(|token| token.0) }],
    }
}

/// Waits until all that the backend with this token has written so far is saved, or until some of it may be lost.
pub async fn are_writes_saved(controller: &Controller, key: &'static str, token: u64) -> bool {
    loop {
        let record = local_record(controller, key);
        match (record.writes_of(token, STORE_EPOCH), record.home) {
            (Writes::Saved, _) => return true,
            (Writes::Lost, _) => return false,
            (Writes::AtHome { token }, Some(home)) => {
                let host = controller.owner.host;
                let (done, is_done) = oneshot::channel();
                later(move |world| world.send_save_job(host, &home.data_id, key, token, done));
                if let Ok(Ok(())) = SimRuntime::timeout(DEADLINE, is_done).await {
                    return true;
                }
            }
            _ => {}
        }
        SimRuntime::sleep(POLL).await;
    }
}

/// Settles alarms that wait for a save while this member leads, as in
/// `controller/src/starts/unsaved_alarms.rs`.
pub async fn settle_alarms(controller: Arc<Controller>) {
    let mut cursor = Vec::new();
    loop {
        SimRuntime::sleep(SETTLE_PAUSE).await;
        if !controller.leads() {
            continue;
        }
        let now_ms = controller.now_ms();
        let found = controller.state.read(|view| settlements(view, now_ms, &mut cursor));
        for settlement in found.expect("the state can be read") {
            let is_ready = match settlement.save {
                Some((token, _)) => {
                    let saved = are_writes_saved(&controller, ALARM_FILES_KEY, token.0);
                    matches!(SimRuntime::timeout(DEADLINE, saved).await, Ok(true))
                }
                None => true,
            };
            if is_ready {
                let _ = propose(&controller, settlement.command(), DEADLINE).await;
            }
        }
    }
}
