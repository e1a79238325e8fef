//! Who holds a key, whether it is a program or a backend.

use super::checks::{assert_name_holders, assert_print, holder_line};
use super::locker::{HOLDERS, Kind, LIBRARIES, Locker, Route, key_of};
use super::{RETRY_S, plan, release};
use crate::support::lock_request;
use futures::future::join_all;
use holdfast_api::lock::HeldLock;
use holdfast_tests::harness::{Cluster, EventKind};
use nix::sys::signal::Signal;
use std::time::Duration;
use tokio::time::sleep;

const KEY: &str = "leader";
/// Its name begins with [`KEY`], so it passes the filter of that key's listing and watch.
const NEIGHBOUR: &str = "leader-2";
/// The shortest history that a cluster can have, in events.
const HISTORY: usize = 16;

async fn acquire(cluster: &Cluster, name: &str) -> HeldLock {
    let token = cluster.client().acquire_lock(&lock_request(name)).await.unwrap().token;
    HeldLock { name: name.to_owned(), namespace: String::new(), token }
}

fn start_libraries(route: &Route, verb: &str) -> Vec<Locker> {
    LIBRARIES.map(|kind| route.start(kind, KEY, &[verb, KEY])).into()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_watch_continues_through_an_outage_and_a_gap_in_the_history() {
    let mut cluster = plan(1).controller_flag("--key-history", &HISTORY.to_string()).start().await;
    let route = Route::to(cluster.urls());
    let impatient = Route::to(cluster.urls()).with("HOLDFAST_TIMEOUT", format!("{RETRY_S}s"));
    let neighbour = acquire(&cluster, NEIGHBOUR).await;
    let mut watchers = start_libraries(&impatient, "holders");
    assert_print(&mut start_libraries(&route, "holder"), "none").await;
    assert_print(&mut watchers, "none").await;
    release(&cluster, &[neighbour]).await;
    let first = acquire(&cluster, KEY).await;
    assert_name_holders(&cluster, &mut start_libraries(&route, "holder")).await;
    assert_name_holders(&cluster, &mut watchers).await;

    cluster.controllers[0].kill9();
    let mut latecomers = start_libraries(&impatient, "holders");
    sleep(Duration::from_secs(2 * RETRY_S)).await;
    cluster.restart_controller(0);
    assert_name_holders(&cluster, &mut latecomers).await;
    watchers.extend(latecomers);
    release(&cluster, &[first]).await;
    assert_print(&mut watchers, "none").await;
    let second = acquire(&cluster, KEY).await;
    assert_name_holders(&cluster, &mut watchers).await;

    // The restart closes the connections, whose buffers would otherwise keep the events.
    watchers.iter().for_each(|watcher| watcher.signal(Signal::SIGSTOP));
    cluster.controllers[0].kill9();
    cluster.restart_controller(0);
    release(&cluster, &[second]).await;
    let third = acquire(&cluster, KEY).await;
    for _ in 0..HISTORY {
        release(&cluster, &[acquire(&cluster, NEIGHBOUR).await]).await;
    }
    watchers.iter().for_each(|watcher| watcher.signal(Signal::SIGCONT));
    // Without the gap, `none` would come first.
    assert_name_holders(&cluster, &mut watchers).await;
    release(&cluster, &[third]).await;
    assert_print(&mut watchers, "none").await;
}

async fn stop_backend(cluster: &Cluster, kind: Kind) {
    let route = Route::to(cluster.urls());
    let name = key_of("backend", kind);
    let request = cluster.backend().term_delay_ms(500).request(&name);
    let first = cluster.client().connect_key(&request).await.unwrap();
    cluster.assert_ready(&first.backend_id).await;
    let line = holder_line(&cluster.key(&name).await.unwrap());
    if kind != Kind::Run {
        let named = route.start(kind, &name, &["holder", &name]).success().await;
        assert_eq!(named.trim_end(), line, "{name}");
    }

    let stopped = route.stop(kind, &name).success().await;
    assert_eq!(cluster.journal.kinds(&name), [EventKind::Start, EventKind::Term, EventKind::Stop], "{name}");
    assert_eq!(cluster.key(&name).await, None);
    let repeated = route.stop(kind, &name).success().await;
    if kind != Kind::Run {
        assert_eq!([stopped.trim_end(), repeated.trim_end()], [line.as_str(), "none"], "{name}");
    }

    assert!(cluster.connect_ready(&name).await.spawned, "{name}");
    assert!(cluster.key(&name).await.unwrap().allow_renew, "{name}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stop_returns_once_the_backend_has_ended_and_its_key_can_start_again() {
    let cluster = Cluster::builder().controllers(1).start().await;
    join_all(HOLDERS.map(|kind| stop_backend(&cluster, kind))).await;
    cluster.journal.assert_no_overlap();
}
