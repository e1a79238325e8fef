//! What a small save costs a replica, and what the replica still checks for it.

use crate::clients::{replace, save};
use crate::directed;
use crate::directories::cut_short;
use crate::oracle::has;
use crate::reference::Origin;
use crate::scenario::form;
use crate::world::{SECOND, World, keys};
use holdfast_copies::folder_of;
use holdfast_files::ObjectName;
use holdfast_types::KeyConfig;
use holdfast_types::files::SaveId;
use std::path::Path;
use tokio::time::{Instant, sleep};

/// Commits a save that needs the objects of its parent, and leaves the replicas time to follow the log.
async fn add_file(world: &World, key: &KeyConfig) -> SaveId {
    let head = || world.last().head(key).unwrap().id;
    let mut content = world.reference.get(head()).content.clone();
    content.insert(format!("added-{}", content.len()), (world.below(u64::MAX), 5_000));
    replace(world, key, Origin::Directory(content)).await.unwrap();
    sleep(SECOND).await;
    head()
}

#[test]
fn a_small_save_is_one_job_on_each_disk_and_following_its_commit_is_none() {
    const SAVES: usize = 20;
    directed(async |world| {
        form(world, 3).await;
        let [key, ..] = &keys();
        save(world, key, 5_000).await;
        sleep(5 * SECOND).await;
        let jobs =
            || (1..=3).map(|member| world.controller(member).unwrap().disk_jobs_begun()).sum::<usize>();
        let began = Instant::now();
        let before = jobs();
        for _ in 0..SAVES {
            add_file(world, key).await;
        }
        let while_saving = jobs() - before;
        sleep(began.elapsed()).await;
        let while_idle = jobs() - before - while_saving;
        let per_save = (while_saving - while_idle) as f64 / (3 * SAVES) as f64;
        assert!((0.75..1.25).contains(&per_save), "{while_saving} jobs, and {while_idle} while idle");
    });
}

#[test]
fn a_copy_that_has_just_lost_an_object_fetches_it_for_the_next_save() {
    directed(async |world| {
        form(world, 3).await;
        let [key, ..] = &keys();
        let first = ObjectName { save: save(world, key, 5_000).await, part: 0 };
        let path = world.directory(2).join(folder_of(key).path()).join(first.to_string());
        let losses: [fn(&Path); 2] = [cut_short, |path| std::fs::remove_file(path).unwrap()];
        let mut head = add_file(world, key).await;
        for lose in losses {
            lose(&path);
            assert!(!has(world, 2, key, head));
            head = add_file(world, key).await;
            assert!(has(world, 2, key, head));
        }
    });
}
