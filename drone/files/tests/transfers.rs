//! Transfers over S3, many at once, cancelled, and large.

use crate::common::*;
use futures::FutureExt;
use holdfast_files::{FilesError, Progress};
use holdfast_test_s3::{Fault, S3};
use std::fs;
use std::io::Read;
use std::sync::mpsc;
use tokio::sync::oneshot;

#[tokio::test]
async fn an_odd_tree_goes_through_s3() {
    let s3 = S3::start().await;
    let bench = Bench::on(&s3).await;
    odd_tree(&bench);
    let first = bench.save(None).await;
    bench.write("new", "new");
    bench.assert_restores(bench.save(Some(first)).await).await;

    // A store that refuses is not damaged, so nothing may go on without the parent.
    s3.set_fault(Some(Fault::Denied));
    assert!(matches!(bench.try_save(Some(first)).await, Err(FilesError::Store(_))));
    assert!(matches!(bench.download(first.id).await, Err(FilesError::Store(_))));
}

#[tokio::test]
async fn every_transfer_can_run_as_a_task_of_its_own() {
    let bench = Bench::new().await;
    let (key, dir, to) = (bench.key.clone(), bench.dir.clone(), bench.unused_path());
    let archive = bench.unused_path();
    let [a, b, c] = [(); 3].map(|()| bench.next(None));
    let task = tokio::spawn(async move {
        let progress = Progress::default();
        key.save(&dir, &Default::default(), None, a, &progress).await?;
        key.copy(Some(a.id), b).await?;
        key.download(b.id, &to, &progress).await?;
        key.export(b.id, fs::File::create(&archive).unwrap(), &progress).await?;
        key.import(fs::File::open(&archive).unwrap(), c, &progress).await
    });
    assert_eq!(task.await.unwrap().map(|save| save.id), Ok(c.id));
}

/// Says when it is first read, then waits until its channel closes, and ends. It also says when it is dropped.
struct Gate {
    reached: Option<oneshot::Sender<()>>,
    open: mpsc::Receiver<()>,
    _dropped: oneshot::Sender<()>,
}

impl Read for Gate {
    fn read(&mut self, _: &mut [u8]) -> std::io::Result<usize> {
        self.reached.take().map(|reached| reached.send(()));
        Ok(self.open.recv().map_or(0, |()| 0))
    }
}

#[tokio::test]
async fn a_stalled_save_holds_up_no_download_and_writes_no_manifest_once_cancelled() {
    let bench = Bench::new().await;
    bench.write("a", noise(1, 5 * MIB));
    let save = bench.save(None).await;
    let archive = fs::read(bench.export(save.id).await.unwrap()).unwrap();
    let ((reached, is_reached), (_dropped, is_dropped)) = (oneshot::channel(), oneshot::channel());
    let (opener, open) = mpsc::channel();
    // The gate comes after the whole archive, so only the cancellation keeps the manifest from being written.
    let from = std::io::Cursor::new(archive).chain(Gate { reached: Some(reached), open, _dropped });
    let progress = Progress::default();
    tokio::select! {
        result = bench.key.import(from, bench.next(Some(save)), &progress) => panic!("{result:?}"),
        () = is_reached.then(|_| bench.assert_restores(save)) => {}
    }
    drop(opener);
    is_dropped.await.unwrap_err();
    assert_eq!(bench.key.largest().await, Ok(Some(save)));
}

#[tokio::test]
async fn more_transfers_than_have_a_turn_all_finish_and_waiting_counts_as_progress() {
    let bench = Bench::new().await;
    bench.write("a", noise(1, 1000));
    let (progress, last) = (Progress::default(), bench.next(None));
    let others = futures::future::join_all(
        (0..25).map(|_| async { bench.assert_restores(bench.save(None).await).await }),
    );
    let exclude = Default::default();
    let mut others = Box::pin(others);
    let mut last = Box::pin(bench.key.save(&bench.dir, &exclude, None, last, &progress));
    assert!(futures::poll!(&mut others).is_pending() && futures::poll!(&mut last).is_pending());
    // The last one is not polled meanwhile, so these steps cannot be its own.
    let before = progress.steps();
    others.await;
    assert!(progress.steps() > before);
    bench.assert_restores(last.await.unwrap()).await;
}

#[tokio::test]
async fn saves_with_large_trees_do_not_wait_for_each_other_forever() {
    let bench = Bench::new().await;
    // The data comes first, so each import holds a pack when its tree becomes large.
    let mut archive = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_mode(0o600);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(4);
    archive.append_data(&mut header.clone(), "data", &b"data"[..]).unwrap();
    header.set_entry_type(tar::EntryType::Symlink);
    header.set_size(0);
    for number in 0..140 {
        archive.append_link(&mut header.clone(), number.to_string(), "t".repeat(4000)).unwrap();
    }
    let archive = archive.into_inner().unwrap();
    let round_trip = async || bench.download(bench.import(archive.clone()).await.unwrap().id).await.unwrap();
    for dir in futures::future::join_all((0..8).map(|_| round_trip())).await {
        assert_eq!(fs::read(dir.join("data")).unwrap(), b"data");
    }
}

/// The growth of this process's peak memory during `work`, in MiB. It needs a process of its own, as nextest gives it.
async fn peak_mib<T>(what: &str, work: impl Future<Output = T>) -> (T, usize) {
    let peak = || {
        let status = fs::read_to_string("/proc/self/status").unwrap();
        status.split("VmHWM:").nth(1).unwrap().split_whitespace().next().unwrap().parse::<usize>().unwrap()
            >> 10
    };
    let (before, began) = (peak(), std::time::Instant::now());
    let result = work.await;
    println!("{what}: {:?}, peak {} MiB", began.elapsed(), peak());
    (result, peak() - before)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes 6 GB"]
async fn a_hundred_thousand_files_and_two_gigabytes_need_little_memory() {
    let bench = Bench::new().await;
    for number in 0..100_000 {
        fs::create_dir_all(bench.dir.join((number / 100).to_string())).unwrap();
        bench.write(&format!("{}/file-{number}", number / 100), noise(number, 100));
    }
    (0..2048).for_each(|at| bench.write_at("large", at * MIB, &noise(at as u64, MIB)));
    let (first, a) = peak_mib("save", bench.save(None)).await;
    bench.write_at("large", 5, b"change");
    let (second, b) = peak_mib("second save", bench.save(Some(first))).await;
    let (restored, c) = peak_mib("download", bench.download(second.id)).await;
    assert!(a + b + c < 70, "{a} + {b} + {c} MiB");
    assert!(snapshot(&restored.unwrap()) == snapshot(&bench.dir));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes 2 GB"]
async fn two_hundred_saves_at_once_need_little_memory() {
    let bench = Bench::new().await;
    (0..10).for_each(|at| bench.write_at("a", at * MIB, &noise(at as u64, MIB)));
    let (_, peak) = peak_mib("saves", futures::future::join_all((0..200).map(|_| bench.save(None)))).await;
    assert!(peak < 60, "{peak} MiB");
}

#[tokio::test]
#[ignore = "hashes 16 GiB"]
async fn more_data_than_the_limit_is_refused() {
    let bench = Bench::new().await;
    let mut header = tar::Header::new_gnu();
    header.set_path("large").unwrap();
    header.set_mode(0o600);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(holdfast_files::DATA_BYTES_MAX + 1);
    header.set_cksum();
    let from = std::io::Cursor::new(*header.as_bytes()).chain(std::io::repeat(1));
    let result = bench.key.import(from, bench.next(None), &Progress::default()).await;
    assert!(matches!(&result, Err(FilesError::TooLarge(why)) if why.contains("16 GiB")), "{result:?}");
}
