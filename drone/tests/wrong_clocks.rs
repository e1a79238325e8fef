//! A drone whose wall clock is wrong.

use crate::common::*;
use crate::conversation::STUBBORN;
use std::time::{Duration, Instant};

/// Every step of the lease on a drone whose clock is wrong in this way (of libfaketime).
async fn lives_and_ends_by_a_wrong_clock(backend: &str, shift: &str) {
    let mut fake = Fake::start(short_lease()).await;
    let dir = tempfile::tempdir().unwrap();
    let mut command = Drone::command(&fake.url, dir.path());
    let process = command.env("LD_PRELOAD", libfaketime()).env("FAKETIME", shift).spawn().unwrap();
    let mut drone = Drone { process, data_dir: dir.path().to_owned() };
    let mut conn = fake.conn().await;
    let (local, real) = (conn.heartbeat().await, holdfast_drone::DroneClock::start().now_ms());
    assert!((local - real).abs() > 300 * 86_400_000, "the wrong clock is in force");
    conn.waiting(backend, STUBBORN).await;
    drone.wrote(backend, "up").await;
    let hard_at = conn.lease.deadlines(local).hard_terminate_at;
    while conn.renewal().await.local_time < hard_at + 500 {}
    populated(backend, 1).await;
    // Without the drone it ends by the guard, whose clock is the same.
    let cut = Instant::now();
    drone.process.kill().unwrap();
    drone.process.wait().unwrap();
    vanished(backend).await;
    let lived = cut.elapsed();
    assert!(
        lived > Duration::from_millis(2_000) && lived < Duration::from_millis(4_000 + 1_500),
        "{lived:?}"
    );
}

#[tokio::test]
async fn a_clock_years_ahead_neither_ends_a_backend_nor_keeps_it() {
    lives_and_ends_by_a_wrong_clock("ba-ahead", "+3y").await;
}

#[tokio::test]
async fn a_clock_a_year_behind_neither_ends_a_backend_nor_keeps_it() {
    lives_and_ends_by_a_wrong_clock("ba-behind", "-400d").await;
}

#[tokio::test]
async fn a_clock_that_runs_fast_neither_ends_a_backend_nor_keeps_it() {
    lives_and_ends_by_a_wrong_clock("ba-fast", "+2y x1.04").await;
}
