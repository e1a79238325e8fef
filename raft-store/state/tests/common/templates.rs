//! Builders of the commands for templates, and the invariants of their tables.

use super::key;
use holdfast_state::access::KeyRevocation;
use holdfast_state::backends::{BackendReads, Launch};
use holdfast_state::files::FileReads;
use holdfast_state::kept::KeyRules;
use holdfast_state::log::Command;
use holdfast_state::starts::{Start, StartFilesReads, Starter};
use holdfast_state::templates::{
    KEYS_VERSIONS_MAX, TEMPLATE_VERSIONS_MAX, Template, TemplateCounts, TemplateReads, VersionReads,
    VersionState,
};
use holdfast_tables::codec::decode;
use holdfast_tables::old_levels::{FORMAT_LEVEL_KEY_VERSIONS, FORMAT_LEVEL_VERSIONS};
use holdfast_tables::{MemState, ReadState, Table, View, row_keys};
use holdfast_types::network::Egress;
use holdfast_types::run_options::RunOptions;
use holdfast_types::{BackendStatus, DroneId, KeyConfig};
use std::collections::{BTreeMap, BTreeSet};

pub const CONNECT: Starter = Starter::Connect { is_generated: false };

pub fn template() -> Template {
    Template { cluster: "c".to_owned(), ..Template::default() }
}

pub fn put(name: &str, template: Template) -> Command {
    Command::PutTemplate { name: name.to_owned(), template: Box::new(template) }
}

pub fn start(key: KeyConfig, template: &str, by: Starter, backend_id: &str, candidates: &[i32]) -> Command {
    Command::Start(Box::new(Start {
        key,
        template: template.to_owned(),
        by,
        backend_id: backend_id.to_owned(),
        secret_token: "secret".to_owned(),
        candidates: candidates.iter().copied().map(DroneId).collect(),
        memory_bytes: 0,
        trial_version: None,
    }))
}

/// The same start with a memory limit and a version on trial.
pub fn placed(start: Command, memory_bytes: u64, trial_version: Option<u64>) -> Command {
    let Command::Start(start) = start else { panic!("{start:?}") };
    Command::Start(Box::new(Start { memory_bytes, trial_version, ..*start }))
}

pub fn try_template(name: &str, template: Template, key: Option<KeyConfig>, watch_ms: u64) -> Command {
    Command::TryTemplate { name: name.to_owned(), template: Box::new(template), key, watch_ms }
}

pub fn end_trial(name: &str, version: u64, releases: bool) -> Command {
    Command::EndTrial { name: name.to_owned(), version, releases }
}

pub fn roll_back(name: &str, from: u64, to: u64, cause: Option<&str>) -> Command {
    Command::RollBack { name: name.to_owned(), from, to, cause: cause.map(str::to_owned) }
}

pub fn keep(name: &str, template: Option<&str>) -> Command {
    Command::Keep { key: key(name, ""), template: template.map(str::to_owned) }
}

/// A template that serves only these namespaces.
pub fn limited_to(namespaces: &[&str]) -> Template {
    Template { namespaces: Some(namespaces.iter().map(|it| (*it).to_owned()).collect()), ..template() }
}

pub fn revoke_key_tokens(name: &str, user: Option<&str>) -> Command {
    revocation(&key(name, ""), user, None, false)
}

pub fn revocation(key: &KeyConfig, user: Option<&str>, issuer: Option<&str>, closes: bool) -> Command {
    Command::RevokeKeyTokens {
        namespace: key.namespace.clone(),
        name: key.name.clone(),
        user: user.map(str::to_owned),
        issuer: issuer.map(str::to_owned),
        closes,
    }
}

/// Every count is that of its rows, and `due_starts` and `due_alarms` have exactly the kept keys that are free and not suspended.
pub(super) fn tables_agree(state: &MemState) {
    versions_agree(state);
    let view = View(state);
    let rows = |table| state.scan(table, &[], None, usize::MAX).unwrap();
    let index = |table| -> BTreeSet<Vec<u8>> { rows(table).into_iter().map(|(entry, _)| entry).collect() };
    let templates = BTreeMap::from_iter(view.templates("", usize::MAX).unwrap());

    let mut due_starts = BTreeSet::new();
    let mut due_alarms = BTreeSet::new();
    let mut kept = Vec::new();
    let mut key_rules = 0;
    for (row, bytes) in rows(Table::KeyRules) {
        let rules: KeyRules = decode(&bytes).unwrap();
        assert_ne!(rules, KeyRules::default());
        key_rules += u64::from(rules.is_suspended || !rules.is_by_alarm);
        let Some(keep) = rules.keep else { continue };
        // The template of an alarm can be deleted.
        let newest = templates.get(&keep.template).map(|record| record.version);
        assert!(newest.is_some() || rules.is_by_alarm, "{keep:?} has no template");
        assert_eq!(keep.due.is_some(), state.get(Table::Keys, &row).unwrap().is_none(), "{keep:?}");
        if let Some(due) = keep.due.filter(|_| !rules.is_suspended) {
            let (namespace, name) = row_keys::split_pair(&row).unwrap();
            let of_row = KeyConfig { namespace: namespace.to_owned(), ..key(name, "") };
            let has_files = view.files(&of_row).unwrap().is_some_and(|files| !files.is_deleted());
            let is_left_out = templates.get(&keep.template).is_some_and(|it| {
                !it.template.serves(namespace)
                    || (has_files && it.template.launch.options().files.is_none())
                    || view.has_foreign_files(&of_row, Some(&keep.template), &it.template.launch).unwrap()
            });
            assert!(
                newest.is_none_or(|newest| due.version <= newest + u64::from(is_left_out)),
                "the leader's scan would never reach {keep:?}"
            );
            let queue = if rules.is_by_alarm { &mut due_alarms } else { &mut due_starts };
            queue.insert(row_keys::due_start(&keep.template, due.version, due.at_ms, &row));
        }
        if !rules.is_by_alarm {
            kept.push(keep.template);
        }
    }
    assert_eq!(index(Table::DueStarts), due_starts);
    assert_eq!(index(Table::DueAlarms), due_alarms);
    for (name, record) in &templates {
        assert_eq!(record.kept_keys, kept.iter().filter(|of| *of == name).count() as u64, "{name}");
    }

    let (mut ends, mut issuers) = (BTreeSet::new(), BTreeMap::<Vec<u8>, u64>::new());
    for (row, bytes) in rows(Table::KeyRevocations) {
        let revocation: KeyRevocation = decode(&bytes).unwrap();
        assert!(revocation.closes_below <= revocation.index, "{revocation:?}");
        ends.insert(row_keys::timed(revocation.forget_at_ms, &row));
        if let Some(issuer) = revocation.issuer {
            *issuers.entry(issuer.into_bytes()).or_default() += 1;
        }
    }
    assert_eq!(index(Table::KeyRevocationEnds), ends);
    let issuer_revocations: u64 = issuers.values().sum();
    let issuers = issuers.into_iter().map(|(issuer, count)| (issuer, count.to_be_bytes().to_vec()));
    assert_eq!(rows(Table::IssuerRevocations), Vec::from_iter(issuers));

    let counts = TemplateCounts {
        templates: templates.len() as u64,
        key_rules,
        kept_keys: kept.len() as u64,
        due_starts: due_starts.len() as u64,
        key_revocations: ends.len() as u64 - issuer_revocations,
        issuer_revocations,
    };
    assert_eq!(view.template_counts().unwrap(), counts);
    if view.format_level().unwrap() < 2 {
        assert_eq!(state.get(Table::Meta, row_keys::TEMPLATE_COUNTS).unwrap(), None, "level 1 has none");
    }
}

/// Each template has a bounded history with its current version. Only the newest can be on trial, and a trial's backend lives.
fn versions_agree(state: &MemState) {
    let view = View(state);
    let templates = BTreeMap::from_iter(view.templates("", usize::MAX).unwrap());
    for (name, current) in &templates {
        let versions = view.template_versions(name).unwrap();
        let of_keys =
            if view.format_level().unwrap() < FORMAT_LEVEL_KEY_VERSIONS { 0 } else { KEYS_VERSIONS_MAX };
        assert!(versions.len() <= TEMPLATE_VERSIONS_MAX + of_keys, "{versions:?}");
        let (_, stored) = versions.iter().find(|(number, _)| *number == current.version).unwrap();
        assert_eq!((&stored.template, &stored.state), (&current.template, &VersionState::Released));
        let trial = view.trial(name).unwrap();
        let on_trial = versions.iter().filter(|(_, stored)| stored.state == VersionState::OnTrial);
        assert!(
            on_trial.map(|(number, _)| *number).eq(trial.as_ref().map(|trial| trial.version)),
            "{versions:?}"
        );
        let Some(trial) = trial else { continue };
        assert_eq!(trial.version, versions[0].0);
        if let Some(id) = &trial.backend_id {
            let backend = view.backend(id).unwrap().unwrap();
            assert!(backend.state().status() < BackendStatus::Terminated, "{trial:?} would never end");
            assert_eq!(backend.template_version(), Some(trial.version));
        }
    }
    for table in [Table::TemplateVersions, Table::Trials] {
        for (row, _) in state.scan(table, &[], None, usize::MAX).unwrap() {
            assert!(
                view.format_level().unwrap() >= FORMAT_LEVEL_VERSIONS,
                "levels 1 and 2 have no {table:?}"
            );
            let name = row.split(|byte| *byte == 0).next().unwrap();
            assert!(templates.contains_key(std::str::from_utf8(name).unwrap()), "{row:?}");
        }
    }
}

/// `egress` is `none`, or one destination.
pub fn with_egress(launch: &Launch, egress: &str) -> Launch {
    let egress = if egress == "none" { Egress::None } else { Egress::Also(vec![egress.parse().unwrap()]) };
    Launch::new(serde_json::json!({}), RunOptions { egress: Some(egress), ..launch.options().clone() })
}
