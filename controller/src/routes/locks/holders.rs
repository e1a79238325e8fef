//! GET `/ctrl/key/holders`: who has held a lock, how each holder ended, and how many programs wait for it.
//!
//! This is separate from the frequently polled `/ctrl/key/status`, because it scans the events of all keys.
//! It shows no backends, so the role `lock` may read it.

use crate::app::App;
use crate::error::Failure;
use crate::health::lock_ends::{Outages, ended_locks};
use crate::http::args::{Clients, QueryArgs};
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route};
use crate::http::responses::scan;
use crate::limits::turns::CountWaiters;
use crate::routes::cluster::write_pauses;
use crate::routes::keys::named_key;
use axum::Json;
use axum::extract::State;
use futures::future::join_all;
use holdfast_api::KeyConfig;
use holdfast_api::http::LeaderChanges;
use holdfast_api::lock::LockHolders;
use holdfast_api::time::WallTime;
use holdfast_keys::{KEY_EVENTS_KEPT_DEFAULT, KeyEventReads};
use std::time::Duration;

const HOLDERS_MAX: usize = 10;
const COUNT_TIMEOUT: Duration = Duration::from_secs(1);

pub fn route() -> Route {
    Operation::get("/ctrl/key/holders", "getLockHolders", "Get a lock's last holders, and count its waiters")
        .of_any_key()
        .reads()
        .answers::<LockHolders>("Also for a key that is free, or was never used.")
        .serve(Users::LockReaders, holders)
}

async fn holders(
    State(app): State<App>,
    caller: Caller,
    Clients(client): Clients,
    query: QueryArgs,
) -> Result<Json<LockHolders>, Failure> {
    let key = named_key(&caller, &query)?;
    let slots = app.history_readers.begin(client)?;
    let point = app.read(query.consistency()?).await?;
    let cluster = app.cluster().await?.clone();
    let list = LeaderChanges { pauses: write_pauses(&app)?, ..app.leaders.shown() };
    let outages = Outages::new(&list, point.view.wall_clock()?, WallTime::now());
    let waiters = count_waiters(&app, &key).await;
    let ended = scan(move || {
        // Hold the client's slots until the scan ends, even if the client disconnects.
        let _slots = slots;
        let level = point.view.format_level()?;
        // Each past holder has two events, and the current holder has one.
        let limit = 2 * HOLDERS_MAX + 1;
        let events = point.view.last_events_of_key(key.as_name(), limit, KEY_EVENTS_KEPT_DEFAULT)?;
        let locks = ended_locks(&events).take(HOLDERS_MAX);
        let shown = locks.map(|lock| {
            let lease = cluster.lock_lease(Some(lock.ttl_ms), level).unwrap_or(cluster.lease);
            lock.shown(&outages, &lease)
        });
        Ok(shown.collect())
    });
    Ok(Json(LockHolders { ended: ended.await?, waiters }))
}

/// Sums the key's waiters over all responding members, since a follower that cannot forward waits keeps them.
async fn count_waiters(app: &App, key: &KeyConfig) -> u64 {
    let request = CountWaiters { waiters_of: (key.namespace.clone(), key.name.clone()) };
    let message = serde_json::to_vec(&request).unwrap_or_default();
    let others = app.store.status().members.into_iter().filter(|member| member.id != app.store.id());
    let asked = others.map(|member| app.ask_member::<u64>(member.id, message.clone(), COUNT_TIMEOUT));
    let counts = join_all(asked).await.into_iter().flatten();
    counts.fold(app.turns.count(key.as_name()), u64::saturating_add)
}
