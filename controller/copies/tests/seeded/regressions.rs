//! Orders of events that the few seeds of an ordinary test run would seldom meet.

use crate::clients::{edit, rename, replace, save};
use crate::controller::{kill, start};
use crate::faults::{Harm, earlier_directory, harm};
use crate::oracle::{checked_status, has};
use crate::reference::Origin;
use crate::scenario::{converge, form};
use crate::take_over::lose_cluster_and_take_over;
use crate::world::{Outage, SECOND, keys};
use crate::{directed, directories};
use holdfast_copies::folder_of;
use holdfast_tables::MemState;
use std::collections::HashMap;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

#[test]
fn forks_take_no_more_space_on_a_rebuilt_copy() {
    directed(async |world| {
        form(world, 3).await;
        let [source, forks @ ..] = keys();
        let id = save(world, &source, 600_000).await;
        for fork in &forks {
            replace(world, fork, Origin::Fork(source.clone(), id)).await.unwrap();
        }
        harm(world, 3, Harm::Replaced).await;
        converge(world).await;
        let files = directories::objects(&world.directory(3)).into_iter().map(|it| it.1.metadata().unwrap());
        let sizes: HashMap<u64, u64> = files.map(|file| (file.ino(), file.len())).collect();
        assert!(sizes.values().sum::<u64>() < 700_000, "{sizes:?}");
    });
}

#[test]
fn a_take_over_waits_until_a_new_directory_is_on_record() {
    for delay_ms in (0..600).step_by(50) {
        directed(async |world| {
            let member = world.new_member();
            world.log.lock().form(&MemState::default(), &[member], world.now_ms());
            start(world, member, world.last().index);
            sleep(Duration::from_millis(delay_ms)).await;
            let accepts_loss = true;
            let controller = world.any_controller().await;
            let epoch = controller.copies.take_over(accepts_loss, Arc::default()).await;
            assert_eq!(epoch, Ok(1), "{delay_ms} ms after the start");
        });
    }
}

#[test]
fn a_take_over_does_not_trust_a_directory_that_was_replaced_or_copied() {
    for how in [Harm::Replaced, Harm::HalfCopied] {
        directed(async |world| {
            form(world, 3).await;
            let [key, ..] = &keys();
            save(world, key, 1_000).await;
            converge(world).await;
            kill(world, 3);
            harm(world, 1, how).await;
            sleep(10 * SECOND).await;
            // Either this is refused, or the take-over has to notice that it lacks the save.
            let _ = replace(world, key, edit(world, key)).await;
            let remains = |member| match member {
                1 => Some(earlier_directory(world, 1)),
                2 => None,
                _ => Some(world.directory(member)),
            };
            lose_cluster_and_take_over(world, remains).await;
        });
    }
}

#[test]
fn a_named_save_is_not_given_up_while_the_one_copy_that_has_it_is_silent() {
    directed(async |world| {
        form(world, 3).await;
        let [key, ..] = &keys();
        let applied = kill(world, 3).unwrap();
        let named = save(world, key, 1_000).await;
        rename(world, key);
        save(world, key, 1_000).await;
        sleep(10 * SECOND).await;
        let objects = directories::objects(&world.directory(1));
        std::fs::remove_file(&objects.iter().find(|it| it.0.save == named).unwrap().1).unwrap();
        world.exemptions.lock().harmed = Some(1);
        world.begin(Outage::HangingDisk(2), 20 * SECOND);
        start(world, 3, applied);
        sleep(10 * SECOND).await;
        assert!(!checked_status(world).await.unwrap().controllers[2].complete);
        sleep(30 * SECOND).await;
        assert!(checked_status(world).await.unwrap().controllers[2].complete);
    });
}

#[test]
fn what_a_broken_off_request_writes_after_a_deletion_is_erased() {
    directed(async |world| {
        form(world, 3).await;
        let [key, ..] = &keys();
        let id = save(world, key, 1_000).await;
        replace(world, key, Origin::Deletion).await.unwrap();
        converge(world).await;
        world.begin(Outage::HangingDisk(3), 3 * SECOND);
        let (name, bytes) = world.reference.get(id).written.clone().pop_first().unwrap();
        world.controller(1).unwrap().copies.put(folder_of(key), name, bytes).await.unwrap();
        sleep(SECOND).await;
        start(world, 1, kill(world, 1).unwrap());
        sleep(3 * SECOND).await;
        assert!(has(world, 3, key, id));
        converge(world).await;
        assert!(!has(world, 3, key, id));
    });
}
