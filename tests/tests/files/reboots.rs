//! The machine under a running backend reboots, and its disk lacks what was only in the page cache.

use super::database::Engine;
use super::service::{Setup, plan};
use super::steps::{Outage, lose_page_cache, truncate_all};
use holdfast_api::files_record::Note;
use holdfast_test_s3::Fault;
use holdfast_tests::harness::{LONG, copy_dir, wait_until};
use serde_json::json;
use std::fs;

#[tokio::test]
async fn after_a_reboot_a_busy_backends_copy_is_set_aside_and_no_acknowledged_write_is_lost() {
    let mut service = Setup::new(plan(), Engine::SqliteWal).await.busy().start().await;
    let visitor = service.visitor.clone();
    let writers = visitor.writers(4);
    visitor.wait_acks(40).await;

    service.power_off(0);
    lose_page_cache(&service.site.data_dir(0), Outage::PowerOff);
    // Whatever its note says, the copy was written after the last sync.
    truncate_all(&service.site.copies(0, "copies", &service.key)[0]);
    service.site.restart(0).await;

    visitor.read_all().await;
    visitor.wait_acks(20).await;
    writers.finish().await;
    visitor.read_all().await;
    service.assert_saved().await;
    service.wait_set_aside(0).await;
    assert_eq!(service.site.files(&service.key).await.loss.unwrap().drone, "dr-0");
    service.site.cluster.journal.assert_no_overlap();
}

#[tokio::test]
async fn a_quiet_backends_copy_survives_a_reboot_but_a_write_that_waits_across_it_is_not_acknowledged() {
    let setup = Setup::new(plan(), Engine::Plain).await;
    let mut service = setup.files(json!({"every_seconds": 1})).start().await;
    let visitor = service.visitor.clone();
    visitor.write().await;
    let head = service.assert_saved().await;
    let copy = service.site.copies(0, "copies", &service.key).remove(0);
    wait_until("the copy is synced", LONG, async || {
        let note = fs::read(copy.with_file_name("note")).unwrap();
        let note: Note = serde_json::from_slice(&note).map_err(|error| error.to_string())?;
        if note.is_synced && note.base == Some(head.id) { Ok(()) } else { Err(format!("{note:?}")) }
    })
    .await;
    let on_disk = service.site.cluster.dir().join("on-disk");
    copy_dir(&copy, &on_disk);

    service.s3.set_fault(Some(Fault::HoldPuts));
    let (response, ()) = tokio::join!(visitor.try_write(), async {
        wait_until("the write is being saved", LONG, async || {
            (service.s3.held() > 0).then_some(()).ok_or(())
        })
        .await;
        service.power_off(0);
        lose_page_cache(&service.site.data_dir(0), Outage::PowerOff);
        copy_dir(&on_disk, &copy);
        service.s3.set_fault(None);
        service.site.restart(0).await;
        // The successor goes on from the same copy, and its saves must not count for the write that waits.
        visitor.write().await;
    });
    assert_eq!(response.unwrap().status, 502);
    assert!(!visitor.read_all().await.is_resumed());
    service.assert_saved().await;
    assert_eq!(service.site.files(&service.key).await.loss, None);
    assert!(service.site.copies(0, "unsaved", &service.key).is_empty());
}
