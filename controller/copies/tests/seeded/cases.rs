//! Replicas whose disks are full, missing or exchanged. Tests that mount a tmpfs need root.

use crate::clients::replace;
use crate::controller::{kill, start};
use crate::oracle::has;
use crate::reference::Origin;
use crate::scenario::{converge, eventually, form};
use crate::world::{SECOND, World, keys};
use crate::{directed, directories};
use holdfast_api::files_copies::CopyStatus;
use holdfast_copies::folder_of;
use holdfast_files::ObjectName;
use holdfast_state::files::{CheckpointAction, FilesAction, FilesCommand};
use holdfast_state::log::Command;
use holdfast_types::KeyConfig;
use holdfast_types::files::{CLUSTER_STORE, SaveId};
use std::path::PathBuf;
use std::sync::Arc;
use std::{fs, process};
use tokio::time::sleep;

struct Mounted(PathBuf);

fn mount(world: &World, member: u64, options: &str) -> Option<Mounted> {
    let dir = world.directory(member);
    fs::create_dir_all(&dir).unwrap();
    let output =
        process::Command::new("mount").args(["-t", "tmpfs", "-o", options, "copy"]).arg(&dir).output();
    if output.as_ref().is_ok_and(|output| output.status.success()) {
        return Some(Mounted(dir));
    }
    holdfast_test_support::skip(format!("cannot mount a tmpfs: {output:?}"));
    None
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = process::Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

/// Commits a save that shares no object with earlier ones.
async fn rewrite(world: &World, key: &KeyConfig, len: usize) -> Result<SaveId, String> {
    let content = [("file".to_owned(), (world.below(u64::MAX), len))].into();
    replace(world, key, Origin::Directory(content)).await.map(|()| world.last().head(key).unwrap().id)
}

async fn restart(world: &Arc<World>, member: u64, meanwhile: impl FnOnce(PathBuf)) {
    kill(world, member);
    sleep(SECOND).await;
    meanwhile(world.directory(member));
    start(world, member, world.last().index);
}

async fn wait_copy(world: &World, member: u64, is_expected: impl Fn(&CopyStatus) -> bool) {
    eventually(world, async || {
        let status = world.controller(member).unwrap().copies.exact_status().await.unwrap();
        let copy = status.controllers.iter().find(|copy| copy.member == member).unwrap();
        if is_expected(copy) { Ok(()) } else { Err(format!("{copy:?}")) }
    })
    .await;
}

async fn wait_problem(world: &World, member: u64, text: &str) {
    wait_copy(world, member, |copy| copy.problem.as_ref().is_some_and(|it| it.contains(text))).await;
}

#[test]
fn superseded_saves_make_room_and_the_history_stays() {
    for options in ["size=4m", "size=64m,nr_inodes=40"] {
        directed(async |world| {
            let Some(_disk) = mount(world, 1, options) else { return };
            form(world, 1).await;
            let [busy, neighbour, _] = keys();
            let mut saves = Vec::new();
            for _ in 0..50 {
                saves.push(rewrite(world, &busy, 100_000).await.unwrap());
            }
            rewrite(world, &neighbour, 100_000).await.unwrap();
            assert!(saves.iter().rev().take(11).all(|save| has(world, 1, &busy, *save)));
        });
    }
}

#[test]
fn a_large_history_makes_room_except_for_what_is_named_or_being_read() {
    directed(async |world| {
        let Some(_disks) = (1..=2).map(|it| mount(world, it, "size=6m")).collect::<Option<Vec<_>>>() else {
            return;
        };
        form(world, 2).await;
        let [busy, neighbour, _] = keys();
        let neighbours = rewrite(world, &neighbour, 5_000).await.unwrap();
        rewrite(world, &neighbour, 5_000).await.unwrap();
        let named = rewrite(world, &busy, 600_000).await.unwrap();
        let action =
            FilesAction::Checkpoint { key: busy.clone(), action: CheckpointAction::Name("n".into()) };
        world.commit(Command::Files(Box::new(FilesCommand {
            store: CLUSTER_STORE.into(),
            epoch: 1,
            action,
        })));
        let read = rewrite(world, &busy, 600_000).await.unwrap();
        let manifest = ObjectName { save: read, part: 0 }.to_string();
        world.controller(1).unwrap().copies.get(folder_of(&busy), manifest, Some(0..100)).await.unwrap();
        for is_being_read in [true, false] {
            for _ in 0..12 {
                rewrite(world, &busy, 600_000).await.unwrap();
            }
            for member in [1, 2] {
                assert!(has(world, member, &busy, named) && has(world, member, &neighbour, neighbours));
                assert_eq!(has(world, member, &busy, read), is_being_read);
            }
            sleep(61 * SECOND).await;
        }
        converge(world).await;
    });
}

#[test]
fn a_lack_of_inodes_is_named() {
    directed(async |world| {
        let Some(disk) = mount(world, 1, "size=8m,nr_inodes=40") else { return };
        form(world, 1).await;
        (0..40).for_each(|number| drop(fs::write(disk.0.join(number.to_string()), "")));
        assert!(rewrite(world, &keys()[0], 5_000).await.unwrap_err().contains("add inodes"));
        sleep(10 * SECOND).await;
        wait_problem(world, 1, "run out of inodes").await;
    });
}

#[test]
fn a_copy_on_too_small_a_disk_has_a_problem() {
    directed(async |world| {
        let Some(_disk) = mount(world, 3, "size=1m") else { return };
        form(world, 3).await;
        rewrite(world, &keys()[0], 1_200_000).await.unwrap();
        wait_problem(world, 3, "it cannot fetch all saves: the store is full").await;
    });
}

#[test]
fn nothing_is_written_to_a_bare_mount_point_and_a_new_disk_is_filled() {
    directed(async |world| {
        let Some(disk) = mount(world, 3, "size=8m") else { return };
        form(world, 3).await;
        rewrite(world, &keys()[0], 5_000).await.unwrap();
        restart(world, 3, |_| drop(disk)).await;
        wait_problem(world, 3, "its disk is not mounted").await;
        rewrite(world, &keys()[0], 5_000).await.unwrap();
        assert_eq!(fs::read_dir(world.directory(3)).unwrap().count(), 0);
        let _new = mount(world, 3, "size=8m").unwrap();
        converge(world).await;
    });
}

#[test]
fn the_only_copy_is_given_up_only_with_consent_and_can_still_come_back() {
    directed(async |world| {
        form(world, 1).await;
        rewrite(world, &keys()[0], 5_000).await.unwrap();
        let aside = world.root.join("aside");
        restart(world, 1, |dir| fs::rename(dir, &aside).unwrap()).await;
        wait_problem(world, 1, "had the only copy").await;
        fs::create_dir(world.directory(1)).unwrap();
        let consent = world.directory(1).join("NEW");
        fs::write(&consent, "").unwrap();
        wait_copy(world, 1, |copy| copy.lost_keys == 1 && !consent.exists()).await;
        restart(world, 1, |dir| fs::remove_dir_all(&dir).and_then(|()| fs::rename(&aside, dir)).unwrap())
            .await;
        converge(world).await;
    });
}

#[test]
fn a_replacement_confirms_nothing_that_its_predecessor_and_an_absent_voter_could_hide() {
    for consents in [false, true] {
        directed(async |world| {
            form(world, 3).await;
            let [key, ..] = keys();
            rewrite(world, &key, 5_000).await.unwrap();
            converge(world).await;
            kill(world, 3);
            restart(world, 1, |dir| directories::empty(&dir)).await;
            sleep(10 * SECOND).await;
            restart(world, 1, drop).await;
            sleep(10 * SECOND).await;
            assert!(rewrite(world, &key, 5_000).await.unwrap_err().contains("replaces another directory"));
            if consents {
                fs::write(world.directory(1).join("NEW"), "").unwrap();
            } else {
                start(world, 3, world.last().index);
            }
            wait_copy(world, 1, |copy| copy.complete).await;
            rewrite(world, &key, 5_000).await.unwrap();
        });
    }
}

#[test]
fn a_directory_that_loses_an_object_while_its_controller_is_stopped_counts_only_once_it_has_it_again() {
    for is_copied in [false, true] {
        directed(async |world| {
            form(world, 3).await;
            let [key, ..] = keys();
            let save = rewrite(world, &key, 5_000).await.unwrap();
            converge(world).await;
            restart(world, 3, |dir| {
                if is_copied {
                    let original = world.root.join("original");
                    fs::rename(&dir, &original).unwrap();
                    directories::copy(&original, &dir);
                }
                directories::cut_short(&directories::objects(&dir)[0].1);
            })
            .await;
            wait_copy(world, 3, |copy| copy.complete).await;
            assert!(has(world, 3, &key, save));
            converge(world).await;
        });
    }
}

#[test]
fn a_restart_checks_many_keys_in_few_jobs_and_misses_no_loss_among_them() {
    const KEYS: usize = 150;
    directed(async |world| {
        form(world, 3).await;
        let key = |number| KeyConfig { name: format!("key-{number:03}"), ..KeyConfig::default() };
        let mut saves = Vec::new();
        for number in 0..KEYS {
            saves.push(rewrite(world, &key(number), 5_000).await.unwrap());
        }
        let path = |number: usize, part| {
            let object = ObjectName { save: saves[number], part };
            world.directory(3).join(folder_of(&key(number)).path()).join(object.to_string())
        };
        let mut content = world.reference.get(saves[100]).content.clone();
        content.insert("added".to_owned(), (world.below(u64::MAX), 5_000));
        replace(world, &key(100), Origin::Directory(content)).await.unwrap();
        let restart_until_complete = async |meanwhile: &dyn Fn()| {
            converge(world).await;
            sleep(10 * SECOND).await;
            restart(world, 3, |_| meanwhile()).await;
            wait_copy(world, 3, |copy| copy.complete).await;
            world.controller(3).unwrap().disk_jobs_begun()
        };
        // An object that the marker does not count is what a crash during an upload leaves.
        for meanwhile in [&(|| ()) as &dyn Fn(), &|| fs::write(path(0, 1), "pack").unwrap()] {
            let jobs = restart_until_complete(meanwhile).await;
            assert!(jobs < KEYS / 2, "{jobs} jobs");
        }
        // The head of key 100 needs the manifest of its parent.
        for number in [100, KEYS - 1] {
            let head = world.last().head(&key(number)).unwrap().id;
            restart_until_complete(&|| {
                fs::remove_file(path(number, 0)).unwrap();
                assert!(!has(world, 3, &key(number), head));
            })
            .await;
            assert!(has(world, 3, &key(number), head));
        }
    });
}

#[test]
fn a_verification_outlasts_a_restart_and_restores_what_is_missing() {
    directed(async |world| {
        form(world, 3).await;
        let [key, ..] = keys();
        let save = rewrite(world, &key, 5_000).await.unwrap();
        converge(world).await;
        fs::remove_file(&directories::objects(&world.directory(2))[0].1).unwrap();
        world.controller(1).unwrap().copies.scrub_now().await.unwrap();
        restart(world, 3, drop).await;
        wait_copy(world, 3, |copy| copy.verifying && copy.complete).await;
        wait_copy(world, 2, |copy| !copy.verifying).await;
        assert!(has(world, 2, &key, save));
    });
}
