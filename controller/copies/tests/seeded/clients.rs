//! Saves, restores, forks, deletes, names and reads keys, each request through any controller.

use crate::controller::KEEP_MS;
use crate::oracle::{self, Check, Sabotage};
use crate::reference::{KnownSave, Origin};
use crate::world::{World, keys};
use bytes::Bytes;
use holdfast_copies::{RaftNode, folder_of};
use holdfast_files::{NewSave, ObjectName};
use holdfast_keys::LockToken;
use holdfast_state::entry::Outcome;
use holdfast_state::files::{CheckpointAction, CopyReads, FilesAction, FilesCommand, ReplicasCommand};
use holdfast_state::log::Command;
use holdfast_types::KeyConfig;
use holdfast_types::files::{
    CLUSTER_STORE, FilesChange, Generation, ReplicaId, Save, SaveFormat, SaveId, SaveKind, Verdict,
};
use tokio::time::{Instant, sleep};

fn command(world: &World, action: FilesAction) -> FilesCommand {
    FilesCommand { store: CLUSTER_STORE.into(), epoch: world.last().epoch().unwrap(), action }
}

fn commit(world: &World, action: FilesAction) -> Outcome {
    world.commit(Command::Files(Box::new(command(world, action))))
}

fn has_files(save: &Save) -> bool {
    save.kind != SaveKind::Delete
}

pub async fn write_until(world: &World, key: KeyConfig, is_over: impl Fn() -> bool) {
    while !is_over() {
        let last = world.last();
        let head = last.head(&key).filter(has_files);
        let other = world.pick(&keys()).unwrap();
        let origin = match (head, world.below(10)) {
            (None, 0..8) => last.head(&other).filter(has_files).map(|save| Origin::Fork(other, save.id)),
            (Some(_), 0) => Some(Origin::Deletion),
            (Some(_), 1 | 2) => world.pick(&oracle::named(world, &last, &key)).map(Origin::Restore),
            _ => None,
        };
        let _ = replace(world, &key, origin.unwrap_or_else(|| edit(world, &key))).await;
        if world.one_in(3) {
            rename(world, &key);
        }
        sleep(world.up_to_ms(if world.one_in(4) { 8_000 } else { 1_000 })).await;
    }
}

/// Changes one file of the head, so that the new save refers to the objects of earlier ones.
pub fn edit(world: &World, key: &KeyConfig) -> Origin {
    let head = world.last().head(key);
    let mut content = head.map(|head| world.reference.get(head.id).content.clone()).unwrap_or_default();
    // Large files are slow, so few seeds have them. One needs a pack, and the other the connection for bulk.
    content.retain(|_, (_, len)| *len < 100_000 || world.one_in(2));
    let len = match (world.seed % 8, world.below(50)) {
        (7, 0) => 4_300_000,
        (3 | 7, 1) => 600_000,
        _ => 5_000 + world.below(5_000) as usize,
    };
    content.insert(format!("file-{}", world.below(3)), (world.below(u64::MAX), len));
    Origin::Directory(content)
}

/// Moves one of two names to the head.
pub fn rename(world: &World, key: &KeyConfig) {
    let name = format!("name-{}", world.below(2));
    for action in [CheckpointAction::Forget(name.clone()), CheckpointAction::Name(name)] {
        commit(world, FilesAction::Checkpoint { key: key.clone(), action });
    }
    let named: Vec<_> = world.last().named(key).iter().map(SaveId::to_string).collect();
    world.note(format!("{}: named are {named:?}", key.name));
}

/// Makes a new head under a lock on the key.
pub async fn replace(world: &World, key: &KeyConfig, origin: Origin) -> Result<(), String> {
    let Outcome::Locked { token, .. } = commit(world, FilesAction::Reserve { key: key.clone() }) else {
        panic!("{} has only one writer", key.name);
    };
    let head = world.last().head(key);
    let (kind, what) = match &origin {
        Origin::Directory(_) => (SaveKind::End, "save".to_owned()),
        Origin::Restore(id) => (SaveKind::Restore, format!("restore of {id} as")),
        Origin::Fork(_, id) => (SaveKind::Import, format!("fork of {id} as")),
        Origin::Deletion => (SaveKind::Delete, "deletion".to_owned()),
    };
    let new = NewSave {
        id: SaveId::next(
            Generation { epoch: world.last().epoch().unwrap(), token: token.0 },
            None,
            world.now_ms(),
        ),
        kind,
        parent: head.map(|head| head.id),
        donor: None,
        logged_head: head,
        reuses: true,
        format: SaveFormat::V2,
        now_ms: world.now_ms(),
        keep_ms: KEEP_MS,
    };
    let result = write_and_commit(world, key, &origin, new).await;
    world.note(format!("{}: {what} {}: {result:?}", key.name, new.id));
    world.commit(Command::Unlock(LockToken { namespace: String::new(), name: key.name.clone(), token }));
    result
}

async fn write_and_commit(
    world: &World,
    key: &KeyConfig,
    origin: &Origin,
    new: NewSave,
) -> Result<(), String> {
    let began = Instant::now();
    let known = world.reference.make(key, origin, new);
    if let Origin::Fork(from, id) = origin {
        let via = world.any_controller().await;
        via.request(via.copies.fork((from, *id), key, new, true)).await?;
    } else {
        upload(world, key, &known).await?;
    }
    let via = world.any_controller().await;
    let mut copies = via.request(via.copies.confirm(key, new.id)).await?;
    if world.sabotage == Some(Sabotage::ForgeConfirmations) {
        let directories = world.last().view().copies().unwrap().voters.directories;
        copies = directories.into_iter().map(|(member, directory)| ReplicaId { member, directory }).collect();
    }
    let change = FilesChange::Replace { parent: new.parent, save: known.save };
    let command = command(world, FilesAction::Change { key: key.clone(), drone: None, change });
    let confirmed = ReplicasCommand::Confirmed { copies: copies.clone(), command };
    match via.request(via.raft.propose(Command::Copies(Box::new(confirmed)))).await? {
        Outcome::Files(Verdict::Done, _) => {
            oracle::check_confirmations(world, key, new.id, &copies, began);
            Ok(())
        }
        Outcome::Files(verdict, _) => Err(format!("{verdict:?}")),
        other => panic!("{other:?}"),
    }
}

async fn upload(world: &World, key: &KeyConfig, known: &KnownSave) -> Result<(), String> {
    let manifest = ObjectName { save: known.save.id, part: 0 }.to_string();
    let mut objects: Vec<_> = known.written.clone().into_iter().collect();
    // The manifest follows its packs, but precedes the marker of a deletion.
    objects.rotate_left(usize::from(has_files(&known.save)));
    for (name, bytes) in objects {
        let via = world.any_controller().await;
        if name == manifest {
            via.request(via.copies.put_save(folder_of(key), known.save.id, bytes)).await?;
        } else {
            via.request(via.copies.put(folder_of(key), name, bytes)).await?;
        }
    }
    Ok(())
}

pub async fn read_until(world: &World, is_over: impl Fn() -> bool) {
    while !is_over() {
        let _ = read(world, &world.pick(&keys()).unwrap()).await;
        sleep(world.up_to_ms(2_000)).await;
    }
}

/// Reads what a download of the head would. A read may fail, but must not be wrong.
pub async fn read(world: &World, key: &KeyConfig) -> Result<(), String> {
    let began = Instant::now();
    let from = world.last();
    let Some(head) = from.head(key) else { return Ok(()) };
    for (name, bytes) in &world.reference.get(head.id).needed {
        let via = world.any_controller().await;
        let found = via.request(via.copies.get(folder_of(key), name.clone(), None)).await?;
        let found = found.map(|found| found.bytes);
        // An object without a checksum is served if no better replica responds, and its reader notices if it
        // is short.
        let is_right = |found: &Bytes| {
            found == bytes || (world.exemptions.lock().harmed.is_some() && *found == bytes[..bytes.len() / 2])
        };
        if !found.as_ref().is_some_and(is_right) && !oracle::may_be_collected(world, key, &from, began) {
            let found = found.map_or("nothing".into(), |found| format!("{} wrong bytes", found.len()));
            world.fail(
                Check::Read,
                format!("controller {} finds {found} for {}/{name}", via.raft.id(), key.name),
            );
        }
    }
    Ok(())
}

/// Commits a save that shares no object with earlier ones.
pub async fn save(world: &World, key: &KeyConfig, len: usize) -> SaveId {
    let content = [("file".to_owned(), (world.below(u64::MAX), len))].into();
    replace(world, key, Origin::Directory(content)).await.unwrap();
    world.last().head(key).unwrap().id
}
