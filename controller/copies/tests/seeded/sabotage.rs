//! Breaks what the store relies on, to show that the oracle notices.

use crate::clients::{read, rename, save};
use crate::controller::{kill, start};
use crate::oracle::{Check, Sabotage, check_durability};
use crate::scenario::{converge, form};
use crate::take_over::lose_cluster_and_take_over;
use crate::world::{DAY, Outage, SECOND, World, keys};
use crate::{directories, run};
use std::sync::Arc;
use tokio::time::sleep;

fn failed_check(sabotage: Option<Sabotage>, scenario: impl AsyncFnOnce(&Arc<World>)) -> Option<Check> {
    run(0, sabotage, scenario).0.map(|(check, _)| check)
}

/// A replica misses a named save and a head, the history expires, and all directories are lost.
async fn life_of_a_key(world: &Arc<World>) {
    form(world, 3).await;
    let [key, ..] = &keys();
    let applied = kill(world, 3).unwrap();
    save(world, key, 1_000).await;
    rename(world, key);
    save(world, key, 1_000).await;
    start(world, 3, applied);
    converge(world).await;
    for _ in 0..3 {
        world.skip(2 * DAY).await;
        sleep(SECOND).await;
    }
    check_durability(world);
    lose_cluster_and_take_over(world, |_| None).await;
}

#[test]
fn each_sabotage_fails_its_own_check() {
    assert_eq!(failed_check(None, life_of_a_key), None);
    for (sabotage, check) in [
        (Sabotage::ForgeConfirmations, Check::Confirmation),
        (Sabotage::HideRequiredSaves, Check::Count),
        (Sabotage::HideNames, Check::Durability),
        (Sabotage::ForgeConsent, Check::TakeOver),
    ] {
        assert_eq!(failed_check(Some(sabotage), life_of_a_key), Some(check));
    }
}

#[test]
fn a_read_of_wrong_bytes_is_noticed() {
    let failed = failed_check(None, async |world| {
        form(world, 1).await;
        let [key, ..] = &keys();
        save(world, key, 1_000).await;
        directories::flip_bit(&directories::objects(&world.directory(1))[0].1, 500);
        read(world, key).await.unwrap();
    });
    assert_eq!(failed, Some(Check::Read));
}

#[test]
fn a_copy_that_never_recovers_is_noticed() {
    let failed = failed_check(None, async |world| {
        form(world, 1).await;
        world.begin(Outage::HangingDisk(1), DAY);
        converge(world).await;
    });
    assert_eq!(failed, Some(Check::Convergence));
}
