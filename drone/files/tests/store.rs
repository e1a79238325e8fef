//! The store: URLs, ownership, errors, retention and collection.

use crate::common::new_save;
use holdfast_files::{FilesError, KEEP_MS_DEFAULT, KeyStore, NewSave, ObjectName, Owner, Progress, Store};
use holdfast_test_s3::{Fault, S3};
use holdfast_types::files::SaveKind::{Delete, End, Import, Restore, Resume};
use holdfast_types::files::{
    ChangeContext, FilesChange, FilesRecord, Generation, Holding, Home, HomeState, OnLoss, Save, SaveId,
    SaveKind, Verdict,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

const HOUR_MS: u64 = 60 * 60 * 1000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// A midnight, from which the tests count their hours.
const START_MS: u64 = 20_000 * DAY_MS;
const BLOCK_BYTES: usize = 64 << 10;

/// In memory if possible, because a `file://` store syncs every object, which takes long on a busy disk.
fn scratch() -> TempDir {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap()
}

fn in_directory(root: &Path) -> Store {
    Store::open_with(&format!("file://{}", root.display()), []).unwrap()
}

fn on_s3(s3: &S3) -> Store {
    Store::open_with(&s3.url(), s3.variables()).unwrap()
}

/// The server's variables with one of them replaced.
fn variables_with(s3: &S3, name: &str, value: &str) -> Vec<(String, String)> {
    let others = s3.variables().into_iter().filter(|(other, _)| other != name);
    others.chain([(name.to_owned(), value.to_owned())]).collect()
}

async fn on_both_kinds(test: impl AsyncFn(Store)) {
    let s3 = S3::start().await;
    let root = scratch();
    test(on_s3(&s3)).await;
    test(in_directory(&root.path().join("store"))).await;
}

/// The key "k" in a store that belongs to the cluster "a".
async fn claimed_key(store: &Store) -> KeyStore {
    store.claim("a", 1).await.unwrap();
    store.key("", "k")
}

fn at(hour: u64) -> u64 {
    START_MS + hour * HOUR_MS
}

fn id_at(hour: u64) -> SaveId {
    SaveId { generation: Generation { epoch: 1, token: hour }, sequence: at(hour) }
}

/// A block for each number.
fn content(blocks: &[u64]) -> Vec<u8> {
    let mut bytes = vec![0; blocks.len() * BLOCK_BYTES];
    for (block, number) in bytes.chunks_mut(BLOCK_BYTES).zip(blocks) {
        blake3::Hasher::new().update(&number.to_le_bytes()).finalize_xof().fill(block);
    }
    bytes
}

async fn save_blocks(key: &KeyStore, new: NewSave, blocks: &[u64]) -> Result<Save, FilesError> {
    let dir = scratch();
    fs::write(dir.path().join("data"), content(blocks)).unwrap();
    key.save(dir.path(), &Default::default(), None, new, &Progress::default()).await
}

/// Makes a chain of saves at these hours, each with one block that no other has.
async fn save_at(key: &KeyStore, hours: impl IntoIterator<Item = u64>) {
    let mut parent = None;
    for hour in hours {
        parent = Some(save_blocks(key, new_save(id_at(hour), End, parent), &[hour]).await.unwrap().id);
    }
}

async fn assert_restores(key: &KeyStore, id: SaveId, blocks: &[u64]) {
    let dir = scratch();
    key.download(id, &dir.path().join("copy"), &Progress::default()).await.unwrap();
    assert!(
        fs::read(dir.path().join("copy/data")).unwrap() == content(blocks),
        "save {id} has other content"
    );
}

async fn collect(key: &KeyStore, anchor_hour: u64, now_hour: u64) -> Result<Option<u64>, FilesError> {
    key.collect(id_at(anchor_hour), &[], "a", 1, at(now_hour), KEEP_MS_DEFAULT).await
}

/// The keys' objects by the hours of their saves, in order.
async fn objects(s3: &S3) -> Vec<(u64, String)> {
    let names = s3.objects().await.into_iter().map(|(name, _)| name).filter(|name| name.starts_with("keys/"));
    names.map(|name| (name.rsplit('-').nth(1).unwrap().parse().unwrap(), name)).collect()
}

async fn hours(s3: &S3) -> Vec<u64> {
    objects(s3).await.into_iter().map(|(hour, _)| hour).collect()
}

#[track_caller]
fn assert_store_error<T: std::fmt::Debug>(result: Result<T, FilesError>, start: &str) -> String {
    let Err(FilesError::Store(message)) = result else { panic!("expected {start:?}, got {result:?}") };
    assert!(message.starts_with(start) && message.len() < 300 && !message.contains('\n'), "{message}");
    message
}

/// Credentials and an endpoint, so that no mistake can lead a test to a cloud's address.
fn variables_for(endpoint: &str, allows_http: &str) -> [(String, String); 4] {
    let credentials = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|name| (name, "hunter2"));
    [credentials[0], credentials[1], ("AWS_ENDPOINT", endpoint), ("AWS_ALLOW_HTTP", allows_http)]
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
}

#[test]
fn a_url_is_normalised_or_refused_without_repeating_it() {
    let open = |url| Store::open_with(url, variables_for("https://127.0.0.1:1", "false"));
    for (url, normal) in [
        ("s3://bucket", "s3://bucket"),
        ("s3://bucket/", "s3://bucket"),
        ("s3://bucket/a/b/", "s3://bucket/a/b"),
        ("file:///srv/./my files/", "file:///srv/my%20files"),
        ("file:///srv/my%20files", "file:///srv/my%20files"),
    ] {
        assert_eq!(open(url).unwrap().url(), normal);
    }
    let odd = ["s3://key:hunter2@bucket/a", "s3://bucket:9000/a", "s3://bucket/a?b", "s3://bucket/a//b"];
    for url in
        ["", "/srv", "s3://", "gs://bucket", "file:///", "file://srv/a", "file:a"].into_iter().chain(odd)
    {
        let refusal = open(url).unwrap_err();
        assert!(matches!(&refusal, FilesError::Invalid(why) if !why.contains("hunter2")), "{url}: {refusal}");
    }
}

#[test]
fn an_endpoint_without_tls_needs_consent() {
    let open = |endpoint, allows_http| Store::open_with("s3://bucket", variables_for(endpoint, allows_http));
    assert!(open("http://127.0.0.1:1", "TRUE").is_ok());
    assert!(open("http://127.0.0.1:1", "false").unwrap_err().to_string().contains("AWS_ALLOW_HTTP=true"));
    for endpoint in ["127.0.0.1:1", "https://key:hunter2@127.0.0.1:1"] {
        let refusal = open(endpoint, "true").unwrap_err().to_string();
        assert!(refusal.starts_with("AWS_ENDPOINT must be") && !refusal.contains("hunter2"), "{refusal}");
    }
}

#[tokio::test]
async fn the_only_claim_of_the_largest_epoch_owns_the_store() {
    on_both_kinds(async |store| {
        let cluster = |id: &str, epoch| Owner::Cluster { id: id.to_owned(), epoch };
        let refusal = async |id, epoch| match store.check_owner(id, epoch).await {
            Err(FilesError::NotOwner(why)) if why.contains("`holdfast files take-over`") => why,
            other => panic!("{other:?}"),
        };
        assert_eq!(store.owner().await, Ok(Owner::Nobody));
        assert_eq!(store.claim("a", 1).await, Ok(cluster("a", 1)));
        assert_eq!(store.claim("a", 1).await, Ok(cluster("a", 1)), "a claim can be repeated");
        store.check_owner("a", 1).await.unwrap();
        assert!(refusal("b", 1).await.contains("the cluster a in epoch 1"));

        assert_eq!(store.claim("b/ü-#1", 2).await, Ok(cluster("b/ü-#1", 2)));
        assert!(refusal("a", 1).await.contains("in epoch 2"));
        assert_eq!(store.claim("c", 1).await, Ok(cluster("b/ü-#1", 2)), "a late claim changes nothing");

        assert_eq!(store.claim("a", 2).await, Ok(Owner::Contested { epoch: 2 }));
        assert!(refusal("a", 2).await.contains("several clusters"));
        assert_eq!(store.claim("a", 10).await, Ok(cluster("a", 10)));
        // A cluster that was restored from a backup has the same id, but an older epoch.
        refusal("a", 1).await;
        store.probe("a drone").await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn a_cluster_that_is_not_the_owner_deletes_nothing() {
    on_both_kinds(async |store| {
        let key = claimed_key(&store).await;
        save_at(&key, [1, 2]).await;
        store.claim("b", 2).await.unwrap();
        assert!(matches!(collect(&key, 2, 100).await, Err(FilesError::NotOwner(_))));
        assert_restores(&key, id_at(1), &[1]).await;

        assert_eq!(key.collect(id_at(2), &[], "b", 2, at(100), KEEP_MS_DEFAULT).await, Ok(None));
        assert_eq!(key.history(id_at(2), None, at(2), KEEP_MS_DEFAULT).await.unwrap().len(), 1);
        assert_restores(&key, id_at(2), &[2]).await;
    })
    .await;
}

#[tokio::test]
async fn a_directory_that_was_never_claimed_is_an_error_and_not_an_empty_store() {
    let parent = scratch();
    let mount_point = scratch();
    for root in [&parent.path().join("a b/store"), mount_point.path()] {
        let store = in_directory(root);
        let existed = root.exists();
        let key = store.key("", "k");
        assert_store_error(key.largest().await, "no such store");
        assert_store_error(key.history(id_at(1), None, at(1), 0).await, "no such store");
        assert_store_error(key.copy(None, new_save(id_at(1), Resume, None)).await, "no such store");
        assert_store_error(store.probe("drone").await, "no such store");
        assert_store_error(store.check_owner("a", 1).await, "no such store");
        assert_eq!(fs::read_dir(root).map(Iterator::count).ok(), existed.then_some(0));

        store.claim("a", 1).await.unwrap();
        assert_eq!(key.largest().await, Ok(None));
        let private = if existed { root.join("keys") } else { root.to_owned() };
        assert_eq!(fs::metadata(private).unwrap().permissions().mode() & 0o777, 0o700);
    }
}

#[tokio::test]
async fn a_file_that_cannot_be_examined_fails_the_listing() {
    let root = scratch();
    let key = claimed_key(&in_directory(root.path())).await;
    save_at(&key, [1, 2]).await;
    let folder = fs::read_dir(root.path().join("keys")).unwrap().next().unwrap().unwrap().path();
    let newest = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).max().unwrap();
    fs::remove_file(&newest).unwrap();
    std::os::unix::fs::symlink(&newest, &newest).unwrap();
    assert_store_error(key.largest().await, "Too many levels of symbolic links");
}

#[tokio::test]
async fn each_fault_has_a_short_error_that_names_its_cause() {
    let s3 = S3::start().await;
    let store = on_s3(&s3);
    let key = claimed_key(&store).await;
    save_at(&key, [1]).await;
    for (fault, cause) in [
        (Fault::Denied, "access denied (403 AccessDenied)"),
        (Fault::Full, "the store is full (507 InsufficientStorage)"),
        (Fault::Down, "cannot connect to 127.0.0.1:"),
        (
            Fault::Refuses(400, "ExpiredToken"),
            "the credentials have expired or are invalid (400 ExpiredToken)",
        ),
        (
            Fault::Refuses(400, "KMS.DisabledException"),
            "the bucket's encryption key cannot be used (400 KMS.DisabledException); the server says",
        ),
        (
            Fault::Refuses(429, "TooManyRequests"),
            "the store limits the rate of requests (429 TooManyRequests); the server says",
        ),
        (
            Fault::Refuses(400, "RequestTimeout"),
            "request refused (400 RequestTimeout); the server says \"The request is refused.\", at",
        ),
    ] {
        s3.set_fault(Some(fault));
        let requests = s3.requests();
        let failed = store.stats().failed_requests;
        let message = assert_store_error(store.probe("drone").await, cause);
        assert!(s3.requests() - requests <= 3 && store.stats().failed_requests == failed + 1);
        let secrets = s3.variables().into_iter().filter(|(name, _)| name.contains("KEY"));
        assert!(secrets.into_iter().all(|(_, secret)| !message.contains(&secret)), "{message}");
        if fault != Fault::Full {
            assert_store_error(store.owner().await, cause);
            assert_store_error(key.largest().await, cause);
            assert_store_error(key.history(id_at(1), None, at(1), 0).await, cause);
        }
    }
    s3.set_fault(Some(Fault::Slow(Duration::from_millis(20))));
    assert_restores(&key, id_at(1), &[1]).await;
}

#[tokio::test]
async fn a_transient_error_is_retried_whatever_its_status() {
    let s3 = S3::start().await;
    let store = on_s3(&s3);
    let key = claimed_key(&store).await;
    save_at(&key, [1]).await;
    let manifest = ObjectName { save: id_at(1), part: 0 };
    let whole = key.get(manifest, None).await.unwrap();
    for (status, code) in [
        (400, "RequestTimeout"),
        (409, "OperationAborted"),
        (409, "ConditionalRequestConflict"),
        (403, "SlowDown"),
        (200, "InternalError"),
    ] {
        let refuse_one = || s3.set_fault(Some(Fault::RefusesOne(status, code)));
        refuse_one();
        store.probe(code).await.unwrap();
        assert!(s3.objects().await.iter().any(|(name, _)| name.ends_with(code)), "{code}");
        refuse_one();
        assert_eq!(key.list().await.unwrap().len(), 1, "{code}");
        refuse_one();
        assert!(key.get(manifest, None).await.unwrap() == whole, "{code}");
        refuse_one();
        assert_eq!(key.get(manifest, Some(0..8)).await.unwrap(), whole[..8], "{code}");
    }
    s3.set_fault(Some(Fault::RefusesOne(400, "InvalidArgument")));
    assert_store_error(store.probe("drone").await, "request refused (400 InvalidArgument)");
    s3.set_fault(Some(Fault::Refuses(200, "InternalError")));
    let requests = s3.requests();
    assert_store_error(store.probe("drone").await, "the store has failed (500 InternalError)");
    assert!(s3.requests() - requests <= 3);
}

#[tokio::test]
async fn a_cut_listing_is_an_error_and_not_a_shorter_one() {
    let s3 = S3::start().await;
    let store = on_s3(&s3);
    let key = claimed_key(&store).await;
    let cut = "the store cuts a listing";
    for (page, cause) in [
        ("<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>", cut),
        ("<ListBucketResult><NextMarker>a</NextMarker></ListBucketResult>", cut),
        (
            "<ListBucketResult><IsTruncated> True </IsTruncated><NextContinuationToken/></ListBucketResult>",
            cut,
        ),
        // Every page would be this one.
        ("<ListBucketResult><NextContinuationToken>a+b=</NextContinuationToken></ListBucketResult>", cut),
        ("<ListBucketResult><IsTruncated>false</IsTruncated>", ""),
    ] {
        s3.set_fault(Some(Fault::Lists(page)));
        assert_store_error(key.largest().await, cause);
        assert_store_error(store.owner().await, cause);
    }
    let last =
        "<ListBucketResult><IsTruncated>false</IsTruncated><NextMarker>a</NextMarker></ListBucketResult>";
    s3.set_fault(Some(Fault::Lists(last)));
    assert_eq!(key.list().await.unwrap(), []);
}

#[tokio::test]
async fn only_a_bucket_that_requires_checksums_gets_them() {
    for fault in [Fault::RequiresChecksums, Fault::RefusesChecksums] {
        let s3 = S3::start().await;
        s3.set_fault(Some(fault));
        let key = claimed_key(&on_s3(&s3)).await;
        save_at(&key, [1]).await;
        assert_restores(&key, id_at(1), &[1]).await;
    }
}

#[tokio::test]
async fn a_wrong_secret_or_bucket_is_not_taken_for_damage() {
    let s3 = S3::start().await;
    let wrong_secret = Store::open_with(&s3.url(), variables_with(&s3, "AWS_SECRET_ACCESS_KEY", "wrong"));
    let wrong_bucket = Store::open_with(&format!("s3://absent/{}", "long/".repeat(60)), s3.variables());
    for (store, cause) in [(wrong_secret, "access denied (403 "), (wrong_bucket, "no such bucket")] {
        let key = store.unwrap().key("", "k");
        assert_store_error(key.largest().await, cause);
        assert_store_error(key.history(id_at(1), None, at(1), 0).await, cause);
    }
}

#[tokio::test]
async fn a_web_server_is_not_taken_for_an_empty_store() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let variables = variables_for(&format!("http://{}", listener.local_addr().unwrap()), "true");
    tokio::spawn(async move {
        for status in ["200 OK", "404 Not Found"] {
            let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
            while !lines.next_line().await.unwrap().unwrap().is_empty() {}
            let response = format!("HTTP/1.1 {status}\r\nconnection: close\r\n\r\n<html></html>");
            lines.get_mut().write_all(response.as_bytes()).await.unwrap();
        }
    });
    let key = Store::open_with("s3://bucket", variables).unwrap().key("", "k");
    assert_store_error(key.largest().await, "the response is not an S3 listing");
    assert_store_error(key.history(id_at(1), None, at(1), 0).await, "request refused (404");
}

#[tokio::test]
#[ignore = "waits for the timeout of 15 s"]
async fn a_silent_store_gives_an_error_after_one_timeout() {
    let reads = S3::start().await;
    let writes = S3::start().await;
    reads.set_fault(Some(Fault::HoldGets));
    writes.set_fault(Some(Fault::HoldPuts));
    let reader = on_s3(&reads);
    let writer = on_s3(&writes);
    let began = Instant::now();
    let (read, written) = tokio::join!(reader.owner(), writer.probe("drone"));
    assert_store_error(read, "no response for 15 s");
    assert_store_error(written, "no response for");
    assert!(began.elapsed() < Duration::from_secs(25));
}

#[tokio::test]
#[ignore = "outlasts the timeout of 15 s"]
async fn an_upload_that_waits_in_buffers_is_busy_and_not_taken_for_a_silent_store() {
    let s3 = S3::start().await;
    let store = on_s3(&s3);
    let key = claimed_key(&store).await;
    let blocks = Vec::from_iter(0..16);
    s3.set_fault(Some(Fault::HoldPuts));
    let release = async {
        tokio::time::sleep(Duration::from_secs(20)).await;
        assert!(store.is_busy());
        s3.set_fault(None);
    };
    tokio::join!(save_blocks(&key, new_save(id_at(1), End, None), &blocks), release).0.unwrap();
    assert!(!store.is_busy());
}

#[tokio::test]
async fn a_held_write_arrives_after_its_client_is_gone() {
    let s3 = S3::start().await;
    let until_held = async |count| {
        while s3.held() != count {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    s3.set_fault(Some(Fault::HoldPuts));
    let store = on_s3(&s3);
    tokio::select! {
        result = store.probe("drone") => panic!("{result:?}"),
        () = until_held(1) => {}
    }
    assert_eq!(s3.objects().await, []);
    s3.set_fault(Some(Fault::Down));
    until_held(0).await;
    assert_eq!(s3.objects().await, [("probes/drone".to_owned(), s3.uploaded_bytes())]);
}

#[tokio::test]
async fn keys_with_odd_names_share_nothing() {
    let long = ["x".repeat(500), "x".repeat(501), "ü".repeat(200)];
    let names = ["", ".", "..", "../../owners", "a", "A", "a/", "a/b", "a_b", "a%2Fb", "a\0\n", "a#1", "ab"];
    let names = names.into_iter().chain(long.iter().map(String::as_str));
    let keys: Vec<_> = names.map(|name| ("", name)).chain([("a", ""), ("a", "b"), ("a/", "b")]).collect();
    on_both_kinds(async |store| {
        store.claim("a", 1).await.unwrap();
        for (hour, (namespace, name)) in (1..).zip(&keys) {
            let key = store.key(namespace, name);
            assert_eq!(key.largest().await, Ok(None), "{name:?}");
            let save = key.copy(None, new_save(id_at(hour), Resume, None)).await.unwrap();
            assert_eq!(key.largest().await, Ok(Some(save)), "{name:?}");
        }
    })
    .await;
}

/// These names are a stored format.
#[tokio::test]
async fn objects_have_the_documented_names() {
    let s3 = S3::start().await;
    let store = on_s3(&s3);
    store.claim("a", 1).await.unwrap();
    store.probe("drone").await.unwrap();
    save_blocks(&store.key("ns", "doc/7"), new_save(id_at(2), End, None), &Vec::from_iter(0..65))
        .await
        .unwrap();
    let hash = blake3::hash(b"\x02\0\0\0\0\0\0\0nsdoc/7").to_hex();
    let save =
        format!("keys/doc_7-{}/00000000000000000001-00000000000000000002-00000001728007200000", &hash[..32]);
    let (names, sizes): (Vec<_>, Vec<_>) = s3.objects().await.into_iter().unzip();
    assert_eq!(names, [&save, &format!("{save}.1"), "owners/00000000000000000001-a", "probes/drone"]);
    assert_eq!(store.stats().uploaded_bytes, sizes.iter().sum::<u64>());
}

#[tokio::test]
async fn a_damaged_largest_save_is_an_error_and_never_an_older_one() {
    let s3 = S3::start().await;
    let key = claimed_key(&on_s3(&s3)).await;
    save_at(&key, [9, 10]).await;
    let newest = objects(&s3).await.pop().unwrap().1;
    // Neither the pack of an unfinished save nor a foreign object is a save.
    let folder = newest.rsplit_once('/').unwrap().0;
    for name in [&format!("{:020}-{:020}-{:020}.1", 1, 11, at(11)), "2-2-2", "notes.txt"] {
        s3.put(&format!("{folder}/{name}"), vec![1]).await;
    }
    assert_eq!(key.largest().await.unwrap().unwrap().id, id_at(10));
    let whole = s3.get(&newest).await;
    for length in [60, 1, 0] {
        s3.put(&newest, whole[..length].to_vec()).await;
        let result = key.largest().await;
        assert!(matches!(result, Err(FilesError::Damaged(_))), "{length} bytes: {result:?}");
    }
}

#[tokio::test]
async fn the_history_has_recent_daily_and_displaced_saves() {
    let ends = |hours: &[u64]| hours.iter().map(|&hour| (hour, End)).collect::<Vec<_>>();
    let displaced_by = |kind| vec![(1, End), (2, End), (3, kind), (4, End)];
    let twice_daily = ends(&Vec::from_iter((0..20).map(|n| 6 + 12 * n)));
    // The saves by their hours, the hour of the question, and the history.
    let table: &[(_, u64, &[u64])] = &[
        (ends(&Vec::from_iter(1..=14)), 14, &[14, 13, 12, 11, 10, 9, 8, 7, 6, 5, 4, 3, 2, 1]),
        (ends(&Vec::from_iter(1..=14)), 27, &[14, 13, 12, 11, 10, 9, 8, 7, 6, 5, 4, 3]),
        (ends(&[1, 2, 3]), 25, &[3, 2, 1]),
        (ends(&[1, 2, 3]), 26, &[3, 2]),
        (ends(&[1, 2, 3]), 9000, &[3]),
        (twice_daily.clone(), 234, &[234, 222, 210, 186, 162, 138, 114, 90, 66]),
        (twice_daily, 240, &[234, 222, 210, 186, 162, 138, 114, 90]),
        // After a month without a save, the old state is kept for a week from the last midnight.
        (ends(&[1, 725, 726]), 720 + 167, &[726, 1]),
        (ends(&[1, 725, 726]), 720 + 168, &[726]),
        (displaced_by(Restore), 3 + 167, &[4, 3, 2]),
        (displaced_by(Import), 3 + 167, &[4, 3, 2]),
        (displaced_by(Resume), 3 + 167, &[4, 3, 2]),
        (displaced_by(Restore), 3 + 168, &[4]),
        (vec![(1, End), (30, End), (31, Delete)], 31, &[31]),
        (displaced_by(Delete), 4, &[4, 3]),
    ];
    let root = scratch();
    let store = in_directory(root.path());
    store.claim("a", 1).await.unwrap();
    for (row, (saves, now_hour, expected)) in table.iter().enumerate() {
        let key = store.key("", &row.to_string());
        let mut head = None;
        for &(hour, kind) in saves {
            head = Some(key.copy(None, new_save(id_at(hour), kind, head)).await.unwrap().id);
        }
        let history = key.history(head.unwrap(), None, at(*now_hour), KEEP_MS_DEFAULT).await.unwrap();
        let hours: Vec<u64> = history.iter().map(|save| save.id.generation.token).collect();
        assert_eq!(hours, *expected, "row {row}");
    }
}

#[tokio::test]
async fn a_save_is_deleted_an_hour_after_it_has_expired() {
    let s3 = S3::start().await;
    let key = claimed_key(&on_s3(&s3)).await;
    save_at(&key, [1, 2, 5, 6]).await;
    for (now_hour, again_hours, left) in [
        (7, Some(20), &[1, 2, 5, 6][..]),
        (26, Some(1), &[1, 2, 5, 6]),
        (27, Some(3), &[2, 5, 6]),
        (30, None, &[5, 6]),
    ] {
        assert_eq!(collect(&key, 5, now_hour).await, Ok(again_hours.map(|hours| hours * HOUR_MS)));
        assert_eq!(hours(&s3).await, left, "at hour {now_hour}");
    }
}

#[tokio::test]
async fn a_collection_deletes_nothing_unless_it_knows_what_the_kept_saves_need() {
    let s3 = S3::start().await;
    let key = claimed_key(&on_s3(&s3)).await;
    save_at(&key, [1, 2, 30, 31]).await;
    let names = BTreeMap::from_iter(objects(&s3).await);
    assert!(matches!(collect(&key, 32, 33).await, Err(FilesError::Damaged(_))));
    for hour in [31, 30] {
        let whole = s3.get(&names[&hour]).await;
        s3.put(&names[&hour], b"garbled".to_vec()).await;
        assert_eq!(matches!(collect(&key, 31, 33).await, Err(FilesError::Damaged(_))), hour == 31);
        s3.put(&names[&hour], whole).await;
    }
    assert_eq!(hours(&s3).await, [1, 2, 30, 31]);

    s3.delete(&names[&30]).await;
    collect(&key, 31, 33).await.unwrap();
    assert_eq!(hours(&s3).await, [2, 31]);
}

#[tokio::test]
async fn an_overdue_collection_spares_what_a_later_restore_needs() {
    on_both_kinds(async |store| {
        let key = claimed_key(&store).await;
        save_at(&key, [1, 2]).await;
        key.copy(Some(id_at(1)), new_save(id_at(25), Restore, Some(id_at(2)))).await.unwrap();
        collect(&key, 2, 30).await.unwrap();
        assert_restores(&key, id_at(25), &[1]).await;
    })
    .await;
}

#[tokio::test]
async fn after_a_deletion_only_the_tombstone_and_its_marker_are_left() {
    let s3 = S3::start().await;
    let key = claimed_key(&on_s3(&s3)).await;
    save_blocks(&key, new_save(id_at(1), End, None), &Vec::from_iter(0..65)).await.unwrap();
    key.copy(None, new_save(id_at(2), Delete, Some(id_at(1)))).await.unwrap();
    assert_eq!(hours(&s3).await, [1, 1, 2, 2]);
    // A drone collects in a task of its own.
    assert_eq!(tokio::spawn(async move { collect(&key, 2, 3).await }).await.unwrap(), Ok(None));
    assert_eq!(hours(&s3).await, [2, 2]);
}

/// One key, with the record that the log would have of it.
struct Simulation {
    key: KeyStore,
    record: FilesRecord,
    now_ms: u64,
    token: u64,
    /// The blocks of every committed save.
    contents: BTreeMap<SaveId, Vec<u64>>,
}

impl Simulation {
    fn change(&mut self, change: FilesChange) {
        let on_loss = (!matches!(change, FilesChange::Replace { .. })).then_some(OnLoss::Resume);
        let now = ChangeContext {
            now_ms: self.now_ms,
            index: self.token,
            epoch: 1,
            handover: holdfast_types::files::Handover::Complete,
            caller: Some(Home::default()),
            caller_format: Default::default(),
            is_held: true,
            holding: Some(Holding { token: self.token, on_loss, claim_ms: 0 }),
            home: HomeState::Gone,
        };
        assert_eq!(self.record.change(&change, &now), Verdict::Done, "{change:?}");
    }

    /// Runs the collections that fall due until then.
    async fn advance_to(&mut self, now_ms: u64) {
        while let Some(due) = self.record.collection.filter(|due| due.at_ms <= now_ms) {
            self.now_ms = due.at_ms;
            let again_in_ms =
                self.key.collect(due.anchor, &[], "a", 1, due.at_ms, KEEP_MS_DEFAULT).await.unwrap();
            self.change(FilesChange::Collected { anchor: due.anchor, again_in_ms });
        }
        self.now_ms = now_ms;
    }

    fn next_save(&self, kind: SaveKind) -> NewSave {
        let generation = Generation { epoch: 1, token: self.token };
        let head = self.record.head_id();
        new_save(SaveId::next(generation, head, self.now_ms), kind, head)
    }

    fn start_backend(&mut self) {
        self.token += 1;
        self.change(FilesChange::Open { token: self.token, head: self.record.head, continues: false });
    }

    async fn run_backend(&mut self, blocks: &[u64]) {
        self.start_backend();
        let save = save_blocks(&self.key, self.next_save(End), blocks).await.unwrap();
        self.change(FilesChange::Commit { parent: self.record.head_id(), save });
        self.contents.insert(save.id, blocks.to_vec());
    }

    /// A backend's machine is lost, another goes on from the head, and then the first one's save arrives.
    async fn lose_home(&mut self, unsaved: &[u64]) -> SaveId {
        self.start_backend();
        let late = self.next_save(End);
        self.start_backend();
        let save = self.key.copy(late.parent, self.next_save(Resume)).await.unwrap();
        self.change(FilesChange::Commit { parent: late.parent, save });
        self.contents.insert(save.id, self.contents[&late.parent.unwrap()].clone());
        save_blocks(&self.key, late, unsaved).await.unwrap().id
    }

    async fn restore(&mut self, from: SaveId) -> Vec<u64> {
        self.token += 1;
        let save = self.key.copy(Some(from), self.next_save(Restore)).await.unwrap();
        self.change(FilesChange::Replace { parent: self.record.head_id(), save });
        self.contents.insert(save.id, self.contents[&from].clone());
        self.contents[&from].clone()
    }

    async fn history(&self) -> Vec<SaveId> {
        let history =
            self.key.history(self.record.head_id().unwrap(), None, self.now_ms, KEEP_MS_DEFAULT).await;
        history.unwrap().iter().map(|save| save.id).collect()
    }
}

fn bytes_below(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.map(|entry| bytes_below(&entry.unwrap().path())).sum(),
        Err(_) => fs::metadata(path).unwrap().len(),
    }
}

#[tokio::test]
async fn after_a_year_of_saves_every_kept_one_restores_and_little_else_is_stored() {
    let root = scratch();
    let key = claimed_key(&in_directory(root.path())).await;
    let mut year = Simulation {
        key,
        record: FilesRecord::default(),
        now_ms: START_MS,
        token: 0,
        contents: BTreeMap::new(),
    };
    let mut random = StdRng::seed_from_u64(52);
    let mut blocks = Vec::from_iter(0..8);
    let mut worst: f64 = 0.0;
    for day in 0..365 {
        // Nobody uses the key for two weeks in the summer.
        for hour in [9, 13, 17].into_iter().filter(|_| !(200..214).contains(&day)) {
            year.advance_to(at(24 * day + hour) + random.random_range(0..3 * HOUR_MS)).await;
            if hour == 13 && day % 29 == 5 {
                let history = year.history().await;
                blocks = year.restore(history[random.random_range(1..history.len())]).await;
            } else if hour == 13 && day % 100 == 50 {
                let late = year.lose_home(&[random.random(), random.random()]).await;
                assert!(!year.history().await.contains(&late));
            }
            // Like a database, the file changes in its header and in one other place.
            for index in [0, random.random_range(1..blocks.len())] {
                blocks[index] = random.random();
            }
            year.run_backend(&blocks).await;
        }
        year.advance_to(at(24 * day + 23)).await;
        let history = year.history().await;
        let needed: BTreeSet<_> = history.iter().flat_map(|id| &year.contents[id]).collect();
        worst = worst.max(bytes_below(root.path()) as f64 / (needed.len() * BLOCK_BYTES) as f64);
        // Each day tries the oldest save, which has seen most collections, and each tenth day tries all.
        for id in history.iter().rev().take(if day % 10 == 4 { usize::MAX } else { 1 }) {
            assert_restores(&year.key, *id, &year.contents[id]).await;
        }
        assert!(history.len() > 7 || day < 7 || (200..221).contains(&day), "day {day}: {history:?}");
    }
    println!(
        "{} saves; the store held at most {worst:.2} times what the kept ones need",
        year.contents.len()
    );
    assert!(worst <= 2.0);

    year.advance_to(at(24 * 380)).await;
    assert_eq!((year.history().await.len(), year.record.collection), (1, None));
    assert!(bytes_below(root.path()) <= 2 * (blocks.len() * BLOCK_BYTES) as u64);
}
