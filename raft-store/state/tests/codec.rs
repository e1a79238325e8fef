//! The bytes of the log and of the records are fixed at every format level, and these tests pin them. A new variant or field adds
//! lines (`UPDATE_GOLDENFILES=1` writes them); no other line ever changes.

use crate::common::alarms::{mark_read, settle};
use crate::common::old_layouts::{encode_proposal, launch_at};
use crate::common::templates::{
    end_trial, placed, put, revocation, revoke_key_tokens, roll_back, start, try_template,
};
use crate::common::{
    LEASE, STATUSES, acquire, confined, files, form, from_drone, heartbeat, idempotent, plain, proxy,
    register, register_from, resuming, spawn, state_of, with_ceiling, with_leases, with_level, with_ttl,
};
use bincode::{Decode, Encode};
use holdfast_keys::{
    Claim, KeyChange, KeyEventRecord, KeyHolder, KeyRecord, LeasePage, Lock, LockClient, LockEnd, LockToken,
    PagedLease, RenewKey, RenewOutcome, RenewRound, RenewStep, Renewable, Round, Rounds, SweepKey,
    Withdrawal,
};
use holdfast_state::access::{AccessTokenRecord, KeyRevocation};
use holdfast_state::alarms::{AlarmCommand, AlarmCounts, AlarmRecord, LaterAlarm, UnsavedAlarm};
use holdfast_state::backends::{
    ActionRecord, ActivityRecord, BackendAccess, BackendDrone, BackendLimits, BackendRecord, BackendTemplate,
    Demotion, DroneRecord, DroneSession, HeartbeatRecord, Launch, LostDroneRecord, PendingAction, Presence,
    Revocation, SchedulingState, Spawn, SpawnTarget, StartRecord, SubdomainRecord, Workload,
};
use holdfast_state::drones::{
    ActivityReport, FromDrone, Listed, RegisterDrone, Renew, ReportStates, StateReport,
};
use holdfast_state::entry::{Holder, IdempotencyRecord, Outcome, Refusal, ReportOutcome};
use holdfast_state::files::{
    FilesAction, FilesCommand, FilesStoreRecord, ReplicasCommand, ReplicasRecord, RequiredSave, Undo,
};
use holdfast_state::kept::{Due, Keep, KeyRules};
use holdfast_state::log::{Command, Proposal, Sweep};
use holdfast_state::machines::{Join, JoinTokenRecord, MachineCommand, MachineRecord};
use holdfast_state::proxies::{CertificateRecord, CertificateRequest, ProxiesRecord};
use holdfast_state::starts::Starter;
use holdfast_state::templates::{
    Template, TemplateCounts, TemplateRecord, TemplateVersion, Trial, VersionState,
};
use holdfast_tables::clock::Stamp;
use holdfast_tables::codec::{FORMAT_LEVEL_MAX, Format, OneVersion, decode, encode, encode_at};
use holdfast_tables::old_levels::FORMAT_LEVEL_EXTENSIBLE;
use holdfast_tables::{
    AcceptedChecksum, ChecksumSplit, ChecksumsRecord, ClusterRecord, MemberIdsRecord, ProgressRecord,
    RestoredRecord, StateError,
};
use holdfast_types::files::{
    CLUSTER_STORE, Collection, FilesChange, FilesConfig, FilesRecord, Generation, Home, Loss, OnLoss,
    ReplicaId, Save, SaveFormat, SaveId, SaveKind, SaveMode, SaveProblem, SaveProblemKind, Verdict, Voters,
};
use holdfast_types::machine::{MachineRole, ProgramToken};
use holdfast_types::run_options::{LiveCheck, Permission, ReadyCheck, RunOptions};
use holdfast_types::{
    AccessGrant, AccessRole, BackendState, BackendStatus, DroneCondition, DroneId, FencingToken, KeyConfig,
    Offer, StartCause, TerminationKind, TerminationReason,
};
use proptest::prelude::*;
use serde_json::json;
use std::collections::BTreeSet;
use std::fmt::{Debug, Write as _};

fn key() -> KeyConfig {
    KeyConfig { name: "room".to_owned(), namespace: "games".to_owned(), tag: "v2".to_owned() }
}

fn locked() -> LockToken {
    LockToken { namespace: "games".to_owned(), name: "room".to_owned(), token: FencingToken(77) }
}

fn certificate(request: CertificateRequest) -> Proposal {
    plain(Command::Certificate { cluster: "c".to_owned(), proxy: "px-a".to_owned(), request })
}

fn withdraw(what: Withdrawal) -> Proposal {
    plain(Command::Withdraw { namespace: "n".to_owned(), name: "k".to_owned(), what })
}

fn drone_grant() -> AccessGrant {
    AccessGrant { role: AccessRole::Drone, drone: Some("dr-a".to_owned()), namespace: None }
}

fn template() -> Template {
    Template {
        cluster: "c".to_owned(),
        pool: "gpu".to_owned(),
        labels: [("zone".to_owned(), "a".to_owned())].into(),
        launch: Launch::default(),
        lifetime_limit_seconds: Some(3600),
        max_idle_seconds: Some(60),
        ttl_ms: Some(6_000),
        key_domain: Some("keys".to_owned()),
        source_json: "{ }".to_owned(),
        ..Template::default()
    }
}

fn with_origins() -> Template {
    Template { allowed_origins: vec!["https://a".to_owned()], ..template() }
}

fn with_namespaces() -> Template {
    Template { namespaces: Some(vec!["games".to_owned()]), ..template() }
}

fn proposals() -> Vec<(&'static str, Proposal)> {
    let mut full = spawn("b1", &[1, 300]);
    full.id_supplied = true;
    full.lifetime_limit_seconds = Some(3600);
    full.max_idle_seconds = Some(60);
    full.static_token = Some("static".to_owned());
    full.subdomain = Some("sub".to_owned());
    let text = str::to_owned;
    let start = |by| plain(start(key(), "t", by, "b1", &[1, 300]));
    let user = Some(text("alice"));
    let issuer = Some(text("ab12"));
    vec![
        ("form_cluster", plain(with_level(form(LEASE, 3_600_000), 1))),
        ("acquire", plain(acquire(key(), Some(full)))),
        ("form_with_ceiling", plain(with_ceiling(with_level(form(LEASE, 3_600_000), 2), 600_000))),
        ("acquire_for", plain(with_ttl(acquire(key(), None), 6_000))),
        ("acquire_confined", plain(confined(with_ttl(acquire(key(), None), 6_000)))),
        ("register_with_leases", plain(with_leases(register_from("d1", "i1", "s1", false, Some("m1"), "")))),
        ("resume_drone", plain(resuming(register_from("d1", "i1", "s1", false, Some("m1"), ""), &["ba-1"]))),
        ("acquire_without_spawn", plain(acquire(key(), None))),
        (
            "set_allow_renew",
            plain(Command::SetAllowRenew { namespace: text("games"), name: text("room"), allow: true }),
        ),
        ("revoke_key", plain(Command::RevokeKey { namespace: text("games"), name: text("room") })),
        ("register_drone", plain(register("d1", "i1", "s1", true))),
        ("heartbeats", plain(Command::Heartbeats(vec![heartbeat(1, "s1", -5), heartbeat(2, "s2", 1 << 41)]))),
        (
            "terminate",
            plain(Command::Terminate {
                backend_id: text("b1"),
                kind: TerminationKind::Hard,
                reason: TerminationReason::KeyExpired,
            }),
        ),
        (
            "drain",
            plain(Command::Drain {
                cluster: text("c"),
                drone: text("d1"),
                draining: true,
                deadline_in_ms: Some(300_000),
            }),
        ),
        ("revoke_tokens", plain(Command::RevokeTokens { backend_id: text("b1"), user: text("alice") })),
        (
            "sweep",
            plain(Command::Sweep(Sweep {
                keys: vec![SweepKey {
                    indexed_at_ms: 1_700_000_000_000,
                    namespace: text("games"),
                    name: text("room"),
                    token: FencingToken(77),
                }],
                records: true,
            })),
        ),
        ("tick", plain(Command::Tick)),
        ("idempotent_tick", idempotent(Command::Tick, "request-1", 0xab)),
        ("enforce_time_limits", plain(Command::EnforceTimeLimits)),
        (
            "batch",
            plain(Command::Batch(vec![
                FromDrone::Renew(Renew {
                    drone_id: DroneId(3),
                    keys: vec![
                        RenewKey { id: text("b1"), token: Some(FencingToken(1 << 40)) },
                        RenewKey { id: text("b2"), token: None },
                    ],
                }),
                FromDrone::ReportStates(ReportStates {
                    drone_id: DroneId(3),
                    session: text("s1"),
                    reports: vec![StateReport {
                        backend_id: text("b1"),
                        state: state_of(BackendStatus::Ready),
                        token: Some(FencingToken(9)),
                    }],
                }),
                FromDrone::AckActions {
                    drone_id: DroneId(3),
                    session: text("s1"),
                    action_ids: vec![text("ak-5-0")],
                },
                FromDrone::Activity {
                    drone_id: DroneId(3),
                    incarnation: text("i1"),
                    activity_id: 7,
                    items: vec![
                        ActivityReport {
                            backend_id: text("b1"),
                            token: Some(FencingToken(1 << 40)),
                            idle_ms: Some(5000),
                        },
                        ActivityReport { backend_id: text("b2"), token: None, idle_ms: None },
                    ],
                },
                FromDrone::Stopping { drone_id: DroneId(3), session: text("s1") },
                FromDrone::Listed(Listed {
                    drone_id: DroneId(3),
                    session: text("s1"),
                    absent: vec![(text("b1"), FencingToken(1 << 40))],
                    ending: vec![text("b2")],
                    received: vec![text("b3")],
                    last: true,
                }),
            ])),
        ),
        (
            "checksum_split",
            plain(Command::ChecksumSplit { index: 1 << 40, values: vec![(1, 7), (300, u64::MAX)] }),
        ),
        ("accept_checksum", plain(Command::AcceptChecksum { index: 1 << 40, value: u64::MAX })),
        ("raise_format_level", plain(Command::RaiseFormatLevel { level: 2, members: vec![1, 300] })),
        ("keep_alives", plain(Command::KeepAlives(vec![text("b1"), text("b2")]))),
        ("proxies", plain(Command::Proxies { controller: 300, proxies: vec![proxy("px-a")] })),
        ("certificate_lease", certificate(CertificateRequest::Lease { id: text("l1") })),
        ("certificate_txt", certificate(CertificateRequest::SetTxtRecord { txt_value: text("value") })),
        ("certificate_release", certificate(CertificateRequest::Release)),
        (
            "lock",
            plain(Command::Lock(Lock { key: key(), holder: text("cron on h1"), expiry_ms: Some(30_000) })),
        ),
        (
            "claim",
            plain(Command::Claim {
                lock: Lock { key: key(), holder: text("cron on h1"), expiry_ms: None },
                claim: 1 << 100,
                attempt: 300,
            }),
        ),
        ("withdraw_attempt", withdraw(Withdrawal::Attempt { attempt: 300, recorded_as: Some(text("x")) })),
        ("withdraw_claim", withdraw(Withdrawal::Claim(1 << 100))),
        ("renew_lock", plain(Command::RenewLock(locked()))),
        ("unlock", plain(Command::Unlock(locked()))),
        (
            "declare_drone_lost",
            plain(Command::DeclareDroneLost {
                cluster: text("c"),
                drone: text("d1"),
                incarnation: text("i1"),
            }),
        ),
        ("undo_drone_lost", plain(Command::UndoDroneLost { cluster: text("c"), drone: text("d1") })),
        (
            "create_access_token",
            plain(Command::CreateAccessToken {
                digest: text("ab12"),
                name: text("dr-a"),
                grant: drone_grant(),
                expires_in_ms: Some(60_000),
                templates: None,
            }),
        ),
        ("revoke_access_token", plain(Command::RevokeAccessToken { name: text("dr-a") })),
        ("wall_clock", plain(Command::WallClock { wall_ms: 61_000 })),
        ("put_template", plain(put("t", template()))),
        ("delete_template", plain(Command::DeleteTemplate { name: text("t") })),
        ("start_by_connect", start(Starter::Connect { is_generated: true })),
        ("start_by_leader", start(Starter::Leader)),
        ("start_by_url", start(Starter::Url { user, issuer, issued_index: 77, expires_at_ms: 61_000 })),
        ("keep", plain(Command::Keep { key: key(), template: Some(text("t")) })),
        ("revoke_key_tokens", plain(revoke_key_tokens("room", Some("alice")))),
        (
            "create_restricted_token",
            plain(Command::CreateAccessToken {
                digest: text("ab12"),
                name: text("web"),
                grant: drone_grant(),
                expires_in_ms: Some(60_000),
                templates: Some(vec![text("t")]),
            }),
        ),
    ]
}

fn condition() -> DroneCondition {
    DroneCondition {
        problem: Some("full".to_owned()),
        memory_bytes: Some(1 << 33),
        limits_memory: true,
        is_short_of_memory: true,
        ip: Some([10, 0, 0, 1].into()),
        files: files::condition("s3://b/p", Some("denied")).files,
        ..DroneCondition::default()
    }
}

/// The proposals that the first layout lacks.
pub fn proposals_of_level_3() -> Vec<(&'static str, Proposal)> {
    let Command::RegisterDrone(drone) = register("d1", "i1", "s1", true) else { unreachable!() };
    let spawning = |program: &str, memory_bytes| {
        acquire(key(), Some(Spawn { program: program.to_owned(), memory_bytes, ..spawn("b1", &[1]) }))
    };
    let starting = || start(key(), "t", Starter::Leader, "b1", &[1]);
    let commands = [
        ("acquire_with_program", spawning("node", 0)),
        ("acquire_with_memory", spawning("", 1 << 30)),
        ("start_with_memory", placed(starting(), 1 << 30, None)),
        ("start_on_trial", placed(starting(), 0, Some(77))),
        (
            "register_with_condition",
            Command::RegisterDrone(RegisterDrone { condition: condition(), ..drone }),
        ),
        ("try_template", try_template("t", template(), Some(key()), 30_000)),
        ("end_trial", end_trial("t", 77, true)),
        ("roll_back", roll_back("t", 77, 70, Some("exit code 1"))),
        (
            "drone_condition",
            Command::DroneCondition {
                drone_id: DroneId(3),
                session: "s1".to_owned(),
                condition: condition(),
            },
        ),
    ];
    commands
        .into_iter()
        .chain(files_commands())
        .chain(alarm_commands())
        .chain(machine_commands())
        .chain([
            ("put_template_with_origins", put("t", with_origins())),
            ("put_template_with_namespaces", put("t", with_namespaces())),
            ("revoke_as_issuer", revocation(&key(), None, Some("ab12"), false)),
            ("revoke_and_close", revocation(&key(), None, None, true)),
        ])
        .chain(round_commands())
        .map(|(name, command)| (name, plain(command)))
        .collect()
}

fn save(kind: SaveKind) -> Save {
    let id = SaveId { generation: Generation { epoch: 2, token: 77 }, sequence: 1000 };
    Save { id, kind, as_of_ms: 999, bytes: 1 << 30, files: 300 }
}

fn files_commands() -> impl Iterator<Item = (&'static str, Command)> {
    let end = save(SaveKind::End);
    let text = str::to_owned;
    let head = Some(end);
    let parent = Some(end.id);
    let generation = end.id.generation;
    let by = |drone, change| FilesAction::Change { key: key(), drone, change };
    let change = |change| by(Some((DroneId(3), text("m1"))), change);
    let actions = [
        ("files_own", FilesAction::Own { awaited: vec![text("m1")] }),
        ("files_listed", FilesAction::Listed { data_id: text("m1") }),
        ("files_reserve", FilesAction::Reserve { key: key() }),
        ("files_open", change(FilesChange::Open { token: 78, head, continues: true })),
        ("files_commit", change(FilesChange::Commit { parent, save: save(SaveKind::Resume) })),
        ("files_reopen", change(FilesChange::Reopen { head })),
        (
            "files_trouble",
            change(FilesChange::SaveProblem {
                generation,
                kind: SaveProblemKind::Failing,
                message: text("full"),
            }),
        ),
        ("files_rebooted", change(FilesChange::Rebooted { generation, head: parent })),
        ("files_damaged", change(FilesChange::Damaged { head: end.id })),
        ("files_collected", change(FilesChange::Collected { anchor: end.id, again_in_ms: Some(60_000) })),
        ("files_replace", by(None, FilesChange::Replace { parent, save: save(SaveKind::Restore) })),
    ];
    actions.into_iter().map(|(name, action)| (name, files::command("s3://b/p", 2, action)))
}

fn files_records(out: &mut String) {
    let end = save(SaveKind::End);
    let text = str::to_owned;
    let record = FilesRecord {
        store: text("s3://b/p"),
        generation: Generation { epoch: 2, token: 78 },
        head: Some(end),
        home: Some(Home { cluster: text("c"), drone: text("d1"), data_id: text("m1"), since_ms: 1000 }),
        is_open: true,
        abandoned: Generation { epoch: 2, token: 70 },
        needs_marker: false,
        is_damaged: true,
        save_problem: Some(SaveProblem {
            kind: SaveProblemKind::Failing,
            message: text("full"),
            since_ms: 2000,
            claim: Some((79, 3000)),
        }),
        loss: Some(Loss { at_ms: 500, drone: text("d2"), resumed_from: Some(end) }),
        collection: Some(Collection { at_ms: 3_600_000, anchor: end.id }),
        format: SaveFormat::V1,
        checkpoints: Default::default(),
    };
    line(out, "record", "files", &record);
    let store = FilesStoreRecord {
        cluster_id: text("cluster-1"),
        epoch: 2,
        awaited: vec![text("m1")],
        awaited_until_ms: 60_000,
        keys: 300,
        bytes: 1 << 30,
        losses: 1,
        given_up_by: None,
        late_index: 0,
    };
    line(out, "record", "files-store", &store);
    let given_up = FilesStoreRecord { given_up_by: Some(text("cluster-1")), late_index: 7, ..store };
    line(out, "record", "files-store-given-up", &given_up);
    part(out, "outcome", "files", &Outcome::Files(Verdict::Done, Box::default()));
    let unavailable = Refusal::FilesUnavailable { cause: text("lost"), is_brief: true };
    part(out, "outcome", "files_unavailable", &Outcome::Refused(unavailable));
    part(out, "key-change", "files-resumed", &KeyChange::FilesResumed { drone: text("d2"), from: Some(end) });
    let verdicts = [Verdict::Done, Verdict::Changed, Verdict::Wait, Verdict::Fenced, Verdict::Unavailable];
    part(out, "files", "verdicts", &verdicts);
    let kinds = [
        SaveKind::End,
        SaveKind::Resume,
        SaveKind::Restore,
        SaveKind::Import,
        SaveKind::Delete,
        SaveKind::Running,
    ];
    part(out, "files", "save-kinds", &kinds);
    part(
        out,
        "files",
        "troubles",
        &[SaveProblemKind::Failing, SaveProblemKind::TooLarge, SaveProblemKind::Missing],
    );
    part(out, "files", "on-loss", &[OnLoss::Resume, OnLoss::Wait]);
}

fn alarm_commands() -> [(&'static str, Command); 4] {
    let text = str::to_owned;
    let at_ms = 1_700_000_000_000;
    let cancel = AlarmCommand::Cancel {
        namespace: text("games"),
        name: text("room"),
        templates: Some(vec![text("t")]),
    };
    let by_holder = AlarmCommand::ByHolder {
        drone_id: DroneId(3),
        backend_id: text("b1"),
        token: FencingToken(77),
        sequence: 300,
        at_ms: Some(at_ms),
    };
    [
        ("alarm_wake", AlarmCommand::Wake { key: key(), template: text("t"), at_ms }),
        ("alarm_cancel", cancel),
        ("alarm_by_holder", by_holder),
        ("alarm_ring", AlarmCommand::Ring { wall_ms: at_ms }),
    ]
    .map(|(name, command)| (name, Command::Alarm(command)))
}

fn alarms_of_level_4(out: &mut String) {
    let text = str::to_owned;
    let at_ms = 1_700_000_000_000;
    let unread = AlarmRecord { template: text("t"), at_ms, unread_since: Some(77), ..AlarmRecord::default() };
    line(out, "record", "alarm-unread", &unread);
    let later = vec![LaterAlarm { at_ms: at_ms + 1, is_unread: true }];
    line(out, "record", "alarm-with-later", &AlarmRecord { is_passed_over: true, later, ..unread });
    line(out, "record", "alarm-counts-with-unsaved", &AlarmCounts { unsaved: 300, ..AlarmCounts::default() });
    let unsaved = UnsavedAlarm {
        template: text("t"),
        template_id: 70,
        tag: text("v2"),
        at_ms,
        token: FencingToken(77),
        on_loss: OnLoss::Wait,
        ttl_ms: 6_000,
        index: 80,
        since_ms: 1_000,
    };
    line(out, "record", "unsaved-alarm", &unsaved);
    line(
        out,
        "record",
        "backend-with-ended-alarm",
        &BackendRecord { ended_alarm_ms: Some(at_ms), ..backend() },
    );
    for (name, command) in [("alarm_mark_read", mark_read("k", 77)), ("alarm_settle", settle("k", Some(80)))]
    {
        line_at(out, "proposal", name, &crate::common::plain(command), 4);
    }
}

/// The settings of stored `files` that name none.
fn plain_files() -> FilesConfig {
    FilesConfig::default().with_save(SaveMode::Response).with_home(false)
}

/// Every option that a controller stores.
pub fn launch() -> Launch {
    let options = RunOptions {
        grace_seconds: Some(5),
        ready_timeout_seconds: Some(60),
        ready: Some(ReadyCheck::Http("/up".to_owned())),
        request_id: Some("r1".to_owned()),
        live: Some(LiveCheck::new("/live").with_failures(2)),
        files: Some(plain_files().with_on_loss(OnLoss::Wait)),
        allow: vec![Permission::Awake, Permission::Alarm],
        ..RunOptions::default()
    };
    Launch::new(json!({"image": "i", "mount": true, "resource_limits": {"memory_limit_bytes": 300}}), options)
}

/// The commands that carry a [`Launch`].
pub fn launching(launch: &Launch) -> [Command; 3] {
    let template = Template { launch: launch.clone(), ..template() };
    [
        acquire(key(), Some(Spawn { launch: launch.clone(), ..spawn("b1", &[1]) })),
        Command::PutTemplate { name: "t".to_owned(), template: Box::new(template.clone()) },
        Command::TryTemplate { name: "t".to_owned(), template: Box::new(template), key: None, watch_ms: 1 },
    ]
}

fn typed_options(out: &mut String) {
    for (name, command) in ["acquire", "put_template", "try_template"].iter().zip(launching(&launch())) {
        line_at(out, "proposal", &format!("typed_{name}"), &plain(command), 4);
    }
    let template = Template { launch: launch(), ..template() };
    let record = TemplateRecord { template, version: 77, first_version: 70, kept_keys: 1 };
    line_at(out, "record", "template-typed", &record, 4);
    let options = RunOptions { probe_as_visitor: true, ..RunOptions::default() };
    let [probing, ..] = launching(&Launch::new(json!({"image": "i"}), options));
    line_at(out, "proposal", "acquire_probing_as_visitor", &plain(probing), 5);
}

/// The commands that set a field or a variant which came with format 2 of saves.
pub fn commands_of_paged_saves() -> Vec<(&'static str, Command)> {
    let Command::RegisterDrone(drone) = register("d1", "i1", "s1", true) else { unreachable!() };
    let starting = |files| {
        let options = RunOptions { files: Some(files), ..RunOptions::default() };
        let launch = Launch::new(json!({"image": "i"}), options);
        acquire(key(), Some(Spawn { launch, ..spawn("b1", &[1]) }))
    };
    let reader = files::newer_condition("s3://b/p");
    let mut short = condition();
    short.files.as_mut().unwrap().lacks_watches = true;
    let mut full = condition();
    let files = full.files.as_mut().unwrap();
    files.collection_problem = Some("denied".to_owned());
    files.room_bytes = Some(1 << 20);
    files.room_files = Some(0);
    let head = save(SaveKind::End).id;
    let change = FilesChange::Unchanged { generation: head.generation, head };
    let action = FilesAction::Change { key: key(), drone: Some((DroneId(3), "d1".to_owned())), change };
    vec![
        (
            "files_unchanged",
            Command::Files(Box::new(FilesCommand { store: "s3://b/p".to_owned(), epoch: 1, action })),
        ),
        (
            "drone_lacks_room",
            Command::DroneCondition { drone_id: DroneId(3), session: "s1".to_owned(), condition: full },
        ),
        ("acquire_with_limits", starting(plain_files().with_max_bytes(1 << 30).with_max_files(1_000))),
        ("acquire_with_always", starting(plain_files().with_save(SaveMode::Always))),
        (
            "acquire_with_exclude",
            starting(plain_files().with_on_loss(OnLoss::Wait).with_exclude(["*.log", "c/"])),
        ),
        ("register_with_format", Command::RegisterDrone(RegisterDrone { condition: reader, ..drone })),
        (
            "drone_lacks_watches",
            Command::DroneCondition { drone_id: DroneId(3), session: "s1".to_owned(), condition: short },
        ),
    ]
}

fn paged_saves(out: &mut String) {
    for (name, command) in commands_of_paged_saves() {
        line_at(out, "proposal", name, &plain(command), 4);
    }
    let record =
        FilesRecord { head: Some(save(SaveKind::End)), format: SaveFormat::V2, ..FilesRecord::default() };
    line_at(out, "record", "files-format-2", &record, 4);
    checkpoints(out, record);
}

fn checkpoints(out: &mut String, mut record: FilesRecord) {
    use holdfast_state::files::CheckpointAction;
    let end = save(SaveKind::End);
    let text = str::to_owned;
    record.checkpoints.saves.insert(text("good"), end);
    record.checkpoints.template = Some(text("t"));
    record.checkpoints.pause = Some(holdfast_types::files::Pause { token: 79, until_ms: 15_000 });
    line_at(out, "record", "files-checkpoints", &record, 4);
    for (name, action) in [
        ("checkpoint_name", CheckpointAction::Name(text("good"))),
        ("checkpoint_forget", CheckpointAction::Forget(text("good"))),
        ("checkpoint_pause", CheckpointAction::Pause),
        ("checkpoint_renew_pause", CheckpointAction::RenewPause(79)),
        ("checkpoint_end_pause", CheckpointAction::EndPause(79)),
        ("checkpoint_fork", CheckpointAction::Fork { parent: None, save: end, template: Some(text("t")) }),
    ] {
        let command = files::command("s3://b/p", 2, FilesAction::Checkpoint { key: key(), action });
        line_at(out, "proposal", name, &plain(command), 4);
    }
    part(out, "outcome", "checkpoint", &Outcome::Refused(Refusal::Checkpoint(text("no"))));
    let action = FilesAction::Checkpoint { key: key(), action: CheckpointAction::KeepHead };
    line_at(out, "proposal", "checkpoint_keep_head", &plain(files::command("s3://b/p", 2, action)), 4);
}

fn key_settings(out: &mut String) {
    use holdfast_state::hosts::HostRecord;
    use holdfast_state::key_settings::KeySettings;
    use holdfast_state::key_settings::KeySettingsCommand::{AddHost, ChangeEnv, Delete, RemoveHost};
    let text = str::to_owned;
    let host = HostRecord { key: key(), template: text("t"), is_public: true };
    let settings = KeySettings { env: [(text("A"), text("1"))].into(), hosts: [text("a.example")].into() };
    line_at(out, "record", "host", &host, 4);
    line_at(out, "record", "key-settings", &settings, 4);
    let changes = [(text("A"), Some(text("1"))), (text("B"), None)].into();
    for (name, command) in [
        ("change_key_env", ChangeEnv { namespace: text("games"), name: text("room"), changes }),
        ("add_host", AddHost { host: text("a.example"), record: host }),
        ("remove_host", RemoveHost { host: text("a.example"), namespace: text("games"), name: text("room") }),
        ("delete_key", Delete { namespace: text("games"), name: text("room"), is_last: true }),
    ] {
        line_at(out, "proposal", name, &plain(Command::KeySettings(Box::new(command))), 4);
    }
    part(out, "outcome", "host_taken", &Outcome::Refused(Refusal::HostTaken(text("a.example"))));
    part(out, "outcome", "too_much_for_key", &Outcome::Refused(Refusal::TooMuchForKey(text("64 variables"))));

    let launch_with = |options| Launch::new(json!({"image": "i"}), options);
    let home = RunOptions { files: Some(plain_files().with_home(true)), ..RunOptions::default() };
    for (name, launch) in [
        ("acquire_with_home", launch_with(home)),
        ("acquire_with_key_env", launch_with(RunOptions::default()).with_key_env(settings.env)),
    ] {
        line_at(
            out,
            "proposal",
            name,
            &plain(acquire(key(), Some(Spawn { launch, ..spawn("b1", &[1]) }))),
            4,
        );
    }
    for (name, template) in [
        ("checkpoints", Template { allows_checkpoints: true, ..template() }),
        ("key_env", Template { key_env: vec![text("A")], ..template() }),
        ("hosts", Template { allows_hosts: true, ..template() }),
    ] {
        line_at(out, "proposal", &format!("put_template_with_{name}"), &plain(put("t", template.clone())), 4);
        let record = TemplateRecord { template, version: 77, first_version: 70, kept_keys: 1 };
        line_at(out, "record", &format!("template-with-{name}"), &record, 4);
    }
}

/// The commands of the built-in store.
pub fn commands_of_copies() -> Vec<(&'static str, Command)> {
    let end = save(SaveKind::End);
    let copies = |command| Command::Copies(Box::new(command));
    let voters = vec![vec![1, 2, 300], vec![1, 300]];
    let change = FilesChange::Commit { parent: None, save: end };
    let action = FilesAction::Change { key: key(), drone: Some((DroneId(3), "m1".to_owned())), change };
    let confirmed = ReplicasCommand::Confirmed {
        copies: vec![ReplicaId { member: 300, directory: u64::MAX }],
        command: FilesCommand { store: CLUSTER_STORE.to_owned(), epoch: 2, action },
    };
    let moving = FilesAction::Move { key: key(), from: "s3://b/p".to_owned(), head: Some(end) };
    let adopt = FilesAction::Adopt { key: key(), save: Some(end), may_have_lost: true };
    vec![
        (
            "copies_directory",
            copies(ReplicasCommand::Directory { member: 300, directory: Some(u64::MAX), voters }),
        ),
        ("copies_accept_loss", copies(ReplicasCommand::AcceptLoss { member: 300 })),
        ("copies_confirmed", copies(confirmed)),
        ("files_move", files::command(CLUSTER_STORE, 3, moving)),
        ("files_adopt", files::command(CLUSTER_STORE, 3, adopt)),
    ]
}

fn built_in_store(out: &mut String) {
    for (name, command) in commands_of_copies() {
        line_at(out, "proposal", name, &plain(command), 4);
    }
    let sets = vec![vec![1, 2, 300], vec![1, 300]];
    let voters = Voters { sets, directories: [(1, 7), (300, u64::MAX)].into(), index: 70 };
    let copies = ReplicasRecord { voters, last_save_index: 77, accepted_loss: Some((2, 600_000)) };
    line_at(out, "record", "copies", &copies, 4);
    let required =
        RequiredSave { index: 77, save: Some(save(SaveKind::End)), has_moved: false, may_have_lost: true };
    line_at(out, "record", "required-save", &required, 4);
}

#[test]
fn below_level_4_options_are_stored_in_the_executable_and_mean_the_same() {
    let typed = launch();
    let sent = typed.executable_with(typed.options()).unwrap();
    let released = launch_at(&typed, 3);
    assert_eq!(encode(&Part(released.clone())), encode(&Part(sent.to_string())));
    let read = decode::<Part<Launch>>(&encode(&Part(released))).unwrap().0;
    assert_eq!((read.options(), read.memory_bytes(), read.has_mount()), (typed.options(), 300, true));
    assert_eq!(read.executable_with(read.options()).unwrap(), sent);
}

/// Replicas copy the text into their records, and their checksums must agree.
#[test]
fn an_executable_of_an_earlier_level_is_written_again_as_it_was() {
    let text = r#"{"run_options": {"new": 1, "files": {}}, "command": ["a"], "size": 1e21}"#;
    let bytes = encode(&Part(text.to_owned()));
    let read = decode::<Part<Launch>>(&bytes).unwrap();
    assert_eq!(read.0.options().files, Some(plain_files()));
    assert_eq!(encode_at(&read, 4), bytes);
}

#[test]
fn options_that_a_caller_puts_into_the_executable_are_dropped() {
    let launch = Launch::new(json!({"image": "i", "run_options": {"files": {}}}), RunOptions::default());
    for launch in [launch_at(&launch, 3), launch] {
        assert_eq!(launch.executable_with(launch.options()).unwrap(), json!({"image": "i"}));
    }
}

fn alarm_records(out: &mut String) {
    let text = str::to_owned;
    let at_ms = 1_700_000_000_000;
    let alarm = AlarmRecord {
        template: text("t"),
        template_id: 70,
        tag: text("v2"),
        at_ms,
        rung_index: Some(77),
        ..AlarmRecord::default()
    };
    line(out, "record", "alarm", &alarm);
    line(
        out,
        "record",
        "alarm-counts",
        &AlarmCounts { alarms: 300, rung: 2, next_at_ms: Some(at_ms), unsaved: 0 },
    );
    let keep = Some(Keep { template: text("t"), ..Keep::default() });
    line(out, "record", "key-rules-by-alarm", &KeyRules { keep, is_suspended: false, is_by_alarm: true });
    line(
        out,
        "record",
        "backend-with-alarm-sequence",
        &BackendRecord { alarm_sequence: Some(300), ..backend() },
    );
    part(out, "outcome", "no_template_for_alarm", &Outcome::Refused(Refusal::NoTemplateForAlarm));
    part(out, "outcome", "alarm_of_other_template", &Outcome::Refused(Refusal::AlarmOfOtherTemplate));
    let causes =
        [StartCause::Connect, StartCause::KeyUrl, StartCause::Keep, StartCause::Alarm, StartCause::Unknown];
    part(out, "start", "causes", &causes);
}

fn site_records(out: &mut String) {
    for (name, template) in
        [("template-with-origins", with_origins()), ("template-with-namespaces", with_namespaces())]
    {
        line(
            out,
            "record",
            name,
            &TemplateRecord { template, version: 77, first_version: 70, kept_keys: 300 },
        );
    }
    let counts = TemplateCounts { issuer_revocations: 6, ..TemplateCounts::default() };
    line(out, "record", "template-counts-with-issuers", &counts);
    let closing =
        KeyRevocation { index: 77, forget_at_ms: 1000, closes_below: 70, ..KeyRevocation::default() };
    line(out, "record", "key-revocation-closing", &closing);
    let of_issuer = KeyRevocation { issuer: Some("ab12".to_owned()), ..closing };
    line(out, "record", "key-revocation-of-issuer", &of_issuer);
    line(out, "record", "key-revocation-of-deletion", &KeyRevocation { deleted_at_index: 70, ..closing });
}

fn machine_commands() -> [(&'static str, Command); 4] {
    let text = str::to_owned;
    let create = MachineCommand::CreateJoinToken {
        digest: text("ab12"),
        name: text("first"),
        roles: MachineRole::ALL.into(),
        controllers: 2,
        expires_in_ms: 3_600_000,
    };
    let join = Join {
        join_token: text("ab12"),
        digest: text("cd34"),
        name: text("one"),
        address: text("10.0.0.1"),
        cluster: text("c"),
        roles: MachineRole::ALL.into(),
        tokens: ProgramToken::ALL.map(|kind| (kind, text(kind.as_str()))).into(),
    };
    [
        ("create_join_token", create),
        ("revoke_join_token", MachineCommand::RevokeJoinToken { name: text("first") }),
        ("join", MachineCommand::Join(join)),
        ("remove_machine", MachineCommand::Remove { digest: text("cd34") }),
    ]
    .map(|(name, command)| (name, Command::Machine(Box::new(command))))
}

/// The commands that keep or revoke the key URLs of a removed machine, and the one that raises the longest
/// ttl.
pub fn commands_of_level_4_for_operators() -> Vec<(&'static str, Command)> {
    let machine = |command| Command::Machine(Box::new(command));
    vec![
        ("retire_machine", machine(MachineCommand::Retire { digest: "cd34".to_owned() })),
        ("revoke_key_urls", machine(MachineCommand::RevokeKeyUrls { name: "one".to_owned() })),
        ("raise_max_ttl", Command::RaiseMaxTtl { max_ttl_ms: 600_000 }),
    ]
}

fn machine_records(out: &mut String) {
    let text = str::to_owned;
    let token = JoinTokenRecord {
        name: text("first"),
        roles: MachineRole::ALL.into(),
        controllers_left: 2,
        expires_at_ms: 3_600_000,
    };
    line(out, "record", "join-token", &token);
    let machine = MachineRecord {
        name: text("one"),
        address: text("10.0.0.1"),
        cluster: text("c"),
        roles: [MachineRole::Drone].into(),
        join_token: text("first"),
        joined_at_ms: 1000,
    };
    line(out, "record", "machine", &machine);
    for role in MachineRole::ALL {
        part(out, "machine-role", role.as_str(), &role);
    }
    for (name, refusal) in [
        ("join_token_unknown", Refusal::JoinTokenUnknown),
        ("not_admitted", Refusal::NotAdmitted(text("x"))),
        ("join_token_exists", Refusal::JoinTokenExists(text("first"))),
        ("no_such_join_token", Refusal::NoSuchJoinToken(text("first"))),
    ] {
        part(out, "outcome", name, &Outcome::Refused(refusal));
    }
}

fn round_commands() -> [(&'static str, Command); 2] {
    let keys = vec![RenewKey { id: "b1".to_owned(), token: Some(FencingToken(1 << 40)) }];
    let leave = vec!["b2".to_owned()];
    let round = RenewRound { own_ttl_ms: Some(6_000), serial: 77, leave, members: 300 };
    [
        ("renew_and_join", from_drone(FromDrone::RenewAndJoin(Renew { drone_id: DroneId(3), keys }))),
        ("renew_round", from_drone(FromDrone::RenewRound { drone_id: DroneId(3), round })),
    ]
}

fn round_records(out: &mut String) {
    let ttls = [None, Some(6_000)];
    let rounds = ttls.map(|own_ttl_ms| Round { own_ttl_ms, expires_at_ms: 91_000, members: 300, serial: 77 });
    line(out, "record", "rounds", &Rounds { rounds: rounds.into(), indexed_at_ms: Some(90_000) });
    let leases = ttls.map(|own_ttl_ms| PagedLease {
        id: "b1".into(),
        token: FencingToken(77),
        expires_at_ms: 61_000,
        renewable: Renewable::InRound(own_ttl_ms),
    });
    let page = LeasePage { leases: leases.into(), indexed_at_ms: Some(LeasePage::NEVER) };
    line(out, "record", "lease-page-of-members", &page);
}

fn lock_rounds(out: &mut String, locked: KeyRecord) {
    let client = LockClient { namespace: "games".to_owned(), id: 1 << 100 };
    part(out, "row", "client-page", &holdfast_keys::Renewer::from(&client).page("room"));
    line(out, "record", "paged_lock", &KeyRecord { client: Some(client.id), ..locked });
    let round = RenewRound { own_ttl_ms: Some(6_000), serial: 77, leave: vec!["a".to_owned()], members: 300 };
    let keys = vec![RenewKey { id: "room".to_owned(), token: Some(FencingToken(77)) }];
    let steps = vec![RenewStep::Round(round), RenewStep::ByName(keys)];
    line_at(out, "proposal", "renew_locks", &plain(Command::RenewLocks { client, steps }), 5);
}

fn stopped_locks(out: &mut String, record: KeyRecord) {
    let lock = Lock { key: key(), holder: "cron on h1".to_owned(), expiry_ms: None };
    line_at(
        out,
        "proposal",
        "claim_managed",
        &plain(Command::ClaimManaged { lock, claim: 1 << 100, attempt: 300 }),
        6,
    );
    line_at(out, "proposal", "stop_lock", &plain(Command::StopLock(locked())), 6);
    line(out, "record", "managed_lock", &KeyRecord { is_managed: true, ..record.clone() });
    line(out, "record", "stopped_lock", &KeyRecord { allow_renew: false, is_stopped: true, ..record });
    part(out, "outcome", "stopped", &Outcome::Refused(Refusal::Stopped));
    part(out, "outcome", "stopped_in_round", &Outcome::Renewed(vec![RenewOutcome::Stopped]));
    line_at(out, "proposal", "give_back_lock", &plain(Command::GiveBackLock(locked())), 7);
    let ends =
        [LockEnd::Released, LockEnd::GivenBack, LockEnd::Expired, LockEnd::Stopped { has_expired: true }];
    part(out, "lock", "ends", &ends);
    let ended =
        KeyChange::LockEnded { holder: "cron".to_owned(), ttl_ms: 200, acquired_at_ms: 7, end: ends[1] };
    part(out, "key-change", "lock-ended", &ended);
}

fn successors(out: &mut String) {
    use holdfast_state::cluster::SuccessorCommand;
    use holdfast_tables::{Outage, RestoreOrigin, SuccessorsRecord};
    let text = str::to_owned;
    let outage = Outage { from_wall_ms: 1 << 40, to_wall_ms: 1 << 41, ended_at_ms: 300 };
    let successor =
        RestoreOrigin { cluster_id: text("new"), from_cluster_id: text("old"), index: 1 << 50, ran_ms: 300 };
    line(out, "record", "restore_origin", &successor);
    for (name, command) in [
        ("note_outage", SuccessorCommand::NoteOutage(outage)),
        ("judge_successor", SuccessorCommand::Judge { successor, wall_ms: 1 << 41 }),
        ("resume", SuccessorCommand::Resume),
    ] {
        line_at(out, "proposal", name, &plain(Command::Successor(command)), 6);
    }
    let order = SuccessorCommand::YieldTo { cluster_id: text("old") };
    line_at(out, "proposal", "yield_to", &plain(Command::Successor(order)), 7);
    let record = SuccessorsRecord {
        outages: vec![outage],
        judged: vec![text("new")],
        superseded_by: Some(text("new")),
    };
    line(out, "record", "successors", &record);
    part(out, "outcome", "superseded", &Outcome::Refused(Refusal::Superseded { by: text("new") }));
    part(out, "outcome", "files_not_asked", &Outcome::Refused(Refusal::FilesNotAsked));
    part(out, "outcome", "foreign_files", &Outcome::Refused(Refusal::ForeignFiles));
    line(out, "record", "backend_of_tenant", &BackendRecord { is_tenants_program: true, ..backend() });
    let action = FilesAction::Checkpoint {
        key: key(),
        action: holdfast_state::files::CheckpointAction::GiveTo(Some(text("t"))),
    };
    line_at(out, "proposal", "give_files", &plain(files::command("s3://b/p", 2, action)), 7);
}

fn key_versions(out: &mut String) {
    use holdfast_state::templates::{KeyVersions, LastSave, Setback, Unproven, VersionPeriod};
    let text = str::to_owned;
    let roll_back =
        Command::RollBackSparingKeys { name: text("t"), from: 80, to: 70, cause: Some(text("slow")) };
    line_at(out, "proposal", "roll_back_sparing_keys", &plain(roll_back), 6);
    line_at(out, "proposal", "unpin_key", &plain(Command::UnpinKey { template: text("t"), key: key() }), 6);
    let state = VersionState::Released;
    let copy = TemplateVersion {
        template: template(),
        stored_at_ms: Some(1000),
        state,
        stands_for: Some(70),
        unproven: None,
    };
    line(out, "record", "version-that-stands-for-another", &copy);
    let unproven = Some(Unproven::Failing { backend_id: text("b1"), cause: text("exit code 1") });
    line(out, "record", "version-that-has-not-worked", &TemplateVersion { unproven, ..copy });
    let from = Generation { epoch: 1, token: 75 };
    let id = SaveId { generation: Generation { epoch: 1, token: 60 }, sequence: 9 };
    let save = Save { id, kind: SaveKind::End, as_of_ms: 9, bytes: 2, files: 1 };
    let record = KeyVersions {
        template: text("t"),
        periods: vec![VersionPeriod { from, after_ms: 1 << 40, version: Some(70), has_served: true }],
        setback: Some(Setback {
            version: 80,
            backend_id: Some(text("b1")),
            cause: text("exit code 1"),
            strikes: 4,
            is_confirmed: true,
        }),
        may_go_back_to: Some(80),
        last_saves: vec![LastSave { version: 50, save, kept_until_ms: 5000 }],
    };
    line(out, "record", "key_versions", &record);
}

fn host_checks(out: &mut String) {
    use holdfast_state::certificates::{FailureKind, OrderStep, TlsCommand, TlsName};
    let text = str::to_owned;
    let step =
        OrderStep::Failed { kind: FailureKind::DeadAddress, reason: text("timeout"), not_before_ms: None };
    for (name, command) in [
        ("tls_note_dns", TlsCommand::NoteDns { name: text("a.test"), problem: Some(text("stale")) }),
        ("tls_dead_address", TlsCommand::Step { name: text("a.test"), lease: 7, step }),
    ] {
        line_at(out, "proposal", name, &plain(Command::Tls(Box::new(command))), 6);
    }
    line(
        out,
        "record",
        "tls_name_with_dns_problem",
        &TlsName { dns_problem: Some(text("stale")), ..TlsName::default() },
    );
}

fn backups(out: &mut String) {
    use holdfast_state::files::{BackupChange, BackupsRecord};
    let mut record = BackupsRecord::default();
    for (name, change) in [
        ("backup_forgotten", BackupChange::Forgotten),
        ("backup_scheduled", BackupChange::Scheduled),
        ("backup_started", BackupChange::Started),
        ("backup_succeeded", BackupChange::Succeeded { keep_ms: Some(7) }),
        ("backup_failed", BackupChange::Failed("x".to_owned())),
    ] {
        record.change("t", 9, &change);
        line_at(
            out,
            "proposal",
            name,
            &plain(Command::Backup { target: "t".to_owned(), wall_ms: 9, change }),
            5,
        );
    }
    line(out, "record", "backups", &record);
}

fn isolation(out: &mut String) {
    use holdfast_state::proxies::{AddressesRecord, ProxyAddresses};
    let own = std::collections::BTreeSet::from([std::net::IpAddr::from([192, 0, 2, 1])]);
    let proxy = ProxyAddresses {
        cluster: "c".to_owned(),
        token: Some("t".to_owned()),
        machine: own.clone(),
        translated: "fd00::1".parse().ok(),
        listeners: ["192.0.2.1:443".parse().unwrap()].into(),
    };
    let record =
        AddressesRecord { controllers: [(3, own.clone())].into(), proxies: [(proxy.clone(), 9)].into() };
    line(out, "record", "addresses", &record);
    let condition = DroneCondition { isolates_backends: true, public_addresses: own.clone(), ..condition() };
    let draining = Launch::new(json!({}), RunOptions { drain_seconds: Some(0), ..RunOptions::default() });
    let [drain_timeout, ..] = launching(&draining);
    let put = |egress| {
        use crate::common::templates::{put, template, with_egress};
        put("t", Template { launch: with_egress(&Launch::default(), egress), ..template() })
    };
    for (name, command) in [
        ("report_addresses", Command::Addresses { controller: 3, own, proxies: [proxy].into() }),
        (
            "isolating_drone",
            Command::DroneCondition { drone_id: DroneId(3), session: "s1".to_owned(), condition },
        ),
        ("no_egress", put("none")),
        ("further_egress", put("10.1.0.0/16:80-90")),
        ("drain_timeout", drain_timeout),
    ] {
        assert_eq!(command.level(), 5, "{name}");
        line_at(out, "proposal", name, &plain(command), 5);
    }
}

fn certificates(out: &mut String) {
    use crate::common::tls;
    use holdfast_state::certificates::{
        FailureKind, IssuedCertificate, OrderFailure, OrderLease, OrderProgress, OrderStep, TlsCommand,
        TlsDue, TlsName, TlsPems, TlsSettings, Validity,
    };
    let text = str::to_owned;
    let account = || tls::account("ca", "new");
    let step = |step| tls::step("a.test", 7, step);
    for (name, command) in [
        ("configure", tls::enable("ca", &["*.a.test"])),
        ("rename", tls::command(TlsCommand::Rename([text("a.test")].into()))),
        ("review", tls::command(TlsCommand::Review)),
        ("account", tls::command(TlsCommand::SetAccount { previous: Some(text("old")), account: account() })),
        ("install", tls::install("a.test", 9)),
        ("uninstall", tls::command(TlsCommand::Uninstall { name: text("a.test") })),
        ("lease", tls::lease("a.test", 7)),
        ("extend", step(OrderStep::Extend)),
        ("begin", step(OrderStep::Begin)),
        ("store", step(OrderStep::Store(tls::order("key")))),
        ("issued", step(tls::issued(1, 2, 3))),
        ("checked", step(OrderStep::Checked { renew_at_ms: 1, next_check_ms: 2 })),
        ("precheck", step(tls::failed(FailureKind::Precheck, None))),
        ("refused", step(tls::failed(FailureKind::Refused, Some(9)))),
    ] {
        line_at(out, "proposal", &format!("tls_{name}"), &plain(command), 5);
    }
    let settings = TlsSettings {
        acme: Some(tls::config("ca", &["*.a.test"])),
        account: Some(account()),
        review_after: Some(text("a.test")),
        revision: 3,
        forgotten_revision: 2,
        own_names: 1,
    };
    line(out, "record", "tls-settings", &settings);
    let validity = Validity { not_before_ms: 1, not_after_ms: 2 };
    let record = TlsName {
        dns_problem: None,
        namespace: Some(text("games")),
        own: Some(validity),
        issued: Some(IssuedCertificate { directory: text("ca"), validity, renew_at_ms: 3 }),
        progress: OrderProgress {
            directory: text("ca"),
            next_at_ms: 4,
            not_before_ms: 5,
            lease: Some(OrderLease { id: 6, controller: 7, has_begun: true }),
            order: Some(tls::order("key")),
            failure: Some(OrderFailure { kind: FailureKind::Limited, reason: text("cause"), controller: 8 }),
            refusals: 9,
            setbacks: 10,
            attempts: vec![11],
        },
        issuances: vec![(text("ca"), 12)],
        retired_at_ms: Some(13),
        revision: 14,
        indexed_at_ms: 15,
    };
    line(out, "record", "tls-name", &record);
    let [own, issued] = ["own", "issued"].map(|pem| Some(holdfast_types::SecretText::new(pem)));
    line(out, "record", "tls-pems", &TlsPems { name: text("a.test"), own, issued, is_retired: true });
    line(out, "record", "tls-due", &TlsDue { namespace: Some(text("games")), failed_on: Some(2) });
}

fn template_code(out: &mut String) {
    use crate::common::code;
    use crate::common::templates::{put, template};
    use holdfast_state::files::CodeAction;
    let id = "1-77-5".parse().unwrap();
    line(out, "record", "backend_with_code", &BackendRecord { code: Some(id), ..backend() });
    part(out, "outcome", "no_such_code", &Outcome::Refused(Refusal::NoSuchCode(id)));
    let condition = DroneCondition { mounts_code: true, ..condition() };
    for (name, command) in [
        (
            "drone_that_mounts_code",
            Command::DroneCondition { drone_id: DroneId(3), session: "s1".into(), condition },
        ),
        ("begin_code", code::command(CodeAction::Begin)),
        ("commit_code", code::command(CodeAction::Commit(code::save(id)))),
        ("release_code", code::command(CodeAction::Release)),
        ("template_with_code", put("t", Template { launch: code::launch(id), ..template() })),
    ] {
        assert_eq!(command.level(), 5, "{name}");
        line_at(out, "proposal", name, &plain(command), 5);
    }
}

fn all_proposals() -> Vec<(&'static str, Proposal)> {
    [proposals(), proposals_of_level_3()].concat()
}

fn holder() -> Holder {
    Holder {
        key: key(),
        backend_id: "b1".to_owned(),
        cluster: "c".to_owned(),
        drone: "d1".to_owned(),
        token: FencingToken(77),
        state: state_of(BackendStatus::Ready),
        termination_asked: Some(TerminationKind::Soft),
        is_waited_for: true,
        static_token: None,
        secret_token: "secret".to_owned(),
        subdomain: Some("sub".to_owned()),
    }
}

fn outcomes() -> Vec<(&'static str, Outcome)> {
    let text = str::to_owned;
    let refused = Outcome::Refused;
    vec![
        ("done", Outcome::Done),
        ("formed", Outcome::Formed(true)),
        ("acquired", Outcome::Acquired(holder())),
        ("found", Outcome::Found(holder())),
        ("leaving", Outcome::Leaving(holder())),
        ("not_formed", refused(Refusal::NotFormed)),
        ("tag_mismatch", refused(Refusal::TagMismatch { held: text("v1") })),
        ("no_spawn_config", refused(Refusal::NoSpawnConfig)),
        ("no_drone", refused(Refusal::NoDrone)),
        ("backend_id_used", refused(Refusal::BackendIdUsed(text("b1")))),
        ("no_such_key", refused(Refusal::NoSuchKey)),
        ("not_expired", refused(Refusal::NotExpired)),
        ("no_such_backend", refused(Refusal::NoSuchBackend(text("b1")))),
        ("no_such_drone", refused(Refusal::NoSuchDrone(text("d1")))),
        ("name_taken", refused(Refusal::NameTaken)),
        ("idempotency_mismatch", refused(Refusal::IdempotencyMismatch)),
        ("full", refused(Refusal::Full(text("x")))),
        ("lease", refused(Refusal::Lease(text("x")))),
        ("restored", refused(Refusal::Restored { wait_ms: 60_000 })),
        ("checksums_differ", refused(Refusal::ChecksumsDiffer { index: 1 << 40 })),
        ("checksum", refused(Refusal::Checksum(text("x")))),
        ("format_level", refused(Refusal::FormatLevel(text("x")))),
        (
            "backs_off",
            refused(Refusal::BacksOff { wait_ms: 1000, failed_starts: 2, cause: text("exit code 1") }),
        ),
        ("level_too_low", refused(Refusal::LevelTooLow)),
        ("held", refused(Refusal::Held { holder: text("b1") })),
        ("not_holder", refused(Refusal::NotHolder)),
        ("renewal_prevented", refused(Refusal::RenewalPrevented)),
        ("locked", Outcome::Locked { token: FencingToken(300), lease: LEASE }),
        ("held_for", Outcome::HeldFor { holder: holder(), is_new: true, ttl_ms: 6_000 }),
        ("renewed_for", Outcome::Renewed(vec![RenewOutcome::RenewedFor(6_000)])),
        ("declared_lost", refused(Refusal::DeclaredLost)),
        ("drone_restarted", refused(Refusal::DroneRestarted(text("d1")))),
        ("access_token_exists", refused(Refusal::AccessTokenExists(text("x")))),
        ("no_such_access_token", refused(Refusal::NoSuchAccessToken(text("x")))),
        ("last_admin", refused(Refusal::LastAdmin)),
        ("subdomain_taken", refused(Refusal::SubdomainTaken(text("sub")))),
        ("no_such_template", refused(Refusal::NoSuchTemplate(text("t")))),
        ("template_in_use", refused(Refusal::TemplateInUse(300))),
        ("other_template", refused(Refusal::OtherTemplate)),
        ("kept", refused(Refusal::Kept)),
        ("not_kept", refused(Refusal::NotKept)),
        ("suspended", refused(Refusal::Suspended)),
        ("url_expired", refused(Refusal::UrlExpired)),
        ("url_revoked", refused(Refusal::UrlRevoked)),
        ("no_such_version", refused(Refusal::NoSuchVersion(77))),
        ("version_changed", refused(Refusal::VersionChanged(77))),
        ("stored", Outcome::Stored { version: 77, kept_keys: 300 }),
        (
            "renewed",
            Outcome::Renewed(vec![
                RenewOutcome::Renewed,
                RenewOutcome::Prevented,
                RenewOutcome::NotHolder,
                RenewOutcome::Unknown,
            ]),
        ),
        ("registered", Outcome::Registered { drone_id: DroneId(3) }),
        ("updated", Outcome::Updated(false)),
        ("drained", Outcome::Drained { updated: true, remaining: 300 }),
        ("idle", Outcome::Idle(vec![(text("b1"), 60_000)])),
        ("batch", Outcome::Batch(vec![Outcome::Done, Outcome::Updated(true)])),
        (
            "reported",
            Outcome::Reported(vec![
                ReportOutcome::Recorded,
                ReportOutcome::Old,
                ReportOutcome::Ended,
                ReportOutcome::NotHolder,
                ReportOutcome::Unknown,
            ]),
        ),
    ]
}

fn backend() -> BackendRecord {
    BackendRecord {
        key: key(),
        cluster: "c".to_owned(),
        drone: BackendDrone {
            id: DroneId(3),
            presence: Presence::Leaving,
            name: "d1".to_owned(),
            data_id: Some("m1".to_owned()),
            spawn_repeated: true,
        },
        id_supplied: true,
        token: FencingToken(77),
        history: STATUSES.iter().zip(1000..).map(|(status, at)| (at, state_of(*status))).collect(),
        termination_asked: Some((TerminationKind::Soft, TerminationReason::External)),
        ends_as_idle: false,
        limits: BackendLimits { lifetime_ends_at_ms: Some(5000), max_idle_seconds: Some(60) },
        access: BackendAccess {
            static_token: Some("static".to_owned()),
            secret_token: "secret".to_owned(),
            subdomain: None,
            revocations: vec![Revocation { user: "alice".to_owned(), index: 300, at_ms: 4000 }],
        },
        terminate_action: Some((80, 1)),
        activity: Some(ActivityRecord {
            incarnation: "i1".to_owned(),
            activity_id: 7,
            idle_since_ms: Some(4000),
            kept_alive_at_ms: Some(3000),
        }),
        end_indexed_at_ms: Some(5000),
        failed_starts: 2,
        ttl_ms: None,
        template: None,
        start: None,
        alarm_sequence: None,
        ended_alarm_ms: None,
        code: None,
        is_tenants_program: false,
    }
}

/// A type that is only a part of others.
#[derive(Debug, PartialEq, Encode, Decode)]
struct Part<T>(T);

impl<T: Encode + Decode<()>> OneVersion for Part<T> {}

fn part<T: Encode + Decode<()> + PartialEq + Debug + Clone>(
    out: &mut String,
    kind: &str,
    name: &str,
    value: &T,
) {
    line(out, kind, name, &Part(value.clone()));
}

fn line<T: Format + PartialEq + Debug>(out: &mut String, kind: &str, name: &str, value: &T) {
    line_at(out, kind, name, value, 1);
}

fn line_at<T: Format + PartialEq + Debug>(out: &mut String, kind: &str, name: &str, value: &T, level: u32) {
    pin(out, kind, name, value, |level| encode_at(value, level), level);
}

fn proposal_line(out: &mut String, name: &str, proposal: &Proposal, level: u32) {
    pin(out, "proposal", name, proposal, |level| encode_proposal(proposal, level), level);
}

fn pin<T: Format + PartialEq + Debug>(
    out: &mut String,
    kind: &str,
    name: &str,
    value: &T,
    encode: impl Fn(u32) -> Vec<u8>,
    level: u32,
) {
    let bytes = encode(level);
    assert_eq!(decode::<T>(&bytes).unwrap(), *value, "{kind} {name}");
    for cut in 0..bytes.len() {
        assert!(decode::<T>(&bytes[..cut]).is_err(), "{kind} {name} cut after {cut} bytes");
    }
    let mut longer = bytes.clone();
    longer.push(0);
    assert!(decode::<T>(&longer).is_err(), "{kind} {name} with a byte too many");
    // Some proposals have the same bytes after the version in both layouts.
    let own_versions = [1, FORMAT_LEVEL_MAX].map(|level| encode(level)[0]);
    for version in (0..=255).filter(|version| !own_versions.contains(version)) {
        let mut other = bytes.clone();
        other[0] = version;
        assert!(decode::<T>(&other).is_err(), "{kind} {name} of version {version}");
    }
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    writeln!(out, "{kind} {name} {hex}").unwrap();
}

fn template_records(out: &mut String) {
    let text = str::to_owned;
    line(
        out,
        "record",
        "template",
        &TemplateRecord { template: template(), version: 77, first_version: 70, kept_keys: 300 },
    );
    let counts = TemplateCounts {
        templates: 1,
        key_rules: 2,
        kept_keys: 3,
        due_starts: 4,
        key_revocations: 5,
        issuer_revocations: 0,
    };
    line(out, "record", "template-counts", &counts);
    let due = Some(Due { version: 77, at_ms: 1000 });
    let keep =
        Keep { template: text("t"), tag: text("v2"), due, quick_ends: 2, last_backend: Some(text("b1")) };
    line(out, "record", "key-rules", &KeyRules { keep: Some(keep), is_suspended: true, is_by_alarm: false });
    let revoked = KeyRevocation { index: 77, forget_at_ms: 1000, ..KeyRevocation::default() };
    line(out, "record", "key-revocation", &revoked);
    let from = BackendTemplate { name: text("t"), version: 70, has_urls: true, drains_until_ms: Some(1200) };
    let started = BackendRecord { template: Some(from), ..backend() };
    line(out, "record", "backend-with-template", &started);
    line(out, "record", "backend-with-template-and-ttl", &BackendRecord { ttl_ms: Some(6_000), ..started });
}

fn records_of_level_3(out: &mut String, drone: DroneRecord) {
    let text = str::to_owned;
    let start = StartRecord {
        workload: Workload::Program(text("node")),
        memory_bytes: 1 << 30,
        previous: Some(text("b0")),
        failed_on: vec![DroneId(1), DroneId(300)],
        cut_short_on: Some(DroneId(2)),
        suspects: vec![DroneId(300)],
        never_ready: 1,
        crashes: 2,
        is_evidence: true,
        files: Some(plain_files().with_on_loss(OnLoss::Wait).with_save(SaveMode::Interval)),
        cause: StartCause::Alarm,
    };
    line(out, "record", "backend-with-start", &BackendRecord { start: Some(start), ..backend() });
    let workload = Workload::Template(text("t"));
    let demotion =
        Demotion { namespace: text("games"), workload, since_ms: 1000, probes: 2, probe_at_ms: 31_000 };
    let scheduling =
        SchedulingState { condition: condition(), declared_bytes: 1 << 30, demotions: vec![demotion] };
    line(out, "record", "drone-with-standing", &DroneRecord { scheduling: Some(scheduling), ..drone });
    for (name, state) in [
        ("version-released", VersionState::Released),
        ("version-on-trial", VersionState::OnTrial),
        ("version-withdrawn", VersionState::Withdrawn),
        ("version-failed", VersionState::Failed { backend_id: Some(text("b1")), cause: text("exit code 1") }),
    ] {
        line(
            out,
            "record",
            name,
            &TemplateVersion {
                template: template(),
                stored_at_ms: Some(1000),
                stands_for: None,
                unproven: None,
                state,
            },
        );
    }
    let trial =
        Trial { version: 77, key: Some(key()), watch_ms: 30_000, backend_id: Some(text("b1")), strikes: 2 };
    line(out, "record", "trial", &trial);
    let save = "1-70-5000".parse().unwrap();
    line(
        out,
        "record",
        "undo",
        &Undo { backend_id: text("b1"), generation: Generation { epoch: 1, token: 80 }, save },
    );
}

#[test]
fn the_bytes_are_those_of_the_fixture_and_nothing_else_decodes() {
    let mut out = String::new();
    for (name, proposal) in proposals() {
        proposal_line(&mut out, name, &proposal, 1);
    }
    part(&mut out, "stamp", "stamp", &Stamp { cluster_time_ms: 1_700_000_000_000, own_term_only: true });
    for (name, outcome) in outcomes() {
        part(&mut out, "outcome", name, &outcome);
    }
    let states = STATUSES.map(state_of);
    for state in &states {
        part(&mut out, "state", state.status().as_str(), state);
    }
    let reasons = [
        TerminationReason::Swept,
        TerminationReason::External,
        TerminationReason::KeyExpired,
        TerminationReason::Lost,
        TerminationReason::StartupTimeout,
        TerminationReason::InternalError,
    ];
    for reason in reasons {
        let state = BackendState::Terminated {
            last_status: BackendStatus::Ready,
            termination: Some(TerminationKind::Hard),
            reason: Some(reason),
            exit_code: Some(-1),
            signal: Some(9),
            message: Some("why".to_owned()),
        };
        part(&mut out, "state", &format!("terminated-{reason:?}"), &state);
    }

    let cluster = ClusterRecord {
        cluster_id: "cluster-1".to_owned(),
        token_secret: [7; 32],
        lease: LEASE,
        terminated_keep_ms: 3_600_000,
        key_events_kept: 65_536,
        max_ttl_ms: None,
    };
    line(&mut out, "record", "cluster", &cluster);
    line(&mut out, "record", "cluster-with-ceiling", &ClusterRecord { max_ttl_ms: Some(600_000), ..cluster });
    let progress = ProgressRecord {
        cluster_time_ms: 1_700_000_000_000,
        checksum: u64::MAX,
        published: vec![(64, 1), (128, u64::MAX)],
        keys_held: 1,
        idempotency_records: 2,
        supplied_ids: 3,
        last_drone_id: 4,
        key_events: 5,
    };
    line(&mut out, "record", "progress", &progress);
    let checksums = ChecksumsRecord {
        split: Some(ChecksumSplit { index: 1 << 40, values: vec![(1, 7), (300, u64::MAX)] }),
        accepted: Some(AcceptedChecksum { index: 64, value: 7, at_ms: 1000 }),
    };
    line(&mut out, "record", "checksums", &checksums);
    let key = KeyRecord {
        tag: "v2".to_owned(),
        holder: KeyHolder::Backend { id: "b1".to_owned(), drone_id: DroneId(3) },
        token: FencingToken(77),
        allow_renew: true,
        acquired_at_ms: 1000,
        expires_at_ms: 61_000,
        indexed_at_ms: 61_000,
        claim: None,
        client: None,
        is_managed: false,
        is_stopped: false,
    };
    line(&mut out, "record", "key", &key);
    let program = KeyHolder::Program { name: "cron on h1".to_owned(), expiry_ms: 30_000 };
    let locked = KeyRecord { holder: program, ..key };
    line(&mut out, "record", "locked_key", &locked);
    let claim = Some(Claim { id: 1 << 100, only_attempt: Some(300) });
    line(&mut out, "record", "claimed_key", &KeyRecord { claim, ..locked.clone() });
    let lease = PagedLease {
        id: "b1".into(),
        token: FencingToken(77),
        expires_at_ms: 91_000,
        renewable: Renewable::Yes,
    };
    line(&mut out, "record", "lease-page", &LeasePage { leases: vec![lease.clone()], indexed_at_ms: None });
    let leases = [Renewable::NeedsCheck, Renewable::For(6_000)]
        .map(|renewable| PagedLease { renewable, ..lease.clone() });
    line(
        &mut out,
        "record",
        "lease-page-filed",
        &LeasePage { leases: leases.into(), indexed_at_ms: Some(90_000) },
    );
    line(&mut out, "record", "backend", &backend());
    line(&mut out, "record", "backend-with-ttl", &BackendRecord { ttl_ms: Some(6_000), ..backend() });
    let mut drone = DroneRecord {
        cluster: "c".to_owned(),
        name: "d1".to_owned(),
        pool: "gpu".to_owned(),
        incarnation: "i1".to_owned(),
        data_id: Some("m1".to_owned()),
        session: DroneSession {
            id: "s1".to_owned(),
            address: "10.0.0.1".to_owned(),
            registered_index: 70,
            is_listed: true,
            controller: 2,
            version: "1".to_owned(),
            git_hash: "abc".to_owned(),
        },
        offer: Offer { labels: [("zone".to_owned(), "a".to_owned())].into(), max_backends: Some(300) },
        draining: true,
        backend_count: 5,
        registered_at_ms: 1000,
        heartbeat: Some(HeartbeatRecord {
            at_ms: 2000,
            term: 3,
            local_time_ms: -1,
            clock_error_ppm: Some(-7),
        }),
        drain_deadline_ms: Some(9000),
        stopping: true,
        heard_indexed_at_ms: Some(1500),
        own_leases: false,
        backends_digest: None,
        scheduling: None,
    };
    line(&mut out, "record", "drone-with-leases", &DroneRecord { own_leases: true, ..drone.clone() });
    let backends_digest = Some(["ba-1"].into_iter().collect());
    line(
        &mut out,
        "record",
        "drone-with-digest",
        &DroneRecord { own_leases: true, backends_digest, ..drone.clone() },
    );
    line(&mut out, "record", "drone", &drone);
    drone.heartbeat = None;
    line(&mut out, "record", "drone-without-heartbeat", &drone);
    let action = PendingAction::Spawn {
        target: SpawnTarget::Incarnation("i1".to_owned()),
        local_time_ms: 1_700_000_000_000,
        heartbeat_at_ms: 2000,
        lease: LEASE,
        token: FencingToken(77),
        launch: Launch::default(),
    };
    let mut action = ActionRecord { backend_id: "b1".to_owned(), action };
    line(&mut out, "record", "action-spawn", &action);
    if let PendingAction::Spawn { target, .. } = &mut action.action {
        *target = SpawnTarget::Session { session: "s1".to_owned(), address: "10.0.0.1".to_owned() };
    }
    line(&mut out, "record", "action-spawn-plane", &action);
    let action = PendingAction::Terminate { kind: TerminationKind::Soft, reason: TerminationReason::Swept };
    line(&mut out, "record", "action-terminate", &ActionRecord { backend_id: "b1".to_owned(), action });
    let idempotency = IdempotencyRecord {
        body_digest: [9; 16],
        expires_at_ms: 600_000,
        index: 77,
        outcome: Outcome::Acquired(holder()),
    };
    line(&mut out, "record", "idempotency", &idempotency);
    let restored = RestoredRecord {
        from_cluster_id: "cluster-1".to_owned(),
        from_index: 77,
        index: 77 + (1 << 32),
        lease: LEASE,
        terminated_keep_ms: 3_600_000,
        key_events_kept: 65_536,
        quarantine_ms: 60_000,
        acquisitions_from_ms: Some(1_700_000_060_000),
        max_ttl_ms: None,
    };
    line(&mut out, "record", "restored", &restored);
    line(
        &mut out,
        "record",
        "restored-with-ceiling",
        &RestoredRecord { max_ttl_ms: Some(600_000), ..restored },
    );
    let mut member_ids = MemberIdsRecord::default();
    member_ids.set_members([3, 9, 1, 2]);
    member_ids.set_members([3, 9, 4]);
    line(&mut out, "record", "member-ids", &member_ids);
    line(&mut out, "record", "proxies", &ProxiesRecord { at_ms: 1000, proxies: vec![proxy("px-a")] });
    let certificate = CertificateRecord {
        proxy: "px-a".to_owned(),
        lease_id: "l1".to_owned(),
        leased_at_ms: 1000,
        txt_value: Some("value".to_owned()),
    };
    line(&mut out, "record", "certificate", &certificate);
    let lost = LostDroneRecord { incarnations: vec!["i1".to_owned()], refuses_plane: true, at_ms: 1000 };
    line(&mut out, "record", "lost-drone", &lost);
    let access_token = AccessTokenRecord {
        name: "dr-a".to_owned(),
        grant: drone_grant(),
        created_at_ms: 1000,
        expires_at_ms: Some(61_000),
        templates: None,
    };
    line(&mut out, "record", "access-token", &access_token);
    let templates = Some(vec!["t".to_owned()]);
    line(&mut out, "record", "restricted-token", &AccessTokenRecord { templates, ..access_token });
    template_records(&mut out);
    let subdomain = SubdomainRecord {
        namespace: "games".to_owned(),
        first_token: FencingToken(77),
        is_confined: true,
        backends: 0,
        forget_at_ms: Some(1000),
    };
    line(&mut out, "record", "subdomain", &subdomain);
    let tag = "v2".to_owned();
    let backend = KeyHolder::Backend { id: "b1".to_owned(), drone_id: DroneId(3) };
    let program = KeyHolder::Program { name: "cron".to_owned(), expiry_ms: 60_000 };
    for (name, change) in [
        ("key-event-acquired", KeyChange::Acquired { tag: tag.clone(), holder: backend }),
        ("key-event-locked", KeyChange::Acquired { tag, holder: program }),
        ("key-event-released", KeyChange::Released),
        ("key-event-expired", KeyChange::Expired),
    ] {
        let namespace = "games".to_owned();
        let name_of_key = "room".to_owned();
        let event = KeyEventRecord {
            at: (78, 1),
            time_ms: 1000,
            namespace,
            name: name_of_key,
            token: FencingToken(77),
            change,
        };
        line(&mut out, "record", name, &event);
    }
    for role in AccessRole::ALL {
        part(&mut out, "role", role.as_str(), &role);
    }
    for (name, proposal) in all_proposals() {
        proposal_line(&mut out, &format!("extensible_{name}"), &proposal, FORMAT_LEVEL_EXTENSIBLE);
    }
    records_of_level_3(&mut out, drone);
    files_records(&mut out);
    alarm_records(&mut out);
    site_records(&mut out);
    machine_records(&mut out);
    round_records(&mut out);
    alarms_of_level_4(&mut out);
    typed_options(&mut out);
    paged_saves(&mut out);
    key_settings(&mut out);
    built_in_store(&mut out);
    for (name, command) in commands_of_level_4_for_operators() {
        line_at(&mut out, "proposal", name, &plain(command), 4);
    }
    lock_rounds(&mut out, locked.clone());
    backups(&mut out);
    isolation(&mut out);
    template_code(&mut out);
    certificates(&mut out);
    stopped_locks(&mut out, locked);
    successors(&mut out);
    key_versions(&mut out);
    host_checks(&mut out);

    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/bytes-v1.txt");
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        std::fs::write(path, &out).unwrap();
    }
    let pinned = std::fs::read_to_string(path).unwrap();
    for (now, then) in out.lines().zip(pinned.lines()) {
        assert_eq!(now, then, "the format changed");
    }
    assert_eq!(out.lines().count(), pinned.lines().count());
}

#[test]
fn every_command_of_the_first_layout_is_read_whole() {
    let pinned = include_str!("fixtures/bytes-v1.txt").lines().filter(|line| line.starts_with("proposal "));
    let byte = |hex: &str, at: usize| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
    let released: Vec<Vec<u8>> = pinned
        .filter_map(|line| line.rsplit(' ').next().filter(|hex| hex.starts_with("01")))
        .map(|hex| (0..hex.len()).step_by(2).map(|at| byte(hex, at)).collect())
        .collect();
    let variants: BTreeSet<u8> = released.iter().map(|bytes| bytes[1]).collect();
    assert!(variants.into_iter().eq(0..=38), "the first layout has 39 commands");
    for bytes in released {
        let proposal: Proposal = decode(&bytes).unwrap();
        assert_eq!(encode_proposal(&proposal, 1), bytes);
        assert_eq!(encode_at(&proposal, 3)[0], 2);
        // Only these two are proposed below level 3.
        let is_written =
            matches!(proposal.command, Command::FormCluster(_) | Command::RaiseFormatLevel { .. });
        for level in [1, 2] {
            assert_eq!(encode_at(&proposal, level) == bytes, is_written, "{proposal:?}");
        }
    }
}

#[test]
fn no_level_loses_a_field_or_the_idempotency_key() {
    let spawning = acquire(key(), Some(spawn("b1", &[1])));
    let combined =
        [confined(spawning.clone()), with_ttl(spawning.clone(), 0), confined(with_ttl(spawning, 6_000))];
    for command in all_proposals().into_iter().map(|(_, proposal)| proposal.command).chain(combined) {
        let proposal = idempotent(command, "request-1", 0xab);
        for level in 1..=FORMAT_LEVEL_MAX {
            assert_eq!(decode::<Proposal>(&encode_proposal(&proposal, level)).unwrap(), proposal);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4000, failure_persistence: None, ..ProptestConfig::default() })]

    /// Neither panics nor asks for memory that there is not (a length of 2^60 would abort the process).
    #[test]
    fn garbage_never_panics(mut bytes in prop::collection::vec(any::<u8>(), 0..80), version in 0..=2_u8) {
        if version > 0 && !bytes.is_empty() {
            bytes[0] = version;
        }
        let _ = decode::<Proposal>(&bytes);
        let _ = decode::<Part<Outcome>>(&bytes);
        let _ = decode::<BackendRecord>(&bytes);
        let _ = decode::<ProgressRecord>(&bytes);
        let _ = decode::<ActionRecord>(&bytes);
        let _ = decode::<IdempotencyRecord>(&bytes);
    }

    #[test]
    fn a_flipped_byte_never_panics(which in any::<prop::sample::Index>(), at in any::<prop::sample::Index>(), to in any::<u8>(), level in 1..=FORMAT_LEVEL_MAX) {
        let proposals = all_proposals();
        let (_, proposal) = which.get(&proposals);
        let mut bytes = encode_proposal(proposal, level);
        let at = at.index(bytes.len());
        bytes[at] = to;
        if let Ok(read) = decode::<Proposal>(&bytes) {
            // What decodes is a value of its own right.
            prop_assert_eq!(decode::<Proposal>(&encode_proposal(&read, level)).unwrap(), read);
        }
    }
}

#[test]
fn a_length_that_cannot_be_is_an_error() {
    // 2^60 heartbeats, and a namespace of 2^60 bytes.
    let empty = Command::RevokeKey { namespace: String::new(), name: String::new() };
    for command in [Command::Heartbeats(Vec::new()), empty] {
        let mut bytes = encode_proposal(&plain(command), 1)[..2].to_vec();
        bytes.push(253);
        bytes.extend_from_slice(&(1u64 << 60).to_le_bytes());
        assert!(decode::<Proposal>(&bytes).is_err());
    }
}

#[test]
fn what_is_unknown_was_written_by_a_newer_version() {
    let newer = |bytes: &[u8]| decode::<Proposal>(bytes).unwrap_err().to_string();
    let mut tick = encode_proposal(&plain(Command::Tick), 1);
    tick[1] = 250;
    assert!(newer(&tick).contains("newer version of Holdfast"), "a variant: {}", newer(&tick));
    tick[0] = 9;
    assert!(newer(&tick).contains("newer version of Holdfast"), "a version: {}", newer(&tick));
}

#[test]
fn an_unknown_field_was_written_by_a_newer_version() {
    let assert_newer = |bytes: &[u8]| {
        let error = decode::<Proposal>(bytes).unwrap_err();
        assert!(matches!(&error, StateError::Format(why) if why.contains("an unknown field")), "{error}");
    };
    let encode = |command| encode_at(&plain(command), FORMAT_LEVEL_EXTENSIBLE);
    for command in [
        acquire(key(), None),
        start(key(), "t", Starter::Leader, "b1", &[1]),
        register("d1", "i1", "s1", true),
        form(LEASE, 3_600_000),
    ] {
        // The mask of optional fields follows version and variant. This one has only its highest bit set.
        let mut bytes = encode(command);
        assert_eq!(bytes[2], 0);
        bytes.splice(2..3, [253, 0, 0, 0, 0, 0, 0, 0, 0x80]);
        assert_newer(&bytes);
    }
    // A field that is present with its default value. Only the missing idempotency key follows it.
    let mut bytes = encode(confined(acquire(key(), None)));
    let at = bytes.len() - 2;
    bytes[at] = 0;
    assert_newer(&bytes);
}
