//! Keys that are saved so often that their superseded saves go after a minute.

use crate::clients::{rename, save};
use crate::controller::{kill, start};
use crate::faults::make_busy;
use crate::oracle::has;
use crate::scenario::{converge, eventually, form};
use crate::world::{SECOND, World, keys};
use crate::{directed, directories};
use holdfast_copies::folder_of;
use holdfast_files::ObjectName;
use holdfast_types::KeyConfig;
use holdfast_types::files::SaveId;
use std::time::Duration;
use tokio::time::sleep;

const MINUTE_MS: u64 = 60_000;
/// The last save and the ten before it are kept.
const RECENT: usize = 11;

/// Keeps the following saves within one minute, so that the history has only the recent ones of them.
async fn next_minute(world: &World) {
    world.skip(Duration::from_millis(MINUTE_MS - world.now_ms() % MINUTE_MS)).await;
}

async fn displace_recent_saves(world: &World, key: &KeyConfig) -> Vec<SaveId> {
    let mut saves = Vec::new();
    for _ in 0..RECENT {
        saves.push(save(world, key, 5_000).await);
    }
    saves
}

/// Makes the first request of a download, at controller 1.
async fn open(world: &World, key: &KeyConfig, save: SaveId) {
    let manifest = ObjectName { save, part: 0 }.to_string();
    let found = world.controller(1).unwrap().copies.get(folder_of(key), manifest, Some(0..1)).await;
    assert!(found.unwrap().is_some());
}

async fn wait_collected(world: &World, member: u64, key: &KeyConfig) {
    eventually(world, async || {
        let count = directories::objects(&world.directory(member).join(folder_of(key).path())).len();
        if count < 2 * RECENT { Ok(()) } else { Err(format!("controller {member} has {count} objects")) }
    })
    .await;
}

#[test]
fn a_busy_key_keeps_its_history_and_what_is_named_or_opened_and_a_quiet_one_keeps_everything() {
    directed(async |world| {
        form(world, 3).await;
        let [busy, quiet, _] = &keys();
        let applied = kill(world, 3).unwrap();
        let last_of_minute = save(world, busy, 5_000).await;
        next_minute(world).await;
        let named = save(world, busy, 5_000).await;
        rename(world, busy);
        let opened = save(world, busy, 5_000).await;
        open(world, busy, opened).await;
        let superseded = save(world, busy, 5_000).await;
        let recent = displace_recent_saves(world, busy).await;
        let of_quiet_key = save(world, quiet, 5_000).await;
        displace_recent_saves(world, quiet).await;
        // The reader pauses for longer than its hold lasts.
        world.skip(600 * SECOND).await;

        make_busy(world, busy).await;
        let head = save(world, busy, 5_000).await;
        sleep(50 * SECOND).await;
        assert!(has(world, 1, busy, superseded), "a reader has a minute to open a save");
        for member in [1, 2] {
            wait_collected(world, member, busy).await;
        }
        start(world, 3, applied);
        converge(world).await;
        for member in [1, 2] {
            assert!(!has(world, member, busy, superseded));
            assert!(has(world, member, busy, opened) && has(world, member, quiet, of_quiet_key));
        }
        for &kept in [last_of_minute, named, head].iter().chain(&recent[1..]) {
            assert!((1..=3).all(|member| has(world, member, busy, kept)), "{kept}");
        }
    });
}

#[test]
fn a_reader_outlasts_the_restart_of_the_only_controller_and_the_end_of_a_burst_is_collected() {
    directed(async |world| {
        form(world, 1).await;
        let [key, ..] = &keys();
        next_minute(world).await;
        let opened = save(world, key, 5_000).await;
        open(world, key, opened).await;
        displace_recent_saves(world, key).await;
        let applied = kill(world, 1).unwrap();
        sleep(SECOND).await;
        start(world, 1, applied);
        converge(world).await;

        // The second half comes while the key is waiting for its first collection, and no save follows it.
        for _ in 0..2 {
            make_busy(world, key).await;
            save(world, key, 5_000).await;
            sleep(SECOND).await;
        }
        open(world, key, opened).await;
        world.skip(60 * SECOND).await;
        wait_collected(world, 1, key).await;
        converge(world).await;
        assert!(has(world, 1, key, opened));
    });
}
