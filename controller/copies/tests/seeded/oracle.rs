//! Judges what the store says by the bytes in its directories. It uses no code of the store, and none of its
//! rules about majorities.

use crate::directories;
use crate::log::Snapshot;
use crate::world::{HOUR, World, keys};
use holdfast_api::files_copies::{CopyStatus, FilesStatus};
use holdfast_copies::{RaftNode, folder_of};
use holdfast_files::ObjectName;
use holdfast_types::KeyConfig;
use holdfast_types::files::{ReplicaId, SaveId, SaveKind};
use std::collections::BTreeSet;
use tokio::time::Instant;

/// The numbers are those of the invariants in the crate's `lib.rs`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Check {
    /// 1: each replica that has confirmed a committed save can restore it alone.
    Confirmation,
    /// 2: a replica that the status calls complete has every head and named save.
    Count,
    /// 3: what exists is never reported as missing or lost, and a read returns the right bytes.
    Read,
    /// 4: every head and named save stays on a majority of the voters.
    Durability,
    /// 5: every request ends, and a hanging disk holds a bounded number of threads.
    Bounds,
    /// Once the faults end, every replica gets all that it needs, and drops the rest.
    Convergence,
    /// A take-over loses nothing without consent, and even then nothing that a directory has.
    TakeOver,
}

/// A breach of what the store relies on, which shows that a check can fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sabotage {
    ForgeConfirmations,
    HideRequiredSaves,
    HideNames,
    ForgeConsent,
}

/// What the faults since the last convergence excuse.
#[derive(Default)]
pub struct Exemptions {
    /// The one member whose directory has lost data.
    pub harmed: Option<u64>,
    /// From when on that member must know it. Absent if only a scrub can tell.
    pub noticed_at: Option<Instant>,
    /// A save from just before a change of the voters may be on only half of the new ones.
    pub voters_changed: bool,
    /// Saves that have a name in a restored state, and that no remaining directory had. These stay excused.
    pub gone: BTreeSet<SaveId>,
}

fn may_be_mistaken(world: &World, member: u64, asked_at: Instant) -> bool {
    let exemptions = world.exemptions.lock();
    exemptions.harmed == Some(member) && exemptions.noticed_at.is_none_or(|at| asked_at <= at)
}

/// Whether the member's directory has every byte that a download of the save reads.
pub fn has(world: &World, member: u64, key: &KeyConfig, id: SaveId) -> bool {
    let folder = world.directory(member).join(folder_of(key).path());
    let known = world.reference.get(id);
    known
        .needed
        .iter()
        .all(|(name, bytes)| std::fs::read(folder.join(name)).is_ok_and(|found| found == *bytes))
}

pub fn named(world: &World, at: &Snapshot, key: &KeyConfig) -> Vec<SaveId> {
    at.named(key).into_iter().filter(|id| !world.exemptions.lock().gone.contains(id)).collect()
}

/// The heads and the named saves of all keys.
pub fn kept_saves(world: &World) -> BTreeSet<(KeyConfig, SaveId)> {
    let last = world.last();
    let of_key = |key: KeyConfig| {
        let ids = named(world, &last, &key).into_iter().chain(last.head(&key).map(|head| head.id));
        ids.map(move |id| (key.clone(), id))
    };
    keys().into_iter().flat_map(of_key).collect()
}

/// Whether the save that was the head in `from`, at the time `since`, may be gone by now.
pub fn may_be_collected(world: &World, key: &KeyConfig, from: &Snapshot, since: Instant) -> bool {
    let heads = world.log.lock().heads_since(from.index, key);
    heads[1..].iter().any(|later| later.kind == SaveKind::Delete || since.elapsed() >= HOUR)
}

pub fn check_confirmations(
    world: &World,
    key: &KeyConfig,
    id: SaveId,
    copies: &[ReplicaId],
    asked_at: Instant,
) {
    for &ReplicaId { member, .. } in copies {
        if !has(world, member, key, id) && !may_be_mistaken(world, member, asked_at) {
            world.fail(
                Check::Confirmation,
                format!("controller {member} has confirmed {id} of {}, and lacks it", key.name),
            );
        }
    }
}

pub fn check_durability(world: &World) {
    let Exemptions { harmed, voters_changed, .. } = *world.exemptions.lock();
    for (key, id) in kept_saves(world) {
        for voters in &world.last().voters {
            let holders: Vec<_> =
                voters.iter().filter(|it| harmed == Some(**it) || has(world, **it, &key, id)).collect();
            if 2 * holders.len() + usize::from(voters_changed) <= voters.len() {
                world.fail(
                    Check::Durability,
                    format!("of {voters:?}, at most {holders:?} have {id} of {}", key.name),
                );
            }
        }
    }
}

/// Asks any controller for the status, and checks each claim in it.
pub async fn checked_status(world: &World) -> Result<FilesStatus, String> {
    let via = world.any_controller().await;
    let asked_at = Instant::now();
    let known = world.log.lock().at(via.raft.applied());
    let status = via.request(via.copies.exact_status()).await?;
    for copy in status.controllers.iter().filter(|copy| world.last().members.contains(&copy.member)) {
        let member = copy.member;
        if copy.lost_keys > 0 {
            world.fail(Check::Read, format!("controller {member} reports {:?} as lost", copy.lost));
        }
        if copy.complete
            && !may_be_mistaken(world, member, asked_at)
            && let Some(save) = keys().iter().find_map(|key| lacking_save(world, member, key, &known))
        {
            world.fail(
                Check::Count,
                format!("controller {member} counts as complete at index {}, and lacks {save}", known.index),
            );
        }
    }
    Ok(status)
}

fn lacking_save(world: &World, member: u64, key: &KeyConfig, known: &Snapshot) -> Option<String> {
    let head = known.head(key)?;
    let heads = world.log.lock().heads_since(known.index, key);
    if !heads.iter().any(|save| has(world, member, key, save.id)) {
        return Some(format!("the head {} of {}", head.id, key.name));
    }
    let still_named = world.last().named(key);
    let lacking = named(world, known, key)
        .into_iter()
        .find(|id| still_named.contains(id) && !has(world, member, key, *id))?;
    Some(format!("the named save {lacking} of {}", key.name))
}

/// Fails with the first thing that a replica has still to do.
pub async fn converged(world: &World) -> Result<(), String> {
    let last = world.last();
    let status = checked_status(world).await?;
    if status.copies != last.voters[0].len() as u64 || status.controllers.iter().any(|copy| !copy.complete) {
        return Err(format!("{status:?}"));
    }
    for &CopyStatus { member, bytes, .. } in &status.controllers {
        let objects = directories::objects(&world.directory(member));
        let size: u64 = objects.iter().map(|(_, path)| path.metadata().unwrap().len()).sum();
        if bytes != size {
            return Err(format!("controller {member} reports {bytes} bytes, and has {size}"));
        }
        for (key, id) in kept_saves(world) {
            if !has(world, member, &key, id) {
                return Err(format!("controller {member} lacks {id} of {}", key.name));
            }
        }
    }
    Ok(())
}

/// Fails with an object that a replica keeps of a deleted key.
pub fn erased(world: &World) -> Result<(), String> {
    let last = world.last();
    // A restored state can have names from before the deletion.
    for key in keys().iter().filter(|key| last.named(key).is_empty()) {
        let Some(deletion) = last.head(key).filter(|head| head.kind == SaveKind::Delete) else { continue };
        for &member in &last.members {
            if let Some(object) = objects_of(world, member, key).find(|object| object.save < deletion.id) {
                return Err(format!("controller {member} keeps {object} of the deleted key {}", key.name));
            }
        }
    }
    Ok(())
}

fn objects_of(world: &World, member: u64, key: &KeyConfig) -> impl Iterator<Item = ObjectName> {
    directories::objects(&world.directory(member).join(folder_of(key).path())).into_iter().map(|it| it.0)
}

/// Fails with an object that no head or named save needs.
pub fn collected(world: &World) -> Result<(), String> {
    let kept: Vec<_> = kept_saves(world).into_iter().map(|(_, id)| world.reference.get(id)).collect();
    let last = world.last();
    // A name that has lost its save keeps whatever is left of that.
    for key in keys().iter().filter(|key| named(world, &last, key) == last.named(key)) {
        for &member in &last.members {
            for object in objects_of(world, member, key) {
                if !kept
                    .iter()
                    .any(|it| it.save.id == object.save || it.needed.contains_key(&object.to_string()))
                {
                    return Err(format!(
                        "controller {member} keeps {}/{object}, which nothing needs",
                        key.name
                    ));
                }
            }
        }
    }
    Ok(())
}
