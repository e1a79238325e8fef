//! No acknowledged write is lost, and every backend starts on files that existed at some instant.
//!
//! Clients note the writes that were acknowledged, and each backend reports what it has found in its [`super::ledger`] before it changes
//! anything. A write must be in what every backend with a higher token found, even if that backend started before the acknowledgement.
//! Few saves are ever started on, so a sample of the others is checked for being of one instant too.

use super::ledger::Contents;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// What a backend reports, as one line of JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerStart {
    /// Its key's name.
    pub key: String,
    /// Its fencing token.
    pub token: u64,
    /// Whether it has `HOLDFAST_FILES_AS_OF`.
    pub follows_loss: bool,
    /// What it has found.
    pub found: Contents,
}

/// The highest number of a write, by key and token. A ledger that has it has all lower ones.
pub type HighestWrites = BTreeMap<String, BTreeMap<u64, u64>>;

#[derive(Debug, Default)]
struct Acknowledged {
    count: usize,
    highest: HighestWrites,
}

/// Compares what clients were told with what backends have found.
#[derive(Debug)]
pub struct DurabilityCheck {
    /// The backends' `LEDGER`.
    pub starts_file: PathBuf,
    acknowledged: Mutex<Acknowledged>,
    /// The number of saves in the sample, and the first that was torn or missing.
    sampled: Mutex<(usize, Option<String>)>,
}

impl DurabilityCheck {
    /// Reads the backends' reports from this file.
    pub fn new(starts_file: &Path) -> Self {
        Self {
            starts_file: starts_file.to_owned(),
            acknowledged: Mutex::default(),
            sampled: Mutex::default(),
        }
    }

    /// Notes that a client has seen the write with this number acknowledged by the backend with this token.
    pub fn acknowledge(&self, key: &str, token: u64, number: u64) {
        self.acknowledged.lock().count += 1;
        self.observe(key, token, number);
    }

    /// As [`Self::acknowledge`], for a client that has only seen the write under `save: always`. It is not
    /// counted.
    pub fn observe(&self, key: &str, token: u64, number: u64) {
        let mut acknowledged = self.acknowledged.lock();
        let highest = acknowledged.highest.entry(key.to_owned()).or_default().entry(token).or_default();
        *highest = number.max(*highest);
    }

    /// Notes what a save of the key holds.
    pub fn sample(&self, key: &str, save: Contents) {
        let (count, torn) = &mut *self.sampled.lock();
        *count += 1;
        if torn.is_none() {
            *torn = save.torn.map(|why| format!("files that never existed: a save of {key} has {why}"));
        }
    }

    /// Notes that a save is not where it must be.
    pub fn note_missing(&self, problem: String) {
        self.sampled.lock().1.get_or_insert(problem);
    }

    /// The writes that are acknowledged so far.
    pub fn writes(&self) -> HighestWrites {
        self.acknowledged.lock().highest.clone()
    }

    /// The number of saves in the sample.
    pub fn sampled(&self) -> usize {
        self.sampled.lock().0
    }

    /// The number of acknowledged writes.
    pub fn acknowledged(&self) -> usize {
        self.acknowledged.lock().count
    }

    /// The token and the number of the key's latest acknowledged write.
    pub fn last_write(&self, key: &str) -> Option<(u64, u64)> {
        self.acknowledged.lock().highest.get(key)?.last_key_value().map(|(token, number)| (*token, *number))
    }

    /// The backends' reports so far.
    pub fn starts(&self) -> Vec<LedgerStart> {
        let text = std::fs::read_to_string(&self.starts_file).unwrap_or_default();
        let whole_lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        whole_lines.map(|line| serde_json::from_str(line).expect("a backend's report")).collect()
    }

    /// The first violation of each key. Later backends inherit it.
    pub fn problems(&self) -> Vec<String> {
        let (starts, mut problems) = (self.starts(), BTreeMap::new());
        for start in &starts {
            if let Some(problem) = torn(start, &starts).or_else(|| self.lost(start)) {
                problems.entry(&start.key).or_insert(problem);
            }
        }
        problems.into_values().chain(self.sampled.lock().1.clone()).collect()
    }

    fn lost(&self, LedgerStart { key, token, found, .. }: &LedgerStart) -> Option<String> {
        self.acknowledged.lock().highest.get(key)?.range(..token).find_map(|(writer, highest)| {
            let kept = found.writes.get(writer).copied().unwrap_or(0);
            (kept < *highest).then(|| {
                format!(
                    "an acknowledged write is lost: token {token} of {key} found {kept} writes of token {writer}, whose \
                     write {highest} was acknowledged"
                )
            })
        })
    }
}

/// Besides being in order, the files must continue those that their last writer started on.
fn torn(LedgerStart { key, token, found, .. }: &LedgerStart, starts: &[LedgerStart]) -> Option<String> {
    let why = found.torn.clone().or_else(|| {
        let mut inherited = found.writes.clone();
        let (writer, _) = inherited.pop_last()?;
        let writers_start = starts.iter().find(|start| start.key == *key && start.token == writer);
        let continues = writer < *token && writers_start.is_some_and(|start| start.found.writes == inherited);
        (!continues).then(|| format!("{:?} does not continue {writers_start:?}", found.writes))
    })?;
    Some(format!("files that never existed: token {token} of {key} found {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Write 2 of token 5 is acknowledged. Each start is a token and the writes that it has found.
    fn problems(starts: &[(u64, &[(u64, u64)])]) -> String {
        let line = |(token, writes): &(u64, &[(u64, u64)])| {
            let found = Contents { writes: writes.iter().copied().collect(), torn: None };
            let start = LedgerStart { key: "k".to_owned(), token: *token, follows_loss: false, found };
            serde_json::to_string(&start).unwrap() + "\n"
        };
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), starts.iter().map(line).collect::<String>()).unwrap();
        let check = DurabilityCheck::new(file.path());
        check.acknowledge("k", 5, 2);
        check.acknowledge("k", 5, 1);
        check.acknowledge("other", 6, 1);
        check.problems().concat()
    }

    #[test]
    fn only_writes_that_were_not_acknowledged_may_be_missing_later() {
        assert_eq!(problems(&[(5, &[]), (7, &[(5, 3)]), (9, &[(5, 2)])]), "");
        assert!(problems(&[(5, &[]), (7, &[(5, 1)])]).contains("token 7 of k found 1 writes of token 5"));
        assert!(problems(&[(5, &[]), (7, &[(5, 2)]), (9, &[])]).contains("token 9 of k found 0 writes"));
    }

    #[test]
    fn a_mixture_of_two_backends_files_is_reported() {
        assert_eq!(problems(&[(5, &[]), (7, &[(5, 2)]), (9, &[(5, 2), (7, 4)])]), "");
        assert!(problems(&[(5, &[]), (7, &[(5, 2)]), (9, &[(5, 3), (7, 4)])]).contains("never existed"));
    }
}
