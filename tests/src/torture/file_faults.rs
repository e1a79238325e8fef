//! Faults around keys' files: of the store, of the machine that has the files, and a commit that arrives after its key has moved.

use super::faults::pick;
use super::file_keys::RESUMING;
use super::schedule::{Fault, Planned};
use super::site::{Node, TortureHosts, poll_until};
use super::store::{StoreFault, StoreFaultGuard};
use crate::checker::history::boot_us;
use crate::hosts::{CLUSTER, Line};
use holdfast_api::files::FilesState;
use reqwest::Method;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// What a slow store adds in each direction, in milliseconds.
const SLOW_MS: [u64; 4] = [30, 100, 400, 1_500];
/// Before a machine is destroyed, its saves are slowed so much that writes arrive during each.
const SLOW_BEFORE_LOSS: StoreFault = StoreFault::Slow(Duration::from_millis(200));
/// Long enough for a few such saves.
const SLOW_BEFORE_LOSS_FOR: Duration = Duration::from_millis(1_500);
/// The time in which a drone begins to save the files of a backend that has ended.
const SAVE_BEGINS_WITHIN: Duration = Duration::from_millis(500);
/// How long the store stalls for a drone that has lost its controllers. The drone gives up after 15 s.
const STALL_AFTER_CUT: Duration = Duration::from_secs(8);
/// How long a key may take to end, and then to move. A commit waits 10 s for a session after the stall.
const MOVE_MAX: Duration = Duration::from_secs(16);

/// A store that fails until this is dropped.
#[must_use]
pub(super) struct FailingStore<'a> {
    site: &'a TortureHosts,
    _s3: Option<StoreFaultGuard<'a>>,
    /// The fault of the lines to the built-in store.
    lines: Option<u64>,
}

impl Drop for FailingStore<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.lines {
            self.site.mend_lines(id);
        }
    }
}

impl TortureHosts {
    /// The built-in store fails for a drone by its lines to the controllers, which are delayed or cut.
    pub(super) fn fail_store_for(&self, node: &Node, fault: StoreFault) -> FailingStore<'_> {
        let s3 = self.s3.as_ref().map(|s3| s3.fail(Some(self.net.addr(node.at).into()), fault));
        let line = match fault {
            StoreFault::Slow(delay) => Line { delay_ms: delay.as_millis() as u32, ..Line::default() },
            _ => Line::CUT,
        };
        let lines = self.controllers.iter().map(|controller| ((node.at, controller.at), line));
        let lines = s3.is_none().then(|| self.break_lines(lines.collect()));
        FailingStore { site: self, _s3: s3, lines }
    }

    /// Makes the store fail for one drone or, half of the time, for all.
    pub(super) async fn hit_store(
        &self,
        planned: Planned,
        lasts: Duration,
        target: &mut String,
    ) -> Result<u64, String> {
        let fault = match planned.fault {
            Fault::StoreSlow => StoreFault::Slow(Duration::from_millis(pick(&SLOW_MS, planned.choice >> 8))),
            Fault::StoreResponsesLost => StoreFault::ResponsesLost,
            _ => StoreFault::Down,
        };
        let s3 = self.s3.as_ref().ok_or("a site without an S3 server")?;
        let _fault = if planned.choice & (1 << 40) == 0 {
            "the-store".clone_into(target);
            s3.fail(None, fault)
        } else {
            let node = pick(&self.store_drones().iter().collect::<Vec<_>>(), planned.choice);
            target.clone_from(&node.name);
            s3.fail(Some(self.net.addr(node.at).into()), fault)
        };
        sleep(lasts).await;
        Ok(boot_us())
    }

    /// Powers a drone's machine off and deletes its disk. After `lasts`, an empty machine takes its name and address.
    pub(super) async fn destroy_machine(&self, node: &Node, lasts: Duration) {
        let mut host = node.host.lock().await;
        let cut = self.break_lines(self.lines_of(node.at, Line::CUT));
        node.replace_machine(&mut host);
        sleep(lasts).await;
        self.mend_lines(cut);
        host.process.start();
    }

    async fn drain(&self, node: &Node, body: Value) -> Result<(), String> {
        self.command(Method::POST, &format!("/ctrl/c/{CLUSTER}/d/{}/drain", node.name), Some(body))
            .await
            .map(drop)
    }

    /// Undoes the drain of a [`Self::commit_late`] that was interrupted.
    pub(super) async fn undrain_all(&self) -> Result<(), String> {
        for node in self.store_drones() {
            self.drain(node, json!({"undo": true})).await?;
        }
        Ok(())
    }

    /// The drone on which a backend is using the key's files.
    async fn home_of(&self, key: &str) -> Result<&Node, String> {
        let files = self.files_of(key).await?;
        let home = self.drones.iter().find(|node| files.drone.as_ref() == Some(&node.name));
        home.filter(|_| files.state == FilesState::Running).ok_or_else(|| format!("{files:?}"))
    }

    /// One of `keys` that has just acknowledged a write, and its drone.
    pub(super) async fn busy_home(
        &self,
        keys: &[&'static str],
        choice: u64,
    ) -> Result<(&'static str, &Node), String> {
        let counts: Vec<_> = keys.iter().map(|key| (*key, self.durability.last_write(key))).collect();
        let mut turn = choice >> 8;
        poll_until("a key with files is written", async || {
            turn += 1;
            let (key, earlier) = pick(&counts, turn);
            if self.durability.last_write(key) == earlier {
                return Err(format!("{key} is still at token and write {earlier:?}"));
            }
            Ok((key, self.home_of(key).await?))
        })
        .await
    }

    /// Destroys the machine of a key that is being written.
    pub(super) async fn destroy_home(
        &self,
        choice: u64,
        lasts: Duration,
        target: &mut String,
    ) -> Result<u64, String> {
        let one_at_a_time = self.aimed_at_home.lock().await;
        let (_, home) = self.busy_home(&RESUMING, choice).await?;
        target.clone_from(&home.name);
        let slow = self.fail_store_for(home, SLOW_BEFORE_LOSS);
        sleep(SLOW_BEFORE_LOSS_FOR).await;
        self.destroy_machine(home, lasts).await;
        drop((slow, one_at_a_time));
        self.recover(&[home]).await
    }

    /// Waits until a later backend of the key has acknowledged a write, and returns its drone.
    async fn next_home(&self, key: &str) -> Result<&Node, String> {
        let token = || self.durability.last_write(key).map(|(token, _)| token);
        let old_token = token();
        poll_until(&format!("{key} is written elsewhere"), async || {
            if token() > old_token { self.home_of(key).await } else { Err("it is not".to_owned()) }
        })
        .await
    }

    /// Stalls the last save of a backend and cuts its drone off from the controllers, until the key has been
    /// written on another drone. That one is then destroyed, so that no further save hides the effect of the
    /// first drone's commit, which now arrives.
    pub(super) async fn commit_late(
        &self,
        choice: u64,
        lasts: Duration,
        target: &mut String,
    ) -> Result<u64, String> {
        let one_at_a_time = self.aimed_at_home.lock().await;
        let (key, old) = self.busy_home(&RESUMING, choice).await?;
        target.clone_from(&old.name);
        // The drain also keeps the key from starting there again, which would cancel the save.
        let stalled = self.fail_store_for(old, StoreFault::Stalled);
        self.drain(old, json!({"deadline_ms": 0})).await?;
        // Other faults may keep the key from ending or moving in time.
        let has_ended = async || match self.home_of(key).await {
            Ok(home) if home.at == old.at => Err("it runs".to_owned()),
            _ => Ok(()),
        };
        let _ = timeout(MOVE_MAX, poll_until(&format!("{key} has ended"), has_ended)).await;
        sleep(SAVE_BEGINS_WITHIN).await;
        let mut lines = self.lines_of(old.at, Line::CUT);
        lines.retain(|(from, to), _| self.controllers.iter().any(|it| it.at == *from || it.at == *to));
        let cut = self.break_lines(lines);
        let end_stall = async {
            sleep(STALL_AFTER_CUT).await;
            drop(stalled);
        };
        let (moved, ()) = tokio::join!(timeout(MOVE_MAX, self.next_home(key)), end_stall);
        let new = moved.ok().and_then(Result::ok);
        if let Some(new) = new {
            *target = format!("{} and {}", old.name, new.name);
            tokio::join!(biased; self.destroy_machine(new, lasts), async { self.mend_lines(cut) });
        } else {
            self.mend_lines(cut);
        }
        self.drain(old, json!({"undo": true})).await?;
        drop(one_at_a_time);
        self.recover(&[old, new.unwrap_or(old)]).await
    }
}
