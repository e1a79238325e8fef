//! Stores that behave as their documentation says, and not perfectly.

use crate::common::{BLOCK, Bench, MIB, noise};
use holdfast_files::{Exclude, Progress};
use holdfast_test_s3::{Fault, S3};
use std::time::Duration;

#[tokio::test]
async fn a_request_that_gets_no_response_is_repeated() {
    let s3 = S3::start().await;
    let bench = Bench::on(&s3).await;
    bench.write("data", noise(1, MIB));
    s3.take_requests();
    s3.set_fault(Some(Fault::IgnoresOne));
    let save = bench.save(None).await;
    assert_eq!(s3.take_requests().puts, 2);
    s3.set_fault(Some(Fault::IgnoresOne));
    bench.assert_restores(save).await;
    assert_eq!(bench.store.stats().failed_requests, 0);
}

#[tokio::test]
async fn only_a_transient_failure_gets_two_quick_retries() {
    let s3 = S3::start().await;
    let bench = Bench::on(&s3).await;
    for (status, attempts) in [(403, 1), (408, 3), (429, 3), (501, 1), (503, 3)] {
        s3.set_fault(Some(Fault::Refuses(status, "Code")));
        let before = s3.requests();
        bench.store.other_keys(std::iter::empty()).await.unwrap_err();
        assert_eq!(s3.requests() - before, attempts, "status {status}");
    }
}

#[tokio::test]
async fn a_patient_store_carries_a_large_upload_through_a_fault_of_two_seconds() {
    let s3 = S3::start().await;
    let mut bench = Bench::on(&s3).await;
    let retrying = bench.store.clone().with_retry_budget();
    retrying.owner().await.unwrap();
    bench.key = retrying.key("space", "key");
    bench.write("data", noise(1, 10 * MIB));
    for fault in [Fault::Down, Fault::Refuses(400, "ExpiredToken")] {
        s3.set_fault(Some(fault));
        let heal = async {
            tokio::time::sleep(Duration::from_secs(2)).await;
            s3.set_fault(None);
        };
        bench.assert_restores(tokio::join!(bench.save(None), heal).0).await;
    }
}

#[tokio::test]
async fn a_final_save_moves_blocks_from_its_disk_and_not_from_the_store() {
    let s3 = S3::start().await;
    let bench = Bench::on(&s3).await;
    bench.write("data", noise(1, 200 * BLOCK));
    let first = bench.save(None).await;
    for block in (0..200).filter(|block| block % 4 != 0) {
        bench.write_at("data", block * BLOCK, &noise(block as u64 + 2, 100));
    }
    s3.take_requests();
    let second = bench.save(Some(first)).await;
    let requests = s3.take_requests();
    assert!(requests.gets <= 3, "only the manifest and its pages are read, not 50 ranges: {requests:?}");
    // The second save needs no pack of the first.
    for (name, _) in s3.objects().await.iter().filter(|(name, _)| name.contains("0001.")) {
        s3.delete(name).await;
    }
    bench.assert_restores(second).await;
}

#[tokio::test]
async fn a_final_save_is_skipped_only_if_the_store_has_an_equal_one() {
    let s3 = S3::start().await;
    let bench = Bench::on(&s3).await;
    bench.write("data", noise(1, 5 * MIB));
    let first = bench.save(None).await;
    let save = async || {
        let new = bench.next(Some(first));
        let exclude = Exclude::default();
        bench
            .key
            .save_unless_equal(&bench.dir, &exclude, None, new, true, &Progress::default())
            .await
            .unwrap()
    };
    bench.write("journal", "passing");
    std::fs::remove_file(bench.dir.join("journal")).unwrap();
    assert_eq!(save().await, None);
    let objects = s3.objects().await;
    s3.delete(&objects.iter().find(|(name, _)| name.ends_with(".1")).unwrap().0).await;
    bench.assert_restores(save().await.expect("a save that replaces the lost pack")).await;
}
