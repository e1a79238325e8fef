//! What a controller does for the built-in store. `apply` and [`Voters`] decide; the requests between the
//! copies are the simulation's own, and also go to learners.

use super::{Controller, index_of, propose};
use crate::invariants::observe;
use crate::runtime::SimRuntime;
use crate::world::{StoreObject, host_at, later};
use holdfast_raft_store::simulated::Member;
use holdfast_state::files::{CopyReads, FilesAction, ReplicasCommand, ReplicasRecord};
use holdfast_state::log::Command;
use holdfast_tables::StateError;
use holdfast_types::files::{CLUSTER_STORE, ReplicaId, SaveId, Voters};
use openraft::ChangeMembers;
use openraft::async_runtime::AsyncRuntime;
use openraft::async_runtime::watch::WatchReceiver;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// How long a proposal, or the next response of a copy, may take.
const DEADLINE: Duration = Duration::from_secs(3);
/// Pause between two scans of the required saves.
const POLL: Duration = Duration::from_millis(200);

/// The log index that a change of voters waits for, by the index of the membership that it changes and the
/// new voters.
pub type WantedIndexes = BTreeMap<(u64, BTreeSet<u64>), u64>;

impl Controller {
    fn copies(&self) -> ReplicasRecord {
        self.state.read(|view| view.copies()).expect("the state can be read")
    }

    /// `None` while the copy is silent.
    fn copy_id(&self) -> Option<ReplicaId> {
        Some(ReplicaId { member: self.owner.member, directory: self.copy.lock().directory()? })
    }

    /// What the copy publishes: its id, and the index up to which it is complete.
    fn copy_progress(&self) -> Option<(ReplicaId, u64)> {
        let copy = self.copy_id()?;
        Some((copy, self.copy.lock().cursor))
    }

    fn has_object(&self, object: StoreObject) -> bool {
        self.copy.lock().has(object)
    }

    fn write_object(&self, copy: ReplicaId, object: StoreObject) -> Option<ReplicaId> {
        self.copy.lock().write(copy.directory, object).map(|()| copy)
    }

    fn member_hosts(&self) -> Vec<usize> {
        let in_force = self.raft.metrics().borrow_watched().membership_config.clone();
        in_force.membership().nodes().map(|(_, node)| host_at(&node.peer_addr)).collect()
    }
}

/// Runs `work` on these hosts, and collects responses until they are enough or no more arrive.
async fn gather<T: Send + 'static, F: Future<Output = Option<T>> + Send + 'static>(
    from: usize,
    hosts: Vec<usize>,
    work: impl FnOnce(Arc<Controller>) -> F + Clone + Send + 'static,
    are_enough: impl Fn(&[T]) -> bool + Send,
) -> Vec<T> {
    let (reply, mut replies) = mpsc::unbounded_channel();
    for host in hosts {
        let reply = reply.clone();
        let work = work.clone();
        let respond = move |response: T| reply.send(response).unwrap_or_default();
        later(move |world| world.send_copy_request(from, host, work, respond));
    }
    drop(reply);
    let mut responses = Vec::new();
    while !are_enough(&responses) {
        let Ok(Some(response)) = SimRuntime::timeout(DEADLINE, replies.recv()).await else { break };
        responses.push(response);
    }
    responses
}

/// Reads an object from this copy, or else from any other.
async fn read_object(controller: &Controller, object: StoreObject) -> Option<()> {
    if controller.has_object(object) {
        return Some(());
    }
    let read = move |peer: Arc<Controller>| async move { peer.has_object(object).then_some(()) };
    gather(controller.owner.host, controller.member_hosts(), read, |found: &[()]| !found.is_empty())
        .await
        .pop()
}

/// Adds an object to this copy. It is fetched unless it `is_sent`, and a manifest follows its pack.
async fn take_object(controller: Arc<Controller>, object: StoreObject, is_sent: bool) -> Option<ReplicaId> {
    let copy = controller.copy_id()?;
    if let StoreObject::Manifest(save) = object {
        read_object(&controller, StoreObject::Pack(save)).await?;
        controller.write_object(copy, StoreObject::Pack(save))?;
    }
    if !is_sent {
        read_object(&controller, object).await?;
    }
    controller.write_object(copy, object)
}

/// Has all copies take an object. Returns those that have it, as soon as they are enough.
async fn spread(
    controller: &Controller,
    voters: &Voters,
    object: StoreObject,
    is_sent: bool,
) -> Vec<ReplicaId> {
    let take = move |peer: Arc<Controller>| take_object(peer, object, is_sent);
    let hosts = controller.member_hosts();
    gather(controller.owner.host, hosts, take, |copies: &[ReplicaId]| voters.are_enough(copies)).await
}

async fn put_save(controller: Arc<Controller>, save: SaveId) -> Option<()> {
    let voters = controller.copies().voters;
    for object in [StoreObject::Pack(save), StoreObject::Manifest(save)] {
        let copies = spread(&controller, &voters, object, true).await;
        voters.are_enough(&copies).then_some(())?;
    }
    Some(())
}

async fn get_save(controller: Arc<Controller>, save: SaveId) -> Option<()> {
    read_object(&controller, StoreObject::Manifest(save)).await?;
    read_object(&controller, StoreObject::Pack(save)).await
}

/// What a drone asks of the built-in store.
#[derive(Clone, Copy)]
pub enum Transfer {
    Upload(SaveId),
    Download(SaveId),
}

/// Sends a drone's request to one of so many hosts after the other. Returns whether it has succeeded.
pub async fn transfer(machine: usize, hosts: usize, request: Transfer) -> bool {
    let serve = move |controller: Arc<Controller>| async move {
        match request {
            Transfer::Upload(save) => put_save(controller, save).await,
            Transfer::Download(save) => get_save(controller, save).await,
        }
    };
    for attempt in 0..hosts {
        let host = (machine + attempt) % hosts;
        if !gather(hosts + machine, vec![host], serve, |done: &[()]| !done.is_empty()).await.is_empty() {
            return true;
        }
    }
    false
}

/// Adds confirmations to a command that names a new save in the built-in store. If they are too few, `apply`
/// has to refuse it.
pub async fn with_confirmations(controller: &Controller, command: Command) -> Command {
    let Some(save) = unconfirmed_save(controller, &command) else { return command };
    let Command::Files(files) = command else { return command };
    let voters = controller.copies().voters;
    let copies = spread(controller, &voters, StoreObject::Manifest(save), false).await;
    let confirmed = Command::Copies(Box::new(ReplicasCommand::Confirmed { copies, command: *files }));
    let repeated = confirmed.clone();
    later(move |world| world.repeat_late(&repeated));
    confirmed
}

fn unconfirmed_save(controller: &Controller, command: &Command) -> Option<SaveId> {
    let Command::Files(files) = command else { return None };
    let FilesAction::Change { key, change, .. } = &files.action else { return None };
    let save = if files.store == CLUSTER_STORE { change.new_head()? } else { return None };
    let required = controller.state.read(|view| view.required_save(key)).expect("the state can be read");
    (required.and_then(|it| it.save) != Some(save)).then_some(save.id)
}

/// Uploads a save, and proposes the command that commits it.
pub async fn commit_upload(controller: Arc<Controller>, save: SaveId, command: Command) {
    if put_save(controller.clone(), save).await.is_some() {
        let command = with_confirmations(&controller, command).await;
        let _ = propose(&controller, command, DEADLINE).await;
    }
}

/// Keeps this member's directory on record, and its copy complete.
pub async fn follow_saves(controller: Arc<Controller>) {
    loop {
        SimRuntime::sleep(POLL).await;
        let Some((copy, cursor)) = controller.copy_progress() else { continue };
        if controller.copies().voters.knows(copy) {
            catch_up(&controller, copy, cursor).await;
        } else if controller.serves() {
            let _ = propose(&controller, registration(&controller, copy), DEADLINE).await;
        }
    }
}

fn registration(controller: &Controller, copy: ReplicaId) -> Command {
    let applied = controller.state.image().membership;
    let sets = applied.membership().get_joint_config();
    let voters = sets.iter().map(|set| set.iter().copied().collect()).collect();
    let directory = Some(copy.directory);
    Command::Copies(Box::new(ReplicasCommand::Directory { member: copy.member, directory, voters }))
}

/// The cursor moves only at the end of the log: a scan skips the keys that were saved again, until it reaches
/// their later entries.
async fn catch_up(controller: &Arc<Controller>, copy: ReplicaId, mut position: u64) -> Option<()> {
    while let Some((index, save)) = next_required(controller, position) {
        if let Some(save) = save {
            take_object(controller.clone(), StoreObject::Manifest(save), false).await?;
        }
        position = index;
    }
    controller.copy_id().filter(|present| *present == copy)?;
    let cursor = position.max(controller.copies().last_index());
    controller.copy.lock().cursor = cursor;
    observe(|it| it.check("saves_have_copies", it.saves_have_copies.published(copy, cursor)));
    Some(())
}

fn next_required(controller: &Controller, after: u64) -> Option<(u64, Option<SaveId>)> {
    let next = controller.state.read(|view| {
        let Some((index, key)) = view.saved_after(after, 1)?.pop() else { return Ok(None) };
        let save = view.required_save(&key)?.and_then(|required| required.save);
        Ok::<_, StateError>(Some((index, save.map(|save| save.id))))
    });
    next.expect("the state can be read")
}

/// Whether the copies let this leader make a change to the membership.
pub async fn copies_allow(controller: &Controller, change: &ChangeMembers<u64, Member>) -> bool {
    if controller.store_url != CLUSTER_STORE {
        return true;
    }
    let in_force = controller.raft.metrics().borrow_watched().membership_config.clone();
    let voters: BTreeSet<u64> = in_force.membership().voter_ids().collect();
    let next = match change {
        ChangeMembers::AddVoterIds(ids) if !ids.is_empty() => &voters | ids,
        ChangeMembers::RemoveVoters(ids) => &voters - ids,
        _ => return true,
    };
    let changed_at = index_of(*in_force.log_id());
    let applied = index_of(controller.state.applied());
    if applied < changed_at {
        return false;
    }
    observe(|it| it.saves_have_copies.change_asked(&next, applied));
    let record = controller.copies();
    let wanted =
        *controller.wanted_indexes.lock().entry((changed_at, next.clone())).or_insert(record.last_index());
    let next = Vec::from_iter(next);
    let may_become = |complete: &[(ReplicaId, u64)]| record.voters.may_become(&next, wanted, complete);
    let progress = |peer: Arc<Controller>| async move { peer.copy_progress() };
    let complete = gather(controller.owner.host, controller.member_hosts(), progress, may_become).await;
    may_become(&complete)
}
