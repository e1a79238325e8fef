//! Backups of running replicas, and new clusters made from them.

use crate::common::replicas::{
    Cluster, DEADLINE, acquire, beat, change_members, drone, end, hold, propose, take,
};
use holdfast_keys::{RenewKey, RenewOutcome};
use holdfast_raft_store::restore::{INDEX_JUMP, RestoreError, RestoreOptions, restore};
use holdfast_raft_store::{MemberChange, MemberError, Store};
use holdfast_state::access::AccessReads;
use holdfast_state::alarms::{AlarmCommand, AlarmCounts, AlarmReads};
use holdfast_state::backends::{BackendReads, DroneReads, SubdomainRecord};
use holdfast_state::certificates::{CertificateReads, TlsCommand, Validity};
use holdfast_state::drones::{FromDrone, Renew};
use holdfast_state::entry::{Outcome, Refusal};
use holdfast_state::files::{FileReads, FilesAction, FilesCommand};
use holdfast_state::kept::{KeptReads, StartQueue};
use holdfast_state::log::Command;
use holdfast_state::machines::{Join, MachineCommand, MachineReads};
use holdfast_state::starts::{Start, Starter};
use holdfast_state::templates::{Template, TemplateCounts, TemplateReads, Trial, VersionReads};
use holdfast_tables::{ReadState, Table};
use holdfast_types::machine::{MachineRole, ProgramToken};
use holdfast_types::{
    AccessGrant, AccessRole, BackendStatus, DroneCondition, DroneId, FencingToken, FilesCondition, KeyConfig,
    KeyName, SecretText,
};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::io::AsyncWriteExt;

/// A backup of a member, as a file.
pub async fn save(store: &Store, file: &Path) -> holdfast_raft_store::backup_file::Summary {
    let mut backup = store.backup().await.unwrap();
    let mut out = tokio::fs::File::create(file).await.unwrap();
    while let Some(bytes) = backup.chunks.recv().await {
        out.write_all(&bytes.unwrap()).await.unwrap();
    }
    out.sync_all().await.unwrap();
    holdfast_raft_store::backup_file::inspect(std::fs::File::open(file).unwrap()).unwrap()
}

fn rows(file: &Path) -> Vec<holdfast_raft_store::backup_file::Row> {
    let mut reader =
        holdfast_raft_store::backup_file::Reader::open(std::fs::File::open(file).unwrap()).unwrap();
    let mut all = Vec::new();
    while let Some(rows) = reader.next_rows().unwrap() {
        all.extend(rows);
    }
    all
}

pub fn options(file: &Path, cluster: &Cluster) -> RestoreOptions {
    RestoreOptions {
        lease: None,
        max_ttl_ms: None,
        file: file.to_owned(),
        data_dir: cluster.data_dir(1),
        peer_addr: cluster.dialled[&1].to_string(),
        member_id: 1,
        above_token: 0,
        quarantine_ms: 0,
        admin_digest: None,
        keeps_admins: false,
    }
}

/// A cluster of one member and the id of its drone, whose session is `s1`.
async fn single() -> (Cluster, DroneId) {
    let mut cluster = Cluster::plan_members(1, 10_000);
    cluster.form().await;
    let drone_id = drone(cluster.store(1), "s1").await;
    (cluster, drone_id)
}

/// Returns the backup of member 1, which is deleted when the cluster is dropped.
async fn back_up_and_stop(cluster: &mut Cluster) -> PathBuf {
    let file = cluster.dir.path().join("backup");
    save(cluster.store(1), &file).await;
    cluster.stop_all().await;
    file
}

/// Restores a backup as a cluster of one member, and starts it.
async fn restore_single(file: &Path) -> Cluster {
    let mut cluster = Cluster::plan_members(1, 10_000);
    restore(&options(file, &cluster)).await.unwrap();
    cluster.open(1).await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_are_of_one_instant_and_the_same_on_every_member() {
    let mut cluster = Cluster::start(10_000).await;
    let drone_id = drone(cluster.store(1), "s1").await;
    hold(cluster.store(2), drone_id, "k", 2_000, 1_000).await;
    let stop = Arc::new(AtomicBool::new(false));
    // Changes the number of keys all the time: a backup that saw two instants would not count right.
    let store = cluster.store(1).clone();
    let stopped = stop.clone();
    let writer = tokio::spawn(async move {
        let mut n = 0;
        while !stopped.load(Ordering::Relaxed) {
            n += 1;
            beat(&store, drone_id, "s1").await;
            hold(&store, drone_id, &format!("w{n}-"), 20, 100).await;
        }
        n
    });
    let mut indexes = Vec::new();
    for round in 0..4 {
        for (id, store) in &cluster.stores {
            store.linearizable(DEADLINE).await.unwrap();
            let summary = save(store, &cluster.dir.path().join(format!("{round}-{id}"))).await;
            assert!(summary.keys_held >= 2_000 && summary.backends_live == summary.keys_held);
            indexes.push(summary.index);
        }
    }
    stop.store(true, Ordering::Relaxed);
    let rounds = writer.await.unwrap();
    assert!(rounds > 1 && indexes.first() < indexes.last(), "{indexes:?}");
    let written = (1..=rounds).flat_map(|round| (0..20).map(move |n| format!("ba-w{round}-{n}")));
    let backends = (0..2_000).map(|n| format!("ba-k{n}")).chain(written).collect();
    end(cluster.store(1), drone_id, backends).await;
    // The leader's own ticks can come between the backups, which are then made again.
    let all = loop {
        let index = propose(cluster.store(1), Command::Tick).await.index;
        let back_up = async |(id, store): (&u64, &Store)| {
            store.wait_applied(index, DEADLINE).await.unwrap();
            let progress = store.local().view.progress().unwrap();
            let file = cluster.dir.path().join(format!("still-{id}"));
            let summary = save(store, &file).await;
            (summary.index == index).then(|| {
                assert_eq!((summary.state_checksum, summary.keys_held), (progress.checksum, 0));
                rows(&file)
            })
        };
        let made = futures::future::join_all(cluster.stores.iter().map(back_up)).await;
        if let Some(all) = made.into_iter().collect::<Option<Vec<_>>>() {
            break all;
        }
    };
    assert!(all.windows(2).all(|pair| pair[0] == pair[1]), "two members' backups of one index differ");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_abandoned_backup_ends_and_frees_its_place() {
    let mut cluster = Cluster::start(10_000).await;
    let drone_id = drone(cluster.store(1), "s1").await;
    hold(cluster.store(1), drone_id, "k", 1_000, 4_000).await;
    let store = cluster.store(1);
    let first = store.backup().await.unwrap();
    let second = store.backup().await.unwrap();
    assert!(store.backup().await.unwrap_err().to_string().contains("backups are in progress"));
    drop(first);
    // The place is free as soon as its thread has noticed.
    let began = Instant::now();
    while store.backup().await.is_err() {
        assert!(began.elapsed() < DEADLINE, "the place of an abandoned backup is never given free");
        tokio::task::yield_now().await;
    }
    drop(second);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_cluster_waits_one_expiry_and_continues_above_old_tokens() {
    let mut old = Cluster::plan(10_000);
    old.lease = "renew=1s,soft=2s,hard=3s,expiry=4s".parse().unwrap();
    old.form().await;
    let drone_id = drone(old.store(1), "s1").await;
    hold(old.store(1), drone_id, "k", 300, 10).await;
    let file = old.dir.path().join("backup");
    let leader = old.leader().await;
    let backup = save(old.store(leader), &file).await;
    assert_eq!((backup.keys_held, backup.backends_live, backup.drones), (300, 300, 1));
    // Held when the old cluster ends, and the backup does not know of it.
    beat(old.store(1), drone_id, "s1").await;
    let later = take(old.store(1), drone_id, "s1", acquire("later", "ba-later", drone_id, 10)).await;
    let old_secret = old.store(1).local().view.cluster().unwrap().unwrap().token_secret;
    old.stop_all().await;

    let mut new = Cluster::plan(10_000);
    new.lease = old.lease;
    let restored = restore(&options(&file, &new)).await.unwrap();
    assert!(restored.index >= backup.made_at * 1000, "{restored:?}");
    assert_eq!(restored.quarantine_ms, 4_000);
    new.open(1).await;
    let began = Instant::now();
    let drone_id_again = drone(new.store(1), "s2").await;
    assert_eq!(drone_id_again, drone_id, "a drone keeps its number");
    let at_once = propose(new.store(1), acquire("later", "ba-new", drone_id, 10)).await.outcome;
    assert!(matches!(at_once, Outcome::Refused(Refusal::Restored { .. })), "{at_once:?}");
    new.add(2..=3).await;
    let cluster = new.store(2).linearizable(DEADLINE).await.unwrap().view.cluster().unwrap().unwrap();
    assert!(cluster.cluster_id == restored.cluster_id && cluster.cluster_id != backup.cluster_id);
    assert!(cluster.token_secret != old_secret && cluster.lease == old.lease);
    let progress = new.store(2).local().view.progress().unwrap();
    assert_eq!(progress.keys_held, 0);
    assert!(progress.cluster_time_ms >= backup.cluster_time, "cluster time never falls");
    let known = new.store(2).local().view.backend("ba-k0").unwrap().unwrap();
    assert_eq!(known.state().status(), BackendStatus::Terminated);

    // Neither what the backup knows nor what it does not can be renewed.
    let keys = vec![
        RenewKey { id: "ba-k0".into(), token: None },
        RenewKey { id: "ba-later".into(), token: Some(later.token) },
    ];
    let renew = Command::Batch(vec![FromDrone::Renew(Renew { drone_id, keys })]);
    let refused = Outcome::Renewed(vec![RenewOutcome::NotHolder, RenewOutcome::Unknown]);
    assert_eq!(propose(new.store(3), renew).await.outcome, Outcome::Batch(vec![refused]));

    let taken = loop {
        beat(new.store(1), drone_id, "s2").await;
        let answer = propose(new.store(1), acquire("later", "ba-new", drone_id, 10)).await;
        match answer.outcome {
            Outcome::Refused(Refusal::Restored { wait_ms }) => {
                assert!((1..=4_000).contains(&wait_ms));
            }
            Outcome::Refused(Refusal::NoDrone) => {}
            Outcome::Acquired(holder) => break holder,
            other => panic!("{other:?}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    assert!(began.elapsed() >= Duration::from_millis(3_500), "{:?}", began.elapsed());
    assert!(taken.token > later.token && taken.token > FencingToken(backup.index + INDEX_JUMP));
    // A backend's id is never used again, also after a restore.
    let again = propose(new.store(2), acquire("k0", "ba-k0", drone_id, 10)).await.outcome;
    assert_eq!(again, Outcome::Refused(Refusal::BackendIdUsed("ba-k0".into())));
    beat(new.store(2), drone_id, "s2").await;
    for n in 0..100 {
        let command = acquire(&format!("k{n}"), &format!("ba-again-{n}"), drone_id, 10);
        take(new.store(2), drone_id, "s2", command).await;
    }
    new.agree().await;
    // It continues after a restart, and its own backup can be restored again.
    let second = save(new.store(3), &new.dir.path().join("second")).await;
    assert_eq!(second.cluster_id, cluster.cluster_id);
    new.stop_all().await;
    new.open_all().await;
    let view = new.store(1).linearizable(DEADLINE).await.unwrap().view;
    assert!((0..100).all(|n| view.backend(&format!("ba-again-{n}")).unwrap().is_some()));
    new.stop_all().await;
}

/// The backup can't know which access tokens were revoked after it was made.
#[tokio::test(flavor = "multi_thread")]
async fn a_restore_brings_back_no_administrator_unasked() {
    let mut old = Cluster::plan_members(1, 10_000);
    old.form().await;
    for (name, role, expires_in_ms) in [
        ("bootstrap", AccessRole::Admin, None),
        ("brief", AccessRole::Admin, Some(3_600_000)),
        ("ci", AccessRole::Connect, Some(3_600_000)),
        ("proxies", AccessRole::Proxy, None),
    ] {
        let grant = AccessGrant { role, drone: None, namespace: None };
        let create = Command::CreateAccessToken {
            digest: format!("hash of {name}"),
            name: name.to_owned(),
            grant,
            expires_in_ms,
            templates: None,
        };
        assert_eq!(propose(old.store(1), create).await.outcome, Outcome::Done);
    }
    let file = back_up_and_stop(&mut old).await;

    let new_secret = || Some("new hash".to_owned());
    for (admin_digest, keeps_admins, kept) in [
        (None, false, &["ci", "proxies"][..]),
        (None, true, &["bootstrap", "brief", "ci", "proxies"]),
        (new_secret(), true, &["brief", "ci", "proxies"]),
        (new_secret(), false, &["ci", "proxies"]),
    ] {
        let mut new = Cluster::plan_members(1, 10_000);
        let is_new = admin_digest.is_some();
        let options = RestoreOptions { admin_digest, keeps_admins, ..options(&file, &new) };
        let mut restored = restore(&options).await.unwrap().access_tokens;
        restored.sort_unstable();
        assert_eq!(restored, kept);
        if !is_new || keeps_admins {
            continue;
        }
        new.open(1).await;
        let view = new.store(1).linearizable(DEADLINE).await.unwrap().view;
        let admins: Vec<_> = view.access_tokens().unwrap();
        let admins: Vec<_> = admins.iter().filter(|(_, token)| token.grant == AccessGrant::ADMIN).collect();
        assert_eq!((admins.len(), admins[0].0.as_str(), admins[0].1.expires_at_ms), (1, "new hash", None));
        new.stop_all().await;
    }
}

/// A restore drops the index of names, and the next token that is created rebuilds it.
#[tokio::test(flavor = "multi_thread")]
async fn the_name_of_a_restored_access_token_is_still_taken() {
    let create = |name: &str, digest: &str| Command::CreateAccessToken {
        digest: digest.into(),
        name: name.into(),
        grant: AccessGrant { role: AccessRole::Connect, drone: None, namespace: None },
        expires_in_ms: None,
        templates: None,
    };
    let (mut old, _) = single().await;
    assert_eq!(propose(old.store(1), create("ci", "first")).await.outcome, Outcome::Done);
    let file = back_up_and_stop(&mut old).await;
    assert!(rows(&file).iter().any(|row| row.table == Table::AccessTokenNames));

    let mut new = restore_single(&file).await;
    drone(new.store(1), "s2").await;
    let taken = Outcome::Refused(Refusal::AccessTokenExists("ci".into()));
    for (command, expected) in [
        (create("ci", "second"), taken.clone()),
        (create("web", "third"), Outcome::Done),
        (create("ci", "second"), taken),
        (Command::RevokeAccessToken { name: "ci".into() }, Outcome::Updated(true)),
        (create("ci", "second"), Outcome::Done),
    ] {
        assert_eq!(propose(new.store(1), command).await.outcome, expected);
    }
    let names = new.store(1).local().view.0.scan(Table::AccessTokenNames, &[], None, 9).unwrap();
    assert_eq!(names, [(b"ci".to_vec(), b"second".to_vec()), (b"web".to_vec(), b"third".to_vec())]);
    new.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_keeps_templates_rules_and_restrictions_and_starts_nothing_early() {
    let (mut old, drone_id) = single().await;
    let key = |name: &str| KeyConfig { name: name.into(), namespace: String::new(), tag: "v1".into() };
    let keep = |name| Command::Keep { key: key(name), template: Some("t".into()) };
    let allow =
        |name: &str, allow| Command::SetAllowRenew { namespace: String::new(), name: name.into(), allow };
    let start = |name, backend_id: &str| {
        Command::Start(Box::new(Start {
            key: key(name),
            template: "t".into(),
            by: Starter::Leader,
            backend_id: backend_id.into(),
            secret_token: "x".into(),
            candidates: vec![drone_id],
            memory_bytes: 0,
            trial_version: None,
        }))
    };
    let template = Box::new(Template { cluster: "c".into(), ..Template::default() });
    for command in [
        Command::PutTemplate { name: "t".into(), template },
        keep("backs-off"),
        keep("free"),
        keep("held"),
        keep("suspended"),
        allow("suspended", false),
        allow("not-kept", false),
        Command::RevokeKeyTokens {
            namespace: String::new(),
            name: "held".into(),
            user: None,
            issuer: None,
            closes: false,
        },
        Command::CreateAccessToken {
            digest: "hash".into(),
            name: "web".into(),
            grant: AccessGrant { role: AccessRole::Connect, drone: None, namespace: None },
            expires_in_ms: None,
            templates: Some(vec!["t".into()]),
        },
    ] {
        let outcome = propose(old.store(1), command).await.outcome;
        assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
    }
    take(old.store(1), drone_id, "s1", start("held", "ba-1")).await;
    take(old.store(1), drone_id, "s1", start("backs-off", "ba-2")).await;
    end(old.store(1), drone_id, vec!["ba-2".into()]).await;
    let stored = old.store(1).local().view.template("t").unwrap().unwrap();
    let file = back_up_and_stop(&mut old).await;

    let mut new = Cluster::plan_members(1, 10_000);
    assert_eq!(restore(&options(&file, &new)).await.unwrap().kept_keys, 3);
    new.open(1).await;
    drone(new.store(1), "s2").await;
    let view = || new.store(1).local().view;
    let counts = TemplateCounts {
        templates: 1,
        key_rules: 5,
        kept_keys: 4,
        due_starts: 3,
        ..TemplateCounts::default()
    };
    assert_eq!(view().template_counts().unwrap(), counts);
    assert_eq!(
        view().due_keys(StartQueue::Kept, "t", stored.version, 0, 10).unwrap(),
        ["backs-off", "free", "held"].map(key)
    );
    assert_eq!(view().template("t").unwrap(), Some(stored));
    assert_eq!(view().access_token("hash").unwrap().unwrap().templates, Some(vec!["t".into()]));
    assert!(view().key_rules(KeyName { namespace: "", name: "not-kept" }).unwrap().is_suspended);
    let revocations = view().0.scan(Table::KeyRevocations, &[], None, 1).unwrap();
    assert!(revocations.is_empty(), "a row that the counts do not have");
    let early = propose(new.store(1), start("held", "ba-3")).await.outcome;
    assert!(matches!(early, Outcome::Refused(Refusal::Restored { .. })), "{early:?}");
    propose(new.store(1), allow("suspended", true)).await;
    assert_eq!(view().template_counts().unwrap().due_starts, 4);
    new.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_keeps_waiting_and_due_alarms() {
    const AT_MS: u64 = 1_700_000_000_000;
    let (mut old, drone_id) = single().await;
    let key = |name: &str| KeyConfig { name: name.into(), ..KeyConfig::default() };
    let wake =
        |name, at_ms| Command::Alarm(AlarmCommand::Wake { key: key(name), template: "t".into(), at_ms });
    let ring = |wall_ms| Command::Alarm(AlarmCommand::Ring { wall_ms });
    let template = Box::new(Template { cluster: "c".into(), ..Template::default() });
    let put = Command::PutTemplate { name: "t".into(), template };
    for command in [put, wake("free", AT_MS), wake("held", AT_MS), wake("waiting", AT_MS + 1), ring(AT_MS)] {
        propose(old.store(1), command).await;
    }
    let start = Start {
        key: key("held"),
        template: "t".into(),
        by: Starter::Leader,
        backend_id: "ba-1".into(),
        secret_token: "x".into(),
        candidates: vec![drone_id],
        memory_bytes: 0,
        trial_version: None,
    };
    take(old.store(1), drone_id, "s1", Command::Start(Box::new(start))).await;
    let names = ["free", "held", "waiting"];
    let alarms = |store: &Store| {
        names.map(|name| store.local().view.alarm(KeyName { namespace: "", name }).unwrap().unwrap())
    };
    let stored = alarms(old.store(1));
    let file = back_up_and_stop(&mut old).await;

    let mut new = restore_single(&file).await;
    drone(new.store(1), "s2").await;
    let view = || new.store(1).local().view;
    let due = || view().due_keys(StartQueue::Alarms, "t", stored[0].template_id, 0, 10).unwrap();
    assert_eq!(alarms(new.store(1)), stored);
    assert_eq!(
        view().alarm_counts().unwrap(),
        AlarmCounts { alarms: 3, rung: 2, next_at_ms: Some(AT_MS + 1), unsaved: 0 }
    );
    assert_eq!(view().namespace_alarms("").unwrap(), 3);
    assert_eq!(
        view().template_counts().unwrap(),
        TemplateCounts { templates: 1, ..TemplateCounts::default() }
    );
    assert_eq!(due(), ["free", "held"].map(key));
    propose(new.store(1), ring(AT_MS + 1)).await;
    assert_eq!(due(), names.map(key));
    new.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_keeps_machines_and_drops_join_tokens() {
    let (mut old, _) = single().await;
    let machine = |command| Command::Machine(Box::new(command));
    let create = machine(MachineCommand::CreateJoinToken {
        digest: "j1".into(),
        name: "first".into(),
        roles: [MachineRole::Drone].into(),
        controllers: 0,
        expires_in_ms: 3_600_000,
    });
    let join = |name: &str| {
        machine(MachineCommand::Join(Join {
            join_token: "j1".into(),
            digest: name.into(),
            name: name.into(),
            address: "10.0.0.1".into(),
            cluster: "c".into(),
            roles: [MachineRole::Drone].into(),
            tokens: vec![(ProgramToken::Drone, format!("{name}-drone"))],
        }))
    };
    for command in [create, join("one")] {
        assert_eq!(propose(old.store(1), command).await.outcome, Outcome::Updated(true));
    }
    let stored = old.store(1).local().view.machine("one").unwrap().unwrap();
    let file = back_up_and_stop(&mut old).await;

    let mut new = restore_single(&file).await;
    drone(new.store(1), "s2").await;
    let view = || new.store(1).local().view;
    let has_token = || view().access_tokens().unwrap().iter().any(|(digest, _)| digest == "one-drone");
    assert_eq!(view().machine("one").unwrap(), Some(stored));
    assert!(has_token());
    assert!(view().join_tokens().unwrap().is_empty());
    assert_eq!(propose(new.store(1), join("two")).await.outcome, Outcome::Refused(Refusal::JoinTokenUnknown));
    propose(new.store(1), machine(MachineCommand::Remove { digest: "one".into() })).await;
    assert!(!has_token());
    new.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_keeps_versions_and_leaves_a_trial_to_the_next_start() {
    let (mut old, drone_id) = single().await;
    let template = Box::new(Template { cluster: "c".into(), ..Template::default() });
    propose(old.store(1), Command::PutTemplate { name: "t".into(), template: template.clone() }).await;
    propose(old.store(1), Command::TryTemplate { name: "t".into(), template, key: None, watch_ms: 1 }).await;
    let trial = old.store(1).local().view.trial("t").unwrap().unwrap();
    let start = Start {
        key: KeyConfig { name: "k".into(), ..KeyConfig::default() },
        template: "t".into(),
        by: Starter::Connect { is_generated: false },
        backend_id: "ba-1".into(),
        secret_token: "x".into(),
        candidates: vec![drone_id],
        memory_bytes: 100,
        trial_version: Some(trial.version),
    };
    take(old.store(1), drone_id, "s1", Command::Start(Box::new(start))).await;
    let running = Trial { backend_id: Some("ba-1".into()), ..trial.clone() };
    assert_eq!(old.store(1).local().view.trial("t").unwrap(), Some(running));
    let versions = old.store(1).local().view.template_versions("t").unwrap();
    assert_eq!(versions.len(), 2);
    let file = back_up_and_stop(&mut old).await;

    let mut new = restore_single(&file).await;
    drone(new.store(1), "s2").await;
    let view = || new.store(1).local().view;
    assert_eq!(view().template_versions("t").unwrap(), versions);
    assert_eq!(view().trial("t").unwrap(), Some(trial));
    assert_eq!(view().drone(drone_id).unwrap().unwrap().scheduling().declared_bytes, 0);
    new.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_keeps_certificates_and_their_schedule() {
    let (mut old, _) = single().await;
    let validity = Validity { not_before_ms: 0, not_after_ms: 1 };
    let install =
        TlsCommand::Install { names: ["a.test".into()].into(), pem: SecretText::new("pem"), validity };
    propose(old.store(1), Command::Tls(Box::new(install))).await;
    let stored = |store: &Store| {
        let view = store.local().view;
        let tables = [Table::TlsNames, Table::TlsPems, Table::TlsDue];
        (view.tls_settings().unwrap(), tables.map(|table| view.0.scan(table, &[], None, 9).unwrap()))
    };
    let before = stored(old.store(1));
    assert_eq!(before.0.own_names, 1);
    let file = back_up_and_stop(&mut old).await;

    let mut new = restore_single(&file).await;
    assert_eq!(stored(new.store(1)), before);
    new.stop_all().await;
}

/// Two restores of one backup are two clusters, and the members that are added to one have its very rows.
#[tokio::test(flavor = "multi_thread")]
async fn two_restores_of_one_backup_never_mix_and_added_members_agree() {
    let mut old = Cluster::start(10_000).await;
    let drone_id = drone(old.store(1), "s1").await;
    hold(old.store(1), drone_id, "a", 50, 10).await;
    let file = back_up_and_stop(&mut old).await;

    let mut new = Cluster::plan(10_000);
    let mut twin = Cluster::plan(10_000);
    let first = restore(&options(&file, &new)).await.unwrap();
    let second = restore(&options(&file, &twin)).await.unwrap();
    assert_ne!(first.cluster_id, second.cluster_id);
    new.open(1).await;
    twin.open(1).await;
    drone(new.store(1), "s2").await;
    let add = MemberChange::Add { peer_addr: twin.dialled[&1].to_string() };
    let refused = change_members(new.store(1), add).await;
    assert!(matches!(&refused, Err(MemberError::Named { member: 1, .. })), "{refused:?}");
    twin.stop_all().await;
    new.add(2..=3).await;
    for _ in 0..140 {
        beat(new.store(1), drone_id, "s2").await;
    }
    new.agree().await;
    // The leader may append an entry of its own between two backups: those of one index are compared.
    let all = loop {
        let mut all = Vec::new();
        for (id, store) in &new.stores {
            let file = new.dir.path().join(format!("backup-{id}"));
            all.push((save(store, &file).await.index, rows(&file)));
        }
        if all.iter().all(|(index, _)| *index == all[0].0) {
            break all;
        }
    };
    for (_, rows) in &all[1..] {
        let differs = rows.iter().zip(&all[0].1).find(|(one, other)| one != other);
        assert_eq!(differs, None);
        assert_eq!(rows.len(), all[0].1.len());
    }
    new.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_keeps_backends_and_subdomains_with_their_namespace() {
    let mut old = Cluster::start(10_000).await;
    let drone_id = drone(old.store(1), "s1").await;
    let Command::Acquire(mut shop) = acquire("k", "ba-shop", drone_id, 10) else { unreachable!() };
    shop.key.namespace = "a".into();
    shop.spawn.as_mut().unwrap().subdomain = Some("shop".into());
    take(old.store(1), drone_id, "s1", Command::Acquire(shop)).await;
    let file = old.dir.path().join("backup");
    let leader = old.leader().await;
    save(old.store(leader), &file).await;
    old.stop_all().await;
    for _ in 0..2 {
        let mut new = Cluster::plan(10_000);
        restore(&RestoreOptions { max_ttl_ms: Some(3_600_000), ..options(&file, &new) }).await.unwrap();
        new.open(1).await;
        drone(new.store(1), "s2").await;
        let (listed, _) = new.store(1).local().view.backends_of("a", "", None, 10).unwrap().unwrap();
        assert_eq!(listed.len(), 1);
        save(new.store(1), &file).await;
        new.stop_all().await;
        let subdomain = rows(&file).into_iter().find(|row| row.table == Table::SuppliedIds).unwrap();
        let record: SubdomainRecord = holdfast_tables::codec::decode(&subdomain.value).unwrap();
        assert_eq!((&subdomain.key[..], &*record.namespace, record.backends), (&b"shop.c"[..], "a", 1));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_with_a_shorter_lease_waits_for_the_backups_ceiling() {
    let mut old = Cluster::start(10_000).await;
    drone(old.store(1), "s1").await;
    let file = old.dir.path().join("backup");
    let backup = save(old.store(1), &file).await;
    old.stop_all().await;
    let new = Cluster::plan(10_000);
    let lease = Some(backup.lease.with_expiry(backup.max_ttl_ms / 2).unwrap());
    let restored = restore(&RestoreOptions { lease, ..options(&file, &new) }).await.unwrap();
    assert_eq!(restored.quarantine_ms, backup.max_ttl_ms);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_damaged_unfinished_or_in_use_is_not_restored_and_says_so() {
    let mut old = Cluster::start(10_000).await;
    let drone_id = drone(old.store(1), "s1").await;
    hold(old.store(1), drone_id, "k", 200, 2_000).await;
    let file = old.dir.path().join("backup");
    let backup = save(old.store(1), &file).await;
    let used = options(&file, &old);
    let error = restore(&used).await.unwrap_err().to_string();
    assert!(error.contains("in use by another process"), "{error}");
    old.stop_all().await;
    let error = restore(&used).await.unwrap_err().to_string();
    assert!(error.contains("is not empty"), "{error}");

    let new = Cluster::plan(10_000);
    let whole = std::fs::read(&file).unwrap();
    let damaged = new.dir.path().join("damaged");
    for (content, named) in [
        (whole[..whole.len() / 2].to_vec(), "truncated"),
        (whole[..whole.len() - 1].to_vec(), "truncated"),
        (
            [&whole[..whole.len() / 2], &[whole[whole.len() / 2] ^ 4], &whole[whole.len() / 2 + 1..]]
                .concat(),
            "wrong checksum",
        ),
        ([whole.as_slice(), b"x"].concat(), "follow its end"),
        (b"something else".to_vec(), "not a Holdfast backup"),
    ] {
        std::fs::write(&damaged, content).unwrap();
        let error = restore(&options(&damaged, &new)).await.unwrap_err();
        assert!(matches!(error, RestoreError::Backup { .. }) && error.to_string().contains(named), "{error}");
        assert!(!new.data_dir(1).exists(), "{named}: nothing is made of it");
    }
    let mut other = options(&file, &new);
    other.peer_addr = "nowhere".into();
    assert!(matches!(restore(&other).await, Err(RestoreError::Arguments(_))));
    let mut far = options(&file, &new);
    far.above_token = 1 << 53;
    assert!(matches!(restore(&far).await, Err(RestoreError::Arguments(_))));

    // A restore that was killed half-way: the directory is not opened, and the restore can be run again.
    let mut above = options(&file, &new);
    above.above_token = backup.made_at * 2000;
    std::fs::create_dir_all(new.data_dir(1).join("state/db-1")).unwrap();
    std::fs::write(new.data_dir(1).join("RESTORING"), b"").unwrap();
    let error = Store::open(new.config(1)).await.err().unwrap().to_string();
    assert!(error.contains("not finished"), "{error}");
    // Root restores it for a controller that runs as another user. Without root's rights the owner stays as it is.
    let _ = std::os::unix::fs::chown(new.data_dir(1), Some(12_345), Some(12_345));
    let restored = restore(&above).await.unwrap();
    assert_eq!(restored.index, above.above_token + INDEX_JUMP);
    let owner = std::fs::metadata(new.data_dir(1)).unwrap().uid();
    let mut files = vec![new.data_dir(1)];
    while let Some(path) = files.pop() {
        assert_eq!(std::fs::metadata(&path).unwrap().uid(), owner, "{}", path.display());
        if path.is_dir() {
            files.extend(std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_cluster_knows_its_stores_and_their_drones_but_owns_none() {
    const STORE: &str = "s3://bucket/files";
    let mut old = Cluster::plan_members(1, 10_000);
    old.form().await;
    let drone_id = drone(old.store(1), "s1").await;
    let files = Box::new(FilesCondition { store: STORE.into(), ..FilesCondition::default() });
    let condition = DroneCondition { files: Some(files), ..DroneCondition::default() };
    propose(old.store(1), Command::DroneCondition { drone_id, session: "s1".into(), condition }).await;
    let own =
        FilesCommand { store: STORE.into(), epoch: 1, action: FilesAction::Own { awaited: Vec::new() } };
    propose(old.store(1), Command::Files(Box::new(own))).await;
    old.store(1).linearizable(DEADLINE).await.unwrap();
    let file = back_up_and_stop(&mut old).await;

    let mut new = Cluster::plan(10_000);
    new.lease = old.lease;
    assert_eq!(restore(&options(&file, &new)).await.unwrap().files_stores, [STORE]);
    new.open(1).await;
    let view = new.store(1).local().view;
    assert_eq!(view.owned_files_store(STORE).unwrap(), None);
    assert_eq!(view.drone(drone_id).unwrap().unwrap().scheduling().condition.files_store(), Some(STORE));
    drop(view);
    new.stop_all().await;
}
