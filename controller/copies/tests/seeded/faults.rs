//! The faults of one round. At most one directory loses data in it, which the store must survive.

use crate::controller::{kill, start};
use crate::directories;
use crate::world::{DAY, HOUR, Outage, SECOND, World};
use bytes::Bytes;
use holdfast_copies::{RaftNode, folder_of};
use holdfast_files::ObjectName;
use holdfast_types::KeyConfig;
use holdfast_types::files::SaveId;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How often a change of the voters is asked for before the operator gives up.
const CHANGE_ATTEMPTS: u32 = 100;
/// A key that gains this many saves is collected after a minute.
const BUSY_SAVES: u64 = 500;

/// Uploads objects that count as saves after the key's head. Real ones would take too long to make.
pub async fn make_busy(world: &World, key: &KeyConfig) {
    let head = world.last().head(key).unwrap().id;
    let via = world.any_controller().await;
    for number in 1..=BUSY_SAVES {
        let object = ObjectName { save: SaveId { sequence: head.sequence + number, ..head }, part: 0 };
        via.copies.put(folder_of(key), object.to_string(), Bytes::from_static(b"unused")).await.unwrap();
    }
}

/// One fault that destroys nothing, at a random time.
pub async fn disturb(world: &Arc<World>) {
    sleep(world.up_to_ms(12_000)).await;
    let members = world.last().members.clone();
    let member = world.pick(&members).unwrap();
    let time = world.up_to_ms(if world.one_in(8) { 35_000 } else { 8_000 });
    match world.below(13) {
        0 | 1 => world.begin(Outage::BadNetwork, time),
        2 => world.begin(Outage::Cut { from: member, to: world.pick(&members).unwrap() }, time),
        3 | 4 => {
            for &other in members.iter().filter(|other| **other != member) {
                world.begin(Outage::Cut { from: member, to: other }, time);
                world.begin(Outage::Cut { from: other, to: member }, time);
            }
            if world.one_in(2) {
                world.begin(Outage::LaggingLog(member), time);
            }
        }
        5 => world.begin(Outage::LaggingLog(member), time),
        6 => world.begin(Outage::SlowDisk(member), time),
        7 => world.begin(Outage::HangingDisk(member), time),
        8 => world.skip(if world.one_in(3) { 2 * HOUR } else { 2 * DAY }).await,
        9 => {
            world.begin(Outage::FullDisk(member), time);
            restart(world, member, Duration::ZERO, || ()).await;
            world.outlast(Outage::FullDisk(member)).await;
            restart(world, member, Duration::ZERO, || ()).await;
        }
        _ => restart(world, member, time, || ()).await,
    }
}

/// Kills a controller while it waits for its disk, and runs `meanwhile` before it starts again.
async fn restart(world: &Arc<World>, member: u64, downtime: Duration, meanwhile: impl FnOnce()) {
    let is_member = || world.last().members.contains(&member);
    let latest = Instant::now() + 2 * SECOND;
    while is_member()
        && !world.controller(member).is_some_and(|it| it.is_using_disk() || Instant::now() > latest)
    {
        sleep(world.up_to_ms(30)).await;
    }
    let Some(applied) = kill(world, member) else { return };
    sleep(downtime).await;
    meanwhile();
    if is_member() {
        // A node applies the end of its log again.
        let applied = applied.saturating_sub(world.below(10)).max(world.log.lock().first_index);
        start(world, member, applied);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Harm {
    Replaced,
    ReplacedAndBack,
    EmptiedWhileRunning,
    HalfCopied,
    RolledBack,
    Damaged,
}

impl Harm {
    pub const ALL: [Self; 6] = [
        Self::Replaced,
        Self::ReplacedAndBack,
        Self::EmptiedWhileRunning,
        Self::HalfCopied,
        Self::RolledBack,
        Self::Damaged,
    ];
}

/// Where the directory is that the member had before it was harmed.
pub fn earlier_directory(world: &World, member: u64) -> PathBuf {
    world.directory(member).with_extension("earlier")
}

pub async fn harm(world: &Arc<World>, member: u64, harm: Harm) {
    let dir = &world.directory(member);
    let earlier = &earlier_directory(world, member);
    let _ = fs::remove_dir_all(earlier);
    let record = |noticed_at| {
        world.note(format!("directory {member}: {harm:?}"));
        let mut exemptions = world.exemptions.lock();
        exemptions.harmed = Some(member);
        exemptions.noticed_at = noticed_at;
    };
    let while_stopped = async |change: &dyn Fn()| {
        restart(world, member, world.up_to_ms(1_000), || {
            change();
            record(Some(Instant::now()));
        })
        .await;
    };
    sleep(world.up_to_ms(8_000)).await;
    match harm {
        Harm::Replaced | Harm::ReplacedAndBack => {
            while_stopped(&|| fs::rename(dir, earlier).and_then(|()| fs::create_dir(dir)).unwrap()).await;
            if harm == Harm::ReplacedAndBack {
                sleep(world.up_to_ms(8_000)).await;
                while_stopped(&|| fs::remove_dir_all(dir).and_then(|()| fs::rename(earlier, dir)).unwrap())
                    .await;
            }
        }
        Harm::EmptiedWhileRunning => {
            directories::empty(dir);
            // When it notices depends on its disk, which may hang.
            record(None);
        }
        Harm::HalfCopied => {
            while_stopped(&|| {
                fs::rename(dir, earlier).unwrap();
                directories::copy(earlier, dir);
                for (_, path) in directories::objects(dir) {
                    match world.below(8) {
                        0 => directories::cut_short(&path),
                        1..4 => fs::remove_file(path).unwrap(),
                        _ => {}
                    }
                }
            })
            .await;
        }
        Harm::RolledBack => {
            directories::copy(dir, earlier);
            sleep(world.up_to_ms(8_000)).await;
            while_stopped(&|| {
                directories::empty(dir);
                directories::copy(earlier, dir);
            })
            .await;
        }
        Harm::Damaged => {
            let has_checksums = directories::has_attributes(&world.root);
            for (_, path) in directories::objects(dir) {
                match world.below(6) {
                    0 if has_checksums => directories::flip_bit(&path, world.below(u64::MAX)),
                    1 => fs::remove_file(path).unwrap(),
                    _ => {}
                }
            }
            record(None);
        }
    }
}

pub async fn add_member(world: &Arc<World>) {
    sleep(world.up_to_ms(6_000)).await;
    let member = world.new_member();
    let voters = world.last().voters[0].clone();
    let next = [&voters[..], &[member]].concat();
    world.set_members(&next, &[&voters]);
    start(world, member, world.last().index);
    if !change_voters(world, member, &next).await {
        world.set_members(&voters, &[&voters]);
        kill(world, member);
    }
}

pub async fn remove_member(world: &Arc<World>, member: u64) {
    sleep(world.up_to_ms(6_000)).await;
    let mut next = world.last().voters[0].clone();
    next.retain(|voter| *voter != member);
    if !next.is_empty() && change_voters(world, member, &next).await {
        kill(world, member);
    }
}

/// Goes through a joint membership as soon as the store has no objection, and returns whether it has.
async fn change_voters(world: &World, member: u64, next: &[u64]) -> bool {
    for _ in 0..CHANGE_ATTEMPTS {
        let last = world.last();
        let mut running = last.voters[0].iter().filter_map(|voter| world.controller(*voter));
        let leader = running.find(|it| it.raft.applied() == last.index);
        if leader.is_some_and(|leader| leader.copies.objection(member, next).is_none()) {
            world.exemptions.lock().voters_changed = true;
            world.set_members(&last.members, &[&last.voters[0], next]);
            sleep(world.up_to_ms(1_000)).await;
            world.set_members(next, &[next]);
            return true;
        }
        sleep(world.up_to_ms(300)).await;
    }
    false
}
