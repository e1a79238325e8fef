//! The leader's loop for alarms that a backend has finished, but whose file writes are not saved yet.
//!
//! An alarm is set again if those writes are lost. The loop only proposes, and `apply` rechecks the loss.

use crate::app::App;
use crate::blocking::read_state;
use crate::drones::relayed_jobs::RelayedJob;
use futures::StreamExt;
use holdfast_api::KeyConfig;
use holdfast_api::files_socket::FilesJob;
use holdfast_state::alarms::{AlarmCommand, AlarmReads, AlarmResults};
use holdfast_state::files::FileReads;
use holdfast_state::log::Command;
use holdfast_tables::{ReadState, StateError, View, row_keys};
use holdfast_types::FencingToken;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

pub const SETTLE_PAUSE: Duration = Duration::from_millis(500);
/// How many ended alarms that await a save one scan examines at most. The next scan continues after them.
const EXAMINED_MAX: usize = 4096;
const PROPOSALS_MAX: usize = 64;
/// Delay from an alarm's end to requesting a save, so that a one-off job can first exit and save by itself.
const SAVE_DELAY_MS: u64 = 1_000;
/// Maximum number of keys whose files are being saved at once, to finish their alarms.
const SAVES_MAX: usize = 1024;
const SAVE_TIMEOUT: Duration = Duration::from_secs(30);

/// The action to take for one ended alarm that waits for a save of its backend's files.
#[derive(Debug)]
pub struct Settlement {
    pub key: KeyConfig,
    /// Set if a running backend must first save its files. Holds the backend's fencing token, and the log
    /// index at which it finished the alarm.
    pub save: Option<(FencingToken, u64)>,
}

impl Settlement {
    /// Returns the command to propose, after the save if one is needed.
    pub fn command(&self) -> Command {
        let KeyConfig { namespace, name, .. } = self.key.clone();
        Command::Alarm(AlarmCommand::Settle {
            namespace,
            name,
            saved_index: self.save.map(|(_, index)| index),
        })
    }
}

/// Returns what to do for each alarm awaiting a save, for one page after `cursor`, which wraps around.
pub fn settlements<R: ReadState>(
    view: &View<R>,
    now_ms: u64,
    cursor: &mut Vec<u8>,
) -> Result<Vec<Settlement>, StateError> {
    let after = std::mem::take(cursor);
    let mut found = Vec::new();
    if view.alarm_counts()?.unsaved == 0 {
        return Ok(found);
    }
    let alarms = view.unsaved_alarms(&after, EXAMINED_MAX)?;
    if let Some((last, _)) = alarms.get(EXAMINED_MAX - 1) {
        *cursor = row_keys::key(last.as_name());
    }
    for (key, alarm) in alarms {
        let save = match view.alarm_results(key.as_name(), &alarm, now_ms)? {
            AlarmResults::Settled | AlarmResults::Lost => None,
            AlarmResults::InUse { token } if now_ms.saturating_sub(alarm.since_ms) >= SAVE_DELAY_MS => {
                Some((token, alarm.index))
            }
            AlarmResults::InUse { .. } | AlarmResults::AtHome => continue,
        };
        found.push(Settlement { key, save });
    }
    Ok(found)
}

/// The keys whose saves are being waited for, as namespace and name.
type Saving = Arc<parking_lot::Mutex<BTreeSet<(String, String)>>>;

/// While leader, drops finished alarms whose file writes are saved, and sets again those whose writes are
/// lost. The next scan retries any failure.
pub async fn keep_settling(app: App) {
    let mut cursor = Vec::new();
    let saving = Saving::default();
    while app.until_leader().await {
        let local = app.store.local();
        let mut next = std::mem::take(&mut cursor);
        let scan = move || settlements(&local.view, local.now_ms, &mut next).map(|found| (found, next));
        match read_state(scan).await {
            Ok((found, next)) => {
                cursor = next;
                let (saves, at_once): (Vec<_>, Vec<_>) = found.into_iter().partition(|it| it.save.is_some());
                saves.into_iter().for_each(|settlement| begin_save(&app, &saving, settlement));
                let proposals = futures::stream::iter(at_once);
                proposals.for_each_concurrent(PROPOSALS_MAX, |settlement| propose(&app, settlement)).await;
            }
            Err(error) => tracing::warn!(%error, "alarms that wait for a save cannot be read"),
        }
        tokio::time::sleep(SETTLE_PAUSE).await;
    }
}

async fn propose(app: &App, settlement: Settlement) {
    if let Err(error) = app.propose(settlement.command(), None).await {
        tracing::debug!(key = settlement.key.name, %error, "an unsaved alarm was not settled");
    }
}

/// Saves the key's files and then finishes its alarm, in a task, so that a slow save delays no other alarm.
fn begin_save(app: &App, saving: &Saving, settlement: Settlement) {
    let id = (settlement.key.namespace.clone(), settlement.key.name.clone());
    let mut keys = saving.lock();
    if keys.len() >= SAVES_MAX || !keys.insert(id.clone()) {
        return;
    }
    drop(keys);
    let app = app.clone();
    let saving = Arc::clone(saving);
    tokio::spawn(async move {
        if let Ok(Some(job)) = save_job(&app, &settlement)
            && let Some(Ok(_)) = job.run(&app.store, &app.sessions).await
        {
            propose(&app, settlement).await;
        }
        saving.lock().remove(&id);
    });
}

fn save_job(app: &App, Settlement { key, save }: &Settlement) -> Result<Option<RelayedJob>, StateError> {
    let view = app.store.local().view;
    let home = view.files(key)?.and_then(|record| record.home);
    let drone = home.map(|home| view.home_drone(&home)).transpose()?.flatten();
    Ok(drone.zip(*save).map(|((_, drone), (token, _))| {
        RelayedJob::new(&drone, FilesJob::Save { key: key.clone(), token: token.0 }, SAVE_TIMEOUT)
    }))
}
