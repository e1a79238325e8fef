//! Formats files and saves as text. Save times are already wall-clock times, so they need no [`Clock`].

use crate::common::format::{clean, duration, key, or_dash, time, word};
use crate::common::saves::{as_of, described};
use crate::common::{Cell, Clock, fields};
use holdfast_api::files::{FilesInfo, FilesLoss, FilesState, Save};
use holdfast_api::files_record::is_unnamed;
use holdfast_api::time::WallTime;
use indicatif::HumanBytes;
use std::collections::BTreeMap;

/// The drone name in a [`FilesLoss`] if the drone is unknown, as after a cluster is restored from a backup.
const UNKNOWN_DRONE: &str = "an unknown drone";

pub(super) fn row(info: &FilesInfo) -> Vec<Cell> {
    vec![
        Cell::Maybe("NAMESPACE", info.namespace.clone()),
        Cell::Left("NAME", info.name.clone()),
        Cell::Left("STATE", word(&info.state)),
        Cell::Maybe("DRONE", info.drone.clone().unwrap_or_default()),
        Cell::Right("SIZE", or_dash(info.head.map(|head| HumanBytes(head.bytes)))),
        Cell::Left(
            "LAST SAVE",
            info.head.map_or_else(|| "never".to_owned(), |head| as_of(&head) + &age(info)),
        ),
        Cell::Maybe("PROBLEM", info.problem.clone().unwrap_or_default()),
    ]
}

/// Returns the age of the last save, as in `, 3s ago`, if the backend is running; else an empty string.
fn age(info: &FilesInfo) -> String {
    let head =
        if info.state == FilesState::Running { info.head.filter(|head| head.as_of_ms > 0) } else { None };
    head.map_or_default(|head| {
        format!(", {} ago", duration(WallTime::now().ms_since(WallTime::from_ms(head.as_of_ms))))
    })
}

/// Returns the checkpoints that have a name, skipping those listed only under their id.
fn named_saves(checkpoints: &BTreeMap<String, Save>) -> impl Iterator<Item = (&String, &Save)> {
    checkpoints.iter().filter(|(name, save)| !is_unnamed(name, save))
}

pub(super) fn save_row(save: &Save, info: Option<&FilesInfo>) -> Vec<Cell> {
    let names = info.iter().flat_map(|info| named_saves(&info.checkpoints));
    let names = names.filter(|(_, named)| named.id == save.id);
    let version = info.and_then(|info| info.version_of(save.id)).and_then(|period| {
        Some(format!("{}{}", period.version?, if period.served { "" } else { " (never ready)" }))
    });
    vec![
        Cell::Left("SAVE", save.id.to_string()),
        Cell::Left("AS OF", as_of(save)),
        Cell::Left("KIND", word(&save.kind)),
        Cell::Right("SIZE", HumanBytes(save.bytes).to_string()),
        Cell::Right("FILES", save.files.to_string()),
        Cell::Maybe("VERSION", version.unwrap_or_default()),
        Cell::Maybe("NAME", Vec::from_iter(names.map(|(name, _)| name.as_str())).join(", ")),
    ]
}

/// Returns the fields that describe the files in `files show` and `keys show`. `label` names the first.
pub(crate) fn state_fields(
    label: &'static str,
    info: &FilesInfo,
    clock: &Clock,
) -> [(&'static str, String); 5] {
    let problem = info.problem.as_ref().map_or_default(|problem| format!(": {problem}"));
    [
        (label, format!("{}{problem}", word(&info.state))),
        ("written on", info.drone.clone().unwrap_or_default()),
        ("last save", info.head.map_or_else(|| "none".to_owned(), |head| described(&head) + &age(info))),
        info.loss.as_ref().map_or_default(|loss| loss_field(loss, clock)),
        ("note", info.note.clone().unwrap_or_default()),
    ]
}

/// Formats the field that says that a key resumed from a save, not from its drone's local files. Every
/// failover records that, even if nothing was lost, so the label says "loss" only for `UNKNOWN_DRONE`.
fn loss_field(loss: &FilesLoss, clock: &Clock) -> (&'static str, String) {
    let at = clock.time(loss.at_ms);
    let drone = &loss.drone;
    let from = loss.resumed_from.as_ref().map_or_else(|| "an empty directory".to_owned(), described);
    if drone == UNKNOWN_DRONE {
        ("last loss", format!("{at}: went on from {from}, without any later changes on {drone}"))
    } else {
        ("resumed", format!("{at}: from {from}, in place of the working copy on {drone}"))
    }
}

pub(super) fn shown(info: &FilesInfo, clock: &Clock) -> String {
    let mut lines = vec![
        ("name", info.name.clone()),
        ("namespace", info.namespace.clone()),
        ("store", info.store.clone()),
    ];
    lines.extend(state_fields("state", info, clock));
    lines.extend(
        named_saves(&info.checkpoints)
            .map(|(name, save)| ("named save", format!("{name}: {}", described(save)))),
    );
    fields(&lines)
}

/// Describes the unsaved changes that a restore or import would set aside, for a key that is not running.
pub(super) fn unsaved_changes(info: &FilesInfo) -> Option<String> {
    let key = key(&info.namespace, &info.name);
    let drone = clean(info.drone.as_deref().unwrap_or("its drone"));
    let since = info.head.map_or_else(|| "its first start".to_owned(), |head| time(head.as_of_ms));
    if info.state == FilesState::Saving {
        return Some(format!(
            "What {key} has written since {since} was still being saved. If `holdfast files history` lacks that save, {drone} \
             sets the changes aside, in files/unsaved below its data directory."
        ));
    }
    matches!(info.state, FilesState::Unsaved | FilesState::Lost).then(|| {
        format!(
            "Any changes that {key} has made since {since} were not saved, and no backend gets them again. If {drone} still has \
             them, it sets them aside when it is connected, in files/unsaved below its data directory."
        )
    })
}
