//! Watches of keys while controllers die, lose their disks and are replaced.

use crate::support::lock_request;
use futures::StreamExt;
use futures::future::join_all;
use holdfast_api::lock::HeldLock;
use holdfast_api::watch::{KeyEvent, KeyEventKind, KeyPosition};
use holdfast_client::{Client, KeyWatch};
use holdfast_tests::harness::{Cluster, Http, LONG, seed, wait_until};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use reqwest::StatusCode;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// The key whose acquisition is the last event.
const LAST: &str = "last";
/// The members keep 50 entries beside a snapshot, so one that lacks more than this gets its state from a snapshot.
const SNAPSHOT_EVERY: usize = 100;

/// What a client was told about its own keys, in order.
type Changes = Vec<(KeyEventKind, String, u64)>;

/// Acquires and releases keys until `stop` is set.
async fn change_keys(
    client: Client,
    number: usize,
    done: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
) -> Changes {
    let mut changes = Changes::new();
    while !stop.load(Ordering::Relaxed) {
        let name = format!("{number}-{}", changes.len() % 5);
        let token = client.acquire_lock(&lock_request(&name)).await.unwrap().token;
        changes.push((KeyEventKind::Acquired, name.clone(), token));
        client.release_lock(&HeldLock { name: name.clone(), namespace: String::new(), token }).await.unwrap();
        changes.push((KeyEventKind::Released, name, token));
        done.fetch_add(2, Ordering::Relaxed);
    }
    changes
}

/// Reads up to `count` events after `from` at one controller: fewer if it does not answer or dies, or after the last event.
async fn read(http: &Http, url: &str, from: KeyPosition, count: usize) -> Vec<KeyEvent> {
    let mut events: Vec<KeyEvent> = Vec::new();
    let url = format!("{url}/ctrl/keys/watch?from={from}");
    let Ok(mut answer) = http.raw.get(url).send().await else { return events };
    assert_ne!(answer.status(), StatusCode::GONE, "events after {from} are missing");
    let mut text = String::new();
    while events.len() < count
        && events.last().is_none_or(|last| last.name != LAST)
        && let Ok(Some(bytes)) = answer.chunk().await
    {
        text.push_str(std::str::from_utf8(&bytes).unwrap());
        let complete = text.rfind("\n\n").map_or(0, |end| end + 2);
        let data = text[..complete].lines().filter_map(|line| line.strip_prefix("data: "));
        events.extend(data.map(|data| serde_json::from_str::<KeyEvent>(data).unwrap()));
        text.drain(..complete);
    }
    events.truncate(count);
    events
}

/// Reads all events after `from` in pieces of up to `piece_max`, each by a new connection to a random one of `urls`.
async fn read_in_pieces(
    http: Http,
    urls: Vec<String>,
    mut from: KeyPosition,
    piece_max: usize,
    mut random: StdRng,
) -> Vec<KeyEvent> {
    let mut events: Vec<KeyEvent> = Vec::new();
    while events.last().is_none_or(|last| last.name != LAST) {
        let url = &urls[random.random_range(0..urls.len())];
        events.extend(read(&http, url, from, random.random_range(1..=piece_max)).await);
        from = events.last().and_then(|last| last.id).unwrap_or(from);
    }
    events
}

async fn read_by_client(client: Client, from: KeyPosition) -> Vec<KeyEvent> {
    let mut stream = pin!(client.watch_keys(KeyWatch { from: Some(from), ..KeyWatch::default() }));
    let mut events: Vec<KeyEvent> = Vec::new();
    while events.last().is_none_or(|last| last.name != LAST) {
        events.push(stream.next().await.unwrap().unwrap());
    }
    events
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_miss_and_repeat_nothing_through_failovers_and_snapshots() {
    let snapshot_every = SNAPSHOT_EVERY.to_string();
    let builder = Cluster::builder().drones(0).controller_flag("--snapshot-every", &snapshot_every);
    let mut cluster = builder.start().await;
    let listed = cluster.client().list_keys_page(&Default::default(), None).await.unwrap();
    let from = KeyPosition::end_of(listed.index.unwrap());

    let (done, stop) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicBool::new(false)));
    let clients =
        (0..3).map(|number| change_keys(cluster.client(), number, Arc::clone(&done), Arc::clone(&stop)));
    let clients: Vec<_> = clients.map(tokio::spawn).collect();
    let random = StdRng::seed_from_u64(seed());
    let hopping = tokio::spawn(read_in_pieces(cluster.http.clone(), cluster.urls(), from, 20, random));
    let following = tokio::spawn(read_by_client(cluster.client(), from));
    let more_changes = async |count: usize| {
        let enough = done.load(Ordering::Relaxed) + count;
        wait_until("keys change", LONG, async || {
            let now = done.load(Ordering::Relaxed);
            if now >= enough { Ok(()) } else { Err(now) }
        })
        .await;
    };

    for _ in 0..3 {
        more_changes(20).await;
        let old = cluster.leader().await;
        cluster.controllers[old].kill9();
        cluster.leader_other_than(old).await;
        // It was away for so long that it gets a snapshot.
        more_changes(2 * SNAPSHOT_EVERY).await;
        cluster.restart_controller(old);
        cluster.wait_controller(old).await;
    }
    // The new member knows the events from a snapshot alone, and then leads.
    let emptied = (cluster.leader().await + 1) % 3;
    let lost_id = cluster.wipe(emptied);
    cluster.replace(emptied, lost_id).await;
    cluster.make_leader(emptied).await;
    more_changes(20).await;

    stop.store(true, Ordering::Relaxed);
    let changes: Vec<Changes> = join_all(clients).await.into_iter().map(Result::unwrap).collect();
    cluster.client().acquire_lock(&lock_request(LAST)).await.unwrap();
    let events = hopping.await.unwrap();
    assert_eq!(following.await.unwrap(), events);
    assert!(events.is_sorted_by(|a, b| a.id < b.id), "an event is repeated");
    for (number, changes) in changes.iter().enumerate() {
        let own = events.iter().filter(|event| event.name.starts_with(&format!("{number}-")));
        let own: Changes = own.map(|event| (event.kind, event.name.clone(), event.token)).collect();
        // An attempt whose outcome a failover hid is withdrawn, and the retry gets a new token. The client never sees the first.
        let mut received = Changes::new();
        for pair in own.chunks(2) {
            let (_, name, token) = &pair[0];
            let kinds = [KeyEventKind::Acquired, KeyEventKind::Released];
            assert_eq!(pair, kinds.map(|kind| (kind, name.clone(), *token)));
            if changes.contains(&pair[0]) {
                received.extend_from_slice(pair);
            }
        }
        assert_eq!(&received, changes);
    }
    cluster.wait_controllers().await;
    for url in cluster.urls() {
        assert_eq!(read(&cluster.http, &url, from, events.len()).await, events, "{url}");
    }
}
