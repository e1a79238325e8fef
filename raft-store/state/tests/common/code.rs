//! Builders of the commands for templates' code, and the invariants of its pins.

use super::files;
use holdfast_state::backends::{BackendRecord, Launch};
use holdfast_state::files::{CodeAction, CodeReads, FilesAction};
use holdfast_state::log::Command;
use holdfast_state::templates::TemplateVersion;
use holdfast_tables::codec::decode;
use holdfast_tables::{MemState, ReadState, Table, View, row_keys};
use holdfast_types::BackendStatus;
use holdfast_types::files::{Code, Save, SaveId, SaveKind};
use holdfast_types::run_options::RunOptions;
use std::collections::BTreeMap;

pub fn save(id: SaveId) -> Save {
    Save { id, kind: SaveKind::Import, as_of_ms: 0, bytes: 100, files: 1 }
}

/// A launch with that code of the template `t`.
pub fn launch(id: SaveId) -> Launch {
    let code = Code { template: "t".to_owned(), save: save(id) };
    Launch::new(serde_json::json!({}), RunOptions::default()).with_code(code)
}

pub fn command(action: CodeAction) -> Command {
    files::command(files::STORE, 1, FilesAction::Code { template: "t".to_owned(), action })
}

/// The code of every version and of every backend that has not terminated is pinned.
pub(super) fn tables_agree(state: &MemState) {
    let view = View(state);
    let rows = |table| state.scan(table, &[], None, usize::MAX).unwrap();
    for (_, stored) in rows(Table::TemplateVersions) {
        if let Some(code) = decode::<TemplateVersion>(&stored).unwrap().template.launch.code() {
            assert_eq!(view.code(&code.template, code.save.id).unwrap().as_ref(), Some(code));
        }
    }
    let mut counts = BTreeMap::<Vec<u8>, u64>::new();
    for (_, backend) in rows(Table::Backends) {
        let backend = decode::<BackendRecord>(&backend).unwrap();
        if let Some((template, id)) = backend.template_name().zip(backend.code)
            && backend.state().status() != BackendStatus::Terminated
        {
            assert!(view.code(template, id).unwrap().is_some(), "{backend:?}");
            *counts.entry(row_keys::pair(template, &id.to_string())).or_default() += 1;
        }
    }
    let counts = counts.into_iter().map(|(row, count)| (row, count.to_be_bytes().to_vec()));
    assert_eq!(rows(Table::CodeBackends), Vec::from_iter(counts));
}
