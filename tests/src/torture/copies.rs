//! Faults of the controllers' copies of the built-in store, and checks of what each copy can restore alone.
//!
//! The store tolerates the loss of one copy. So these faults take turns, and each waits until all copies are
//! complete.

use super::faults::{pick, take};
use super::schedule::{Fault, Planned};
use super::site::{FILES_DIR, Node, TortureHosts, poll_until};
use super::store::unpack;
use crate::checker::durability::HighestWrites;
use crate::checker::history::boot_us;
use crate::checker::ledger::Contents;
use crate::harness::{binary, command};
use holdfast_api::files::SaveId;
use holdfast_api::files_copies::FilesStatus;
use nix::unistd::syncfs;
use reqwest::Method;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The file that a controller writes when it takes a directory for its copy.
const MARKER: &str = "keys/COPY";
/// How the report of a violation begins.
const MISSING: &str = "a copy lacks an acknowledged write";
/// Some keys get no writes around the emptying of a copy, since a new save would bring them back without a
/// rebuild.
const QUIET_BEFORE: Duration = Duration::from_millis(1_500);
const QUIET_FOR: Duration = Duration::from_secs(8);

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn name_of(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// The folder `keys/NAME-HASH` of a key.
fn key_folder(copy: &Path, key: &str) -> Option<PathBuf> {
    entries(&copy.join("keys")).find(|path| name_of(path).rsplit_once('-').is_some_and(|it| it.0 == key))
}

fn manifest_name(id: SaveId) -> String {
    format!("{:020}-{:020}-{:020}", id.generation.epoch, id.generation.token, id.sequence)
}

/// Flips a bit in place, and returns the content afterwards.
fn flip_bit(path: &Path, choice: u64) -> io::Result<Vec<u8>> {
    let mut bytes = fs::read(path)?;
    let at = choice % bytes.len() as u64;
    bytes[at as usize] ^= 1;
    File::options().write(true).open(path)?.write_all_at(&[bytes[at as usize]], at)?;
    Ok(bytes)
}

/// Fails unless this copy, as a `file://` store, restores the key with these writes. The copy's machine must
/// stay on meanwhile.
async fn restore_alone(copy: &Path, key: &str, writes: &BTreeMap<u64, u64>) -> Result<(), String> {
    let folder = key_folder(copy, key).ok_or("it has nothing of the key")?;
    let saves: BTreeSet<SaveId> = entries(&folder).filter_map(|path| name_of(&path).parse().ok()).collect();
    let store = format!("file://{}", copy.display());
    let mut errors = Vec::new();
    // While a copy catches up, its newest manifests may be there only for the chunks in them.
    for id in saves.into_iter().rev() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut export = command(&binary("holdfast"), None);
        export.args(["files", "export", key, "--files-store", &store, "--save", &id.to_string()]);
        if let Err(error) = unpack(export, dir.path()).await {
            errors.push(error);
            continue;
        }
        let found = Contents::of(dir.path()).expect("an unpacked save");
        let has_all = writes.iter().all(|(token, last)| found.writes.get(token).unwrap_or(&0) >= last);
        if has_all && found.torn.is_none() {
            return Ok(());
        }
        errors.push(format!("save {id} has {found:?}, and these writes were acknowledged: {writes:?}"));
        break;
    }
    Err(errors.into_iter().next().unwrap_or_else(|| "it has no manifest of the key".to_owned()))
}

/// A copy whose keys' folders take no new objects until this is dropped. Its machine must stay on until then.
struct ReadOnlyCopy {
    copy: PathBuf,
}

impl ReadOnlyCopy {
    fn begin(copy: PathBuf) -> Result<Self, String> {
        let this = Self { copy };
        this.chattr("+i")?;
        Ok(this)
    }

    fn chattr(&self, change: &str) -> Result<(), String> {
        let folders = entries(&self.copy.join("keys")).filter(|path| path.is_dir());
        match Command::new("chattr").arg(change).args(folders).output() {
            Ok(output) if output.status.success() => Ok(()),
            failed => Err(format!("chattr {change}: {failed:?}")),
        }
    }
}

impl Drop for ReadOnlyCopy {
    fn drop(&mut self) {
        // A copy that stays read-only is noticed. Without the sync, a power cut would make it so again.
        let _ = self.chattr("-i");
        let _ = File::open(&self.copy).map(syncfs);
    }
}

impl Node {
    /// Its copy, as the test reaches it until the next power cut.
    fn copy(&self) -> Result<PathBuf, String> {
        self.disk().map(|root| root.join(FILES_DIR)).ok_or_else(|| format!("{} is off", self.name))
    }
}

impl TortureHosts {
    /// Waits until the status has shown each voter's copy as complete. They need not be so at once, since
    /// keys are being written.
    async fn wait_complete(&self) -> Result<(), String> {
        let mut complete = BTreeSet::new();
        let mut turn = 0;
        poll_until("all copies are complete", async || {
            turn += 1;
            let status: FilesStatus =
                self.command_once(turn, Method::GET, "/ctrl/files/status", None).await?.read();
            for copy in status.controllers.iter().filter(|copy| copy.voter) {
                if copy.complete && copy.damaged_objects == 0 && copy.lost_keys == 0 {
                    complete.insert(copy.member);
                }
            }
            let count = status.controllers.iter().filter(|copy| complete.contains(&copy.member)).count();
            if count == self.members().len() { Ok(()) } else { Err(format!("{status:?}")) }
        })
        .await
    }

    /// Waits until all copies are complete. Each of `nodes` must then restore every key alone, with these
    /// earlier writes.
    pub(super) async fn check_complete(&self, nodes: &[&Node], writes: &HighestWrites) -> Result<(), String> {
        self.wait_complete().await?;
        for node in nodes {
            let _stays_on = node.host.lock().await;
            let copy = node.copy()?;
            for (key, writes) in writes {
                if let Err(why) = restore_alone(&copy, key, writes).await {
                    let problem =
                        format!("{MISSING}: {} is said to be complete, but of {key}: {why}", node.name);
                    self.durability.note_missing(problem);
                }
            }
        }
        Ok(())
    }

    /// Empties, damages or destroys one copy, and checks it once it is said to be complete again.
    pub(super) async fn hit_copy(
        &self,
        planned: Planned,
        lasts: Duration,
        target: &mut String,
    ) -> Result<u64, String> {
        let _membership = self.membership.lock().await;
        let writes = self.durability.writes();
        self.wait_complete().await?;
        let (node, host) = take(&self.members(), planned.choice).await;
        target.clone_from(&node.name);
        let healed_us = if planned.fault == Fault::LostCopy {
            self.replace_disk(node, host, lasts).await?
        } else {
            drop(host);
            if planned.fault == Fault::EmptiedCopy {
                self.empty_copy(node, planned.choice & (1 << 40) == 0, lasts).await?
            } else {
                self.flip_bits(node, &writes, planned.choice >> 8, lasts).await?
            }
        };
        self.check_complete(&[node], &writes).await?;
        Ok(healed_us)
    }

    /// Returns once the controller has noticed, so that no later status is of the old directory.
    async fn empty_copy(&self, node: &Node, is_killed: bool, lasts: Duration) -> Result<u64, String> {
        let mut host = node.host.lock().await;
        *self.quiet_until.lock() = Instant::now() + QUIET_FOR;
        sleep(QUIET_BEFORE).await;
        if is_killed {
            host.process.kill9();
        }
        let copy = node.copy()?;
        let aside = copy.with_file_name("emptied");
        let failed = |error: io::Error| format!("emptying a copy: {error}");
        node.free_disk().map_err(failed)?;
        fs::rename(&copy, &aside).and_then(|()| fs::create_dir_all(&copy)).map_err(failed)?;
        sleep(lasts).await;
        let removed = tokio::task::spawn_blocking(move || fs::remove_dir_all(aside)).await;
        if is_killed {
            host.process.start();
        }
        drop(host);
        removed.map_err(|error| error.to_string())?.map_err(failed)?;
        let healed_us = boot_us();
        poll_until(&format!("{} notices its empty directory", node.name), async || {
            if node.copy()?.join(MARKER).exists() { Ok(()) } else { Err(format!("there is no {MARKER}")) }
        })
        .await?;
        Ok(healed_us)
    }

    /// Damages the manifest of each key's last save, which is committed and so on another copy too. After
    /// `lasts`, reads those through the controller until it has repaired them.
    async fn flip_bits(
        &self,
        node: &Node,
        writes: &HighestWrites,
        choice: u64,
        lasts: Duration,
    ) -> Result<u64, String> {
        let mut damaged = Vec::new();
        for key in writes.keys() {
            let Some(head) = self.files_of(key).await?.head else { continue };
            let _stays_on = node.host.lock().await;
            let Some(folder) = key_folder(&node.copy()?, key) else { continue };
            let name = manifest_name(head.id);
            match flip_bit(&folder.join(&name), choice) {
                Ok(bytes) => damaged.push((key, name, bytes)),
                // It has not arrived yet.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(format!("flipping a bit: {error}")),
            }
        }
        sleep(lasts).await;
        let healed_us = boot_us();
        for (key, name, bytes) in damaged {
            let url = format!("{}/ctrl/files/object?namespace=&name={key}&object={name}", node.url);
            poll_until(&format!("{} repairs {name} of {key}", node.name), async || {
                let status = node.client.get(&url).await?.status;
                let folder = key_folder(&node.copy()?, key).ok_or("it has nothing of the key")?;
                let is_damaged = fs::read(folder.join(&name)).is_ok_and(|found| found == bytes);
                if is_damaged { Err(format!("the damage stays after a read with {status}")) } else { Ok(()) }
            })
            .await?;
        }
        Ok(healed_us)
    }

    /// Leaves one copy that takes saves. A write that is acknowledged by the end must be in one of the other
    /// two.
    pub(super) async fn make_copies_read_only(
        &self,
        choice: u64,
        lasts: Duration,
        target: &mut String,
    ) -> Result<u64, String> {
        let _membership = self.membership.lock().await;
        self.wait_complete().await?;
        let mut nodes = self.members();
        let spared = pick(&nodes, choice);
        nodes.retain(|node| node.at != spared.at);
        *target = format!("all but {}", spared.name);
        // In the same order as for a power cut of all, which would otherwise deadlock.
        let mut stay_on = Vec::new();
        for node in &nodes {
            stay_on.push(node.host.lock().await);
        }
        let mut read_only = Vec::new();
        for node in &nodes {
            read_only.push(ReadOnlyCopy::begin(node.copy()?)?);
        }
        sleep(lasts).await;
        for (key, writes) in self.durability.writes() {
            if let Err(first) = restore_alone(&read_only[0].copy, &key, &writes).await
                && let Err(second) = restore_alone(&read_only[1].copy, &key, &writes).await
            {
                let problem = format!("{MISSING}: two of three cannot restore {key}: {first}; {second}");
                self.durability.note_missing(problem);
            }
        }
        drop(read_only);
        drop(stay_on);
        let healed_us = boot_us();
        self.wait_complete().await?;
        Ok(healed_us)
    }
}
