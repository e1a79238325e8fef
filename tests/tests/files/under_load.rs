//! Every save of a running backend is a copy of one instant, and has all that was acknowledged before it was the last save.

use super::database::Engine;
use super::image::Image;
use super::key::Key;
use super::service::{Service, Setup, plan};
use super::site::rows_in;
use super::visitor::assert_none_lost;
use holdfast_api::files::{Save, SaveKind};
use holdfast_tests::harness::{LONG, wait_until};
use std::fs;

const FEW: usize = 3;
const MANY: usize = 200;

/// Returns so many saves, each with the number of writes that were acknowledged while it was the last one, or earlier. The backend
/// has ended by then, which leaves the CPU to the checks.
async fn take_saves(service: &Service, writers: usize, count: usize) -> Vec<(Save, usize)> {
    let writers = service.visitor.writers(writers);
    service.visitor.wait_acks(1).await;
    let mut saves: Vec<(Save, usize)> = Vec::new();
    while saves.len() < count {
        wait_until("there is another save", LONG, async || {
            let acks = service.visitor.acks().len();
            let head = service.site.files(&service.key).await.head.unwrap();
            assert_eq!(head.kind, SaveKind::Running);
            let is_known = saves.pop_if(|(last, _)| *last == head).is_some();
            saves.push((head, acks));
            if is_known { Err(head) } else { Ok(()) }
        })
        .await;
    }
    writers.finish().await;
    assert_eq!(service.visitor.failures(), [""; 0]);
    service.site.end(&service.backend().await).await;
    saves
}

async fn check_saves(engine: Engine, count: usize) {
    let service = Setup::new(plan(), engine).await.busy().start().await;
    let saves = take_saves(&service, 8, count).await;
    let acks = service.visitor.acks();
    for (save, acknowledged) in &saves {
        assert_none_lost(&acks[..*acknowledged], &service.rows_of(save).await, &save.id.to_string());
    }
    let (last, rows) = saves[count - 1];
    println!(
        "{engine:?}: {count} of {count} saves are whole; the last has {rows} acknowledged rows in {} bytes",
        last.bytes
    );
}

async fn check_saves_of_a_container(count: usize) {
    let Some(image) = Image::import() else { return };
    let mut setup = Setup::new(image.on(plan()), Engine::Plain).await;
    setup.key = Key::container(&image.tag());
    // This hog does nothing but write the time through a mapping.
    let setup = setup.env("ROW_BYTES", 100).env("HOG", "processes:0").env("HOG_CLOCK", "/data/clock");
    let service = setup.files(true.into()).start().await;
    // `test-backend` takes one write at a time.
    let saves = take_saves(&service, 1, count).await;
    let (acks, mut clocks) = (service.visitor.acks(), Vec::new());
    for (save, acknowledged) in &saves {
        let dir = service.unpack(save).await;
        let rows = rows_in(dir.path());
        assert_none_lost(&acks[..*acknowledged], &rows, &save.id.to_string());
        assert!(
            rows.iter().all(|row| dir.path().join(format!("row-{row}")).metadata().unwrap().len() == 100)
        );
        clocks.push(u64::from_ne_bytes(fs::read(dir.path().join("clock")).unwrap().try_into().unwrap()));
    }
    assert!(clocks.is_sorted() && clocks[0] < clocks[count - 1], "{clocks:?}");
    println!("a container: {count} of {count} saves are whole");
}

#[tokio::test]
async fn saves_of_sqlite_with_a_write_ahead_log_are_whole() {
    check_saves(Engine::SqliteWal, FEW).await;
}

#[tokio::test]
async fn saves_of_sqlite_with_a_rollback_journal_are_whole() {
    check_saves(Engine::SqliteJournal, FEW).await;
}

#[tokio::test]
async fn saves_of_plain_files_are_whole() {
    check_saves(Engine::Plain, FEW).await;
}

#[tokio::test]
async fn saves_of_a_mapped_file_are_whole() {
    check_saves(Engine::Mapping, FEW).await;
}

#[tokio::test]
async fn saves_of_redis_are_whole() {
    check_saves(Engine::Redis, FEW).await;
}

#[tokio::test]
async fn saves_of_postgres_are_whole() {
    check_saves(Engine::Postgres, FEW).await;
}

#[tokio::test]
async fn saves_of_a_container_are_whole() {
    check_saves_of_a_container(FEW).await;
}

#[tokio::test]
#[ignore = "long: make test-soak"]
async fn two_hundred_saves_of_sqlite_with_a_write_ahead_log_are_whole() {
    check_saves(Engine::SqliteWal, MANY).await;
}

#[tokio::test]
#[ignore = "long: make test-soak"]
async fn two_hundred_saves_of_sqlite_with_a_rollback_journal_are_whole() {
    check_saves(Engine::SqliteJournal, MANY).await;
}

#[tokio::test]
#[ignore = "long: make test-soak"]
async fn two_hundred_saves_of_plain_files_are_whole() {
    check_saves(Engine::Plain, MANY).await;
}

#[tokio::test]
#[ignore = "long: make test-soak"]
async fn two_hundred_saves_of_a_mapped_file_are_whole() {
    check_saves(Engine::Mapping, MANY).await;
}

#[tokio::test]
#[ignore = "long: make test-soak"]
async fn two_hundred_saves_of_redis_are_whole() {
    check_saves(Engine::Redis, MANY).await;
}

#[tokio::test]
#[ignore = "long: make test-soak"]
async fn two_hundred_saves_of_postgres_are_whole() {
    check_saves(Engine::Postgres, MANY).await;
}

#[tokio::test]
#[ignore = "long: make test-soak"]
async fn two_hundred_saves_of_a_container_are_whole() {
    check_saves_of_a_container(MANY).await;
}
