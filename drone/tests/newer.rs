//! A drone that follows a newer one, as after an upgrade that is taken back.

use crate::adoption::{FOREVER, with_backend};
use crate::common::*;
use holdfast_api::drone::MessageFromDrone;

#[tokio::test]
async fn a_newer_drones_backend_runs_to_its_deadline_and_is_not_reported() {
    let backend = "ba-newer";
    let (mut fake, dir, drone, _conn) = with_backend(lease(600, 9_000, 10_000), backend, FOREVER).await;
    let before = pids(backend);
    kill9(drone);
    let journal = dir_of(dir.path(), backend).join("journal");
    let newer = std::fs::read_to_string(&journal).unwrap().replacen(" 2 ", " 3 ", 1);
    std::fs::write(&journal, newer).unwrap();

    let (_drone, mut conn) = fake.start_drone(dir.path()).await;
    assert!(conn.listed.iter().any(|listed| listed.backend == backend));
    // It is never started a second time.
    conn.spawn(backend, FOREVER).await;
    conn.waiting("ba-next-newer", FOREVER).await;
    assert_eq!(pids(backend), before, "it was not interrupted");
    vanished(backend).await;
    // Two renewals later nothing has been said of it.
    for _ in 0..2 {
        conn.until("a renewal", |message| match message {
            MessageFromDrone::RenewKeys(renewal) => {
                assert!(renewal.keys.iter().all(|key| key.backend != backend));
                Some(())
            }
            MessageFromDrone::BackendEvent(event) => {
                assert_ne!(event.backend_id, backend, "{event:?}");
                None
            }
            _ => None,
        })
        .await;
    }
    assert!(journal.exists());
}
