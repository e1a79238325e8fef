//! The format level of a running cluster.

use crate::backups::options;
use crate::common;
use crate::common::replicas::{Cluster, change_members};
use holdfast_raft_store::restore::{RestoreOptions, restore};
use holdfast_raft_store::{MemberChange, MemberError, Store, StoreConfig};
use holdfast_state::log::{self, Proposal};
use holdfast_tables::codec::{FORMAT_LEVEL_MAX, FORMAT_LEVEL_MIN};
use holdfast_types::LeaseConfig;
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

const DEADLINE: Duration = Duration::from_secs(20);

async fn cluster(dir: &TempDir, size: u64) -> (Vec<StoreConfig>, Vec<Store>) {
    let config = |id| common::config(dir.path(), id, common::free_addr(), 500);
    let configs: Vec<StoreConfig> = (1..=size).map(config).collect();
    let dialled = configs.iter().map(|config| config.peer_listen.to_string()).collect();
    let stores = common::form(&configs, dialled, LeaseConfig::default()).await;
    stores[0].linearizable(DEADLINE).await.unwrap();
    (configs, stores)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_level_is_raised_only_if_all_members_know_it_and_never_lowered() {
    let dir = TempDir::new().unwrap();
    let (configs, stores) = cluster(&dir, 2).await;
    for store in &stores {
        assert_eq!(store.raise_format_level(FORMAT_LEVEL_MAX, DEADLINE).await, Ok(false));
        let refused = store.raise_format_level(1, DEADLINE).await;
        assert!(
            matches!(&refused, Err(MemberError::Unsafe(why)) if why.contains("never lowered")),
            "{refused:?}"
        );
        let refused = store.raise_format_level(9, DEADLINE).await;
        let names =
            |why: &str| why.contains("member 1 runs holdfast") && why.contains("member 2 runs holdfast");
        assert!(matches!(&refused, Err(MemberError::Unsafe(why)) if names(why)), "{refused:?}");
        assert_eq!(store.status().format_level, FORMAT_LEVEL_MAX);
    }
    for (store, config) in stores.into_iter().zip(&configs) {
        store.stop().await;
        // The last handle holds the directory's lock.
        drop(store);
        // As if it had run a newer version meanwhile.
        std::fs::write(config.data_dir.join("format"), "9\n0.9.0\n").unwrap();
        let refused = Store::open(config.clone()).await.err().unwrap().to_string();
        assert!(
            refused.contains("written at format level 9 by holdfast 0.9.0; this is holdfast"),
            "{refused}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_cannot_raise_the_level_while_a_member_is_away() {
    let dir = TempDir::new().unwrap();
    let (_, mut stores) = cluster(&dir, 3).await;
    stores.pop().unwrap().stop().await;
    let refused = stores[0].raise_format_level(FORMAT_LEVEL_MAX + 1, DEADLINE).await;
    let named = |why: &str| why.contains("member 3 does not respond");
    assert!(matches!(&refused, Err(MemberError::Unsafe(why)) if named(why)), "{refused:?}");
    for store in stores {
        store.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_of_level_1_is_raised_at_its_first_start_and_a_new_member_gets_no_earlier_entry() {
    const OF_0_2: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/fixtures/1f9606c/stored.tar.xz");
    let mut cluster = Cluster::plan_members(1, 10_000);
    let dir = cluster.dir.path().to_owned();
    assert!(Command::new("tar").args(["-xf", OF_0_2]).current_dir(&dir).status().unwrap().success());
    // With a ceiling, which level 1 cannot store.
    let options = RestoreOptions { max_ttl_ms: Some(3_600_000), ..options(&dir.join("backup"), &cluster) };
    restore(&options).await.unwrap();
    cluster.open(1).await;
    let store = cluster.store(1).clone();
    store.propose(Proposal { command: log::Command::Tick, idempotency: None }, DEADLINE).await.unwrap();
    let view = store.linearizable(DEADLINE).await.unwrap().view;
    assert_eq!(view.format_level().unwrap(), FORMAT_LEVEL_MIN);
    assert_eq!(view.cluster().unwrap().unwrap().ceiling_ms(), 3_600_000);
    let since = view.format_since().unwrap();
    assert!(since > 0);
    common::purged(&store, since).await;
    let added = common::config(&dir.join("added"), 2, common::free_addr(), 500);
    let waiting = common::wait(&added).await;
    let peer_addr = added.peer_listen.to_string();
    change_members(&store, MemberChange::Add { peer_addr }).await.unwrap();
    let added = waiting.into_member().await.unwrap();
    added.linearizable(DEADLINE).await.unwrap();
    assert_eq!(added.status().format_level, FORMAT_LEVEL_MIN);
    for store in [store, added] {
        store.stop().await;
    }
}
