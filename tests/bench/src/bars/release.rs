//! The time from a release until a waiter has the key. A run is one hand-over for each controller at which the waiter can wait.

use super::{CONTROLLERS, Verdict};
use crate::holdfast::hosted::Hosted;
use crate::holdfast::http::{HttpClient, lock_headers};
use crate::locks::post;
use crate::problem::{During, Result};
use crate::results::{median_and_max, median_and_worst};
use holdfast_api::lock::LockLease;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The bar for the median at each controller, in milliseconds.
const MEDIAN_MS_MAX: f64 = 50.0;
/// Time for which a waiter has waited at the release.
const WAITED: Duration = Duration::from_millis(200);
/// Each run waits this much longer than the one before, so that releases meet every phase of the heartbeats.
const WAITED_STEP: Duration = Duration::from_millis(7);

/// Returns the token.
async fn acquire(http: &mut HttpClient, key: &str, holder: &str) -> Result<u64> {
    let body = format!(r#"{{"name":"{key}","holder":"{holder}","wait_ms":10000}}"#);
    let lease = post(http, "/ctrl/key/acquire", &lock_headers(), &body).await?;
    Ok(serde_json::from_slice::<LockLease>(lease).during("a lease")?.token)
}

/// Returns the milliseconds from sending the release to the response that the waiter gets.
async fn hand_over(leader: SocketAddr, waiter_at: SocketAddr, key: String, run: u16) -> Result<f64> {
    let (mut holder, mut waiter) = (HttpClient::open(leader).await?, HttpClient::open(waiter_at).await?);
    let token = acquire(&mut holder, &key, "holder").await?;
    let release = async {
        tokio::time::sleep(WAITED + WAITED_STEP * run.into()).await;
        let (sent, body) = (Instant::now(), format!(r#"{{"name":"{key}","token":{token}}}"#));
        post(&mut holder, "/ctrl/key/release", "", &body).await.map(|_| sent)
    };
    let wait = async { acquire(&mut waiter, &key, "waiter").await.map(|_| Instant::now()) };
    let (sent, acquired) = tokio::try_join!(release, wait)?;
    let took = acquired.checked_duration_since(sent).during("the waiter had the key before its release")?;
    Ok(took.as_secs_f64() * 1e3)
}

/// Makes the hand-overs one after the other. The holder is at the leader.
pub async fn measure(runs: u16) -> Result<Verdict> {
    let hosted = Hosted::start(CONTROLLERS, &[""; 0], 0, &[]).await?;
    let addr =
        |at: usize| hosted.controllers[at].url().trim_start_matches("http://").parse().during("an address");
    let (leader, mut cells, mut is_met) = (hosted.leader().await, Vec::new(), true);
    for (step, place) in ["the leader", "one follower", "the other"].into_iter().enumerate() {
        let mut times_ms = Vec::new();
        for run in 0..runs {
            let once = hand_over(
                addr(leader)?,
                addr((leader + step) % CONTROLLERS)?,
                format!("key-{step}-{run}"),
                run,
            );
            times_ms.push(hosted.client.handle().spawn(once).await.during("a hand-over")??);
        }
        is_met &= median_and_max(times_ms.clone()).is_some_and(|(median, _)| median <= MEDIAN_MS_MAX);
        cells.push(format!("{} ms at {place}", median_and_worst(times_ms, 1)));
    }
    Ok(Verdict { measured: cells.join(", "), is_met })
}
