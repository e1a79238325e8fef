//! The format level of a running cluster.

use crate::common;
use crate::common::replicas::change_members;
use holdfast_raft_store::{MemberChange, MemberError, Store, StoreConfig};
use holdfast_state::entry::Outcome;
use holdfast_state::log::{Command, Proposal};
use holdfast_types::LeaseConfig;
use std::time::Duration;
use tempfile::TempDir;

const DEADLINE: Duration = Duration::from_secs(20);

/// A cluster at level 1.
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
        assert_eq!(store.raise_format_level(1, DEADLINE).await, Ok(false));
        let refused = store.raise_format_level(0, DEADLINE).await;
        assert!(
            matches!(&refused, Err(MemberError::Unsafe(why)) if why.contains("never lowered")),
            "{refused:?}"
        );
        let refused = store.raise_format_level(9, DEADLINE).await;
        let names =
            |why: &str| why.contains("member 1 runs holdfast") && why.contains("member 2 runs holdfast");
        assert!(matches!(&refused, Err(MemberError::Unsafe(why)) if names(why)), "{refused:?}");
        assert_eq!(store.status().format_level, 1);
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
async fn a_member_that_was_away_while_the_level_was_raised_follows() {
    let dir = TempDir::new().unwrap();
    let (configs, mut stores) = cluster(&dir, 3).await;
    stores.pop().unwrap().stop().await;
    let refused = stores[0].raise_format_level(2, DEADLINE).await;
    let named = |why: &str| why.contains("member 3 does not respond");
    assert!(matches!(&refused, Err(MemberError::Unsafe(why)) if named(why)), "{refused:?}");
    // As if it had answered just before it went away.
    let command = Command::RaiseFormatLevel { level: 2, members: vec![1, 2, 3] };
    let raised = stores[0].propose(Proposal { command, idempotency: None }, DEADLINE).await.unwrap();
    assert_eq!(raised.outcome, Outcome::Updated(true));
    stores.push(common::reopen(&configs[2]).await);
    for (store, config) in stores.iter().zip(&configs) {
        store.linearizable(DEADLINE).await.unwrap();
        assert_eq!(store.status().format_level, 2);
        let noted = std::fs::read_to_string(config.data_dir.join("format")).unwrap();
        assert!(noted.starts_with("2\n"), "{noted}");
    }
    for store in stores {
        store.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_is_added_after_a_raise_gets_no_earlier_entry() {
    let dir = TempDir::new().unwrap();
    let (configs, mut stores) = cluster(&dir, 1).await;
    let store = stores.pop().unwrap();
    assert_eq!(store.raise_format_level(2, DEADLINE).await, Ok(true));
    let since = store.linearizable(DEADLINE).await.unwrap().view.format_since().unwrap();
    common::purged(&store, since).await;
    let added = StoreConfig {
        data_dir: dir.path().join("added"),
        peer_listen: common::free_addr(),
        ..configs[0].clone()
    };
    let waiting = common::wait(&added).await;
    let peer_addr = added.peer_listen.to_string();
    change_members(&store, MemberChange::Add { peer_addr }).await.unwrap();
    let added = waiting.into_member().await.unwrap();
    added.linearizable(DEADLINE).await.unwrap();
    assert_eq!(added.status().format_level, 2);
    for store in [store, added] {
        store.stop().await;
    }
}
