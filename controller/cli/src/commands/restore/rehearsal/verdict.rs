use super::fate::{KeyFate, RehearsedKey, with_files};
use crate::common::format::{clean, count, duration, key, time, word};
use crate::common::{Cell, fields, table};
use holdfast_api::code::is_code_key;
use holdfast_api::files::Save;
use serde::Serialize;

/// Limit on the keys in the text table. The JSON lists all of them.
const LISTED_MAX: usize = 50;
const NEVER_CHECKED: [&str; 3] = [
    "what is newer than these backups, which a restore takes from the machines that are left",
    "whether the programs start, and whether the credentials may write to the stores",
    "whether the CAs have been rotated since the settings were saved",
];

#[derive(Default, Serialize)]
pub(super) struct RehearsalVerdict {
    pub(super) usable: bool,
    /// The machine that a restore would replace with a new one.
    pub(super) machine: String,
    pub(super) address: String,
    pub(super) cluster_id: String,
    pub(super) index: u64,
    pub(super) state_made_at_ms: u64,
    pub(super) quarantine_ms: u64,
    /// The URL of the built-in store's backup, and when its last run began.
    pub(super) backup: Option<String>,
    pub(super) backup_made_at_ms: Option<u64>,
    pub(super) credentials_usable: bool,
    pub(super) keys: Vec<RehearsedKey>,
    pub(super) problems: Vec<String>,
    pub(super) warnings: Vec<String>,
    pub(super) unchecked: Vec<String>,
}

impl RehearsalVerdict {
    /// Sorts the keys and computes `usable`. Call it once, after all checks.
    pub(super) fn conclude(&mut self) {
        self.keys.sort_by_cached_key(|it| (!it.faulty, it.found.namespace.clone(), it.found.name.clone()));
        if let faulty @ 1.. = self.keys.iter().filter(|it| it.faulty).count() as u64 {
            self.problems.push(format!("saves of {} are damaged or missing", count(faulty, "key")));
        }
        self.unchecked.extend(NEVER_CHECKED.map(str::to_owned));
        self.usable = self.problems.is_empty();
    }

    pub(super) fn text(&self, now_ms: u64) -> String {
        let dated = |at_ms: u64| format!("{}, {} ago", time(at_ms), duration(now_ms.saturating_sub(at_ms)));
        let (code, keys): (Vec<_>, Vec<_>) =
            self.keys.iter().partition(|it| is_code_key(&it.found.namespace, &it.found.name));
        let saves = self.keys.iter().filter_map(|it| with_files(it.found.save));
        let last_run = self.backup_made_at_ms.map_or_default(|at_ms| format!(", of {}", dated(at_ms)));
        let credentials = match self.credentials_usable {
            true => "the state knows the machine's tokens, and its CAs can issue new certificates",
            false => "not usable",
        };
        let mut parts = vec![fields(&[
            ("machine", format!("{}, which needs the address {}", self.machine, self.address)),
            ("state", format!("of {}, at index {}", dated(self.state_made_at_ms), self.index)),
            ("backup", self.backup.as_ref().map_or_default(|url| format!("{url}{last_run}"))),
            ("newest save", saves.map(|save| save.as_of_ms).max().map_or_default(dated)),
            ("keys' files", if keys.is_empty() { String::new() } else { tally(&keys) }),
            ("templates' code", if code.is_empty() { String::new() } else { tally(&code) }),
            (
                "later writes",
                format!(
                    "not counted: whatever was written after {} may be lost too",
                    time(self.state_made_at_ms)
                ),
            ),
            ("credentials", credentials.to_owned()),
            ("wait", format!("keys can be acquired {} after the start", duration(self.quarantine_ms))),
        ])];
        let losing = Vec::from_iter(self.keys.iter().filter(|it| {
            matches!(it.fate, KeyFate::GoesBack | KeyFate::Missing) || !it.found.lost_checkpoints.is_empty()
        }));
        let mut listed = table(losing.iter().copied().take(LISTED_MAX).map(row));
        if let more @ 1.. = losing.len().saturating_sub(LISTED_MAX) {
            listed += &format!("\nand {more} more, which --json lists");
        }
        parts.push(listed);
        parts.push(list("Not checked:", &self.unchecked));
        parts.push(list("Warnings:", &self.warnings));
        parts.push(list("Problems:", &self.problems));
        let verdict = if self.usable { "usable" } else { "NOT usable" };
        parts.push(format!("The backup is {verdict}. The rehearsal has changed nothing."));
        parts.retain(|part| !part.is_empty());
        parts.join("\n\n")
    }
}

fn tally(keys: &[&RehearsedKey]) -> String {
    let fates = [KeyFate::ComesBack, KeyFate::GoesBack, KeyFate::Missing];
    let [whole, earlier, missing] = fates.map(|fate| keys.iter().filter(|it| it.fate == fate).count());
    format!("{whole} would come back, {earlier} would go back, {missing} would be missing")
}

fn row(rehearsed: &RehearsedKey) -> Vec<Cell> {
    let found = &rehearsed.found;
    let shown = |save: Option<Save>| with_files(save).map_or("no files".to_owned(), |it| time(it.as_of_ms));
    let mut remarks = Vec::from_iter(found.damage.clone());
    if let lost @ 1.. = found.lost_checkpoints.len() as u64 {
        let what = if is_code_key(&found.namespace, &found.name) { "version" } else { "checkpoint" };
        remarks.push(format!("loses {}", count(lost, what)));
    }
    if rehearsed.fate == KeyFate::Missing && !rehearsed.faulty {
        remarks.push("saved after the last backup".to_owned());
    }
    vec![
        Cell::Left("KEY", key(&found.namespace, &found.name)),
        Cell::Left("RESULT", word(&rehearsed.fate).replace('_', " ")),
        Cell::Left("FROM", shown(found.known)),
        Cell::Left("TO", shown(found.save)),
        Cell::Maybe("REMARKS", remarks.join("; ")),
    ]
}

fn list(heading: &str, items: &[String]) -> String {
    let lines = Vec::from_iter(items.iter().map(|item| format!("- {}", clean(item))));
    if lines.is_empty() { String::new() } else { format!("{heading}\n{}", lines.join("\n")) }
}
