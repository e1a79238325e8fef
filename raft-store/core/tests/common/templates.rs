//! Builders of the commands for templates, and the invariants of their tables.

use super::key;
use holdfast_core::codec::decode;
use holdfast_core::command::{Command, Start, Starter};
use holdfast_core::kv::{MemState, ReadState, Table, keys};
use holdfast_core::records::{KeyRevocation, KeyRules, Template, TemplateCounts};
use holdfast_core::view::View;
use holdfast_types::KeyConfig;
use std::collections::{BTreeMap, BTreeSet};

pub const CONNECT: Starter = Starter::Connect { is_generated: false };

pub fn template() -> Template {
    Template { cluster: "c".to_owned(), executable_json: "{}".to_owned(), ..Template::default() }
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
        candidates: candidates.to_vec(),
    }))
}

pub fn keep(name: &str, template: Option<&str>) -> Command {
    Command::Keep { key: key(name, ""), template: template.map(str::to_owned) }
}

pub fn revoke_key_tokens(name: &str, user: Option<&str>) -> Command {
    Command::RevokeKeyTokens {
        namespace: String::new(),
        name: name.to_owned(),
        user: user.map(str::to_owned),
    }
}

/// Every count is that of its rows, and `due_starts` has exactly the kept keys that are free and not suspended.
pub(super) fn tables_agree(state: &MemState) {
    let view = View(state);
    let rows = |table| state.scan(table, &[], None, usize::MAX).unwrap();
    let index = |table| -> BTreeSet<Vec<u8>> { rows(table).into_iter().map(|(entry, _)| entry).collect() };
    let templates = BTreeMap::from_iter(view.templates("", usize::MAX).unwrap());

    let (mut due_starts, mut kept) = (BTreeSet::new(), Vec::new());
    for (row, bytes) in rows(Table::KeyRules) {
        let rules: KeyRules = decode(&bytes).unwrap();
        assert_ne!(rules, KeyRules::default());
        let Some(keep) = rules.keep else { continue };
        let newest = templates[&keep.template].version;
        assert_eq!(keep.due.is_some(), state.get(Table::Keys, &row).unwrap().is_none(), "{keep:?}");
        if let Some(due) = keep.due.filter(|_| !rules.is_suspended) {
            assert!(due.version <= newest, "the leader's scan would never reach {keep:?}");
            due_starts.insert(keys::due_start(&keep.template, due.version, due.at_ms, &row));
        }
        kept.push(keep.template);
    }
    assert_eq!(index(Table::DueStarts), due_starts);
    for (name, record) in &templates {
        assert_eq!(record.kept_keys, kept.iter().filter(|of| *of == name).count() as u64, "{name}");
    }

    let ends: BTreeSet<Vec<u8>> = rows(Table::KeyRevocations)
        .iter()
        .map(|(row, bytes)| keys::timed(decode::<KeyRevocation>(bytes).unwrap().forget_at_ms, row))
        .collect();
    assert_eq!(index(Table::KeyRevocationEnds), ends);

    let counts = TemplateCounts {
        templates: templates.len() as u64,
        key_rules: rows(Table::KeyRules).len() as u64,
        kept_keys: kept.len() as u64,
        due_starts: due_starts.len() as u64,
        key_revocations: ends.len() as u64,
    };
    assert_eq!(view.template_counts().unwrap(), counts);
    if view.format_level().unwrap() < 2 {
        assert_eq!(
            state.get(Table::Meta, keys::TEMPLATE_COUNTS).unwrap(),
            None,
            "a released replica has none"
        );
    }
}
