//! Replays the long random logs in `fixtures/logs`, and compares every entry's results with those that were recorded. A
//! difference means that replicas of two versions would disagree about one log.
//!
//! The logs are frozen. Their generator is in the history: `git log -- raft-store/state/tests/log_generator`.
//! `UPDATE_GOLDENFILES=1` rewrites the results of the logs that reach an unreleased format level, and never those of a
//! released level.

use bincode::config::standard;
use bincode::{Decode, Encode};
use holdfast_state::entry::Outcome;
use holdfast_state::log::{Proposal, apply_blank, apply_encoded, apply_membership};
use holdfast_tables::clock::Stamp;
use holdfast_tables::codec::decode;
use holdfast_tables::{MemState, Position, StateError, Table, Txn, View};
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::xxh3_64;

/// Raise this when a format level is released.
const RELEASED_LEVEL_MAX: u32 = 6;
const LOGS: usize = 10;

/// A table's number, a key and its value.
type StoredRow = (u8, Vec<u8>, Vec<u8>);

/// The content of one file, in bincode and compressed with zstd.
#[derive(Encode, Decode)]
struct RecordedLog {
    /// The highest format level that the log reaches.
    level: u32,
    /// The state before the first entry, which is empty unless it was restored from a backup.
    first_rows: Vec<StoredRow>,
    entries: Vec<RecordedEntry>,
    effects: Vec<Effect>,
    /// A hash of the final state, which also covers what the running checksum leaves out.
    last_rows_hash: u64,
}

#[derive(Encode, Decode)]
struct RecordedEntry {
    term: u64,
    index: u64,
    tells_renewals: bool,
    payload: Payload,
}

#[derive(Debug, Encode, Decode)]
enum Payload {
    Blank,
    Membership { ids: Vec<u64>, voters: Vec<Vec<u64>> },
    Proposal { cluster_time_ms: u64, own_term_only: bool, bytes: Vec<u8> },
}

/// What one entry gave. Blank and membership entries give only a checksum.
#[derive(Default, PartialEq, Encode, Decode)]
struct Effect {
    outcome: Vec<u8>,
    replayed: bool,
    wakeups: String,
    cluster_time_ms: u64,
    expired_keys: u64,
    late_renewals: u64,
    checksum: u64,
}

impl Effect {
    fn shown(&self) -> [(&'static str, String); 7] {
        let outcome = bincode::decode_from_slice::<Outcome, _>(&self.outcome, standard()).ok();
        [
            ("outcome", format!("{:?} from {:02x?}", outcome.map(|(outcome, _)| outcome), self.outcome)),
            ("replayed", self.replayed.to_string()),
            ("wakeups", self.wakeups.clone()),
            ("cluster time", self.cluster_time_ms.to_string()),
            ("expired keys", self.expired_keys.to_string()),
            ("late renewals", self.late_renewals.to_string()),
            ("checksum of the writes", format!("{:016x}", self.checksum)),
        ]
    }
}

impl RecordedEntry {
    fn apply(&self, txn: &mut Txn) -> Result<Effect, StateError> {
        let at = Position { term: self.term, index: self.index };
        let mut effect = Effect::default();
        match &self.payload {
            Payload::Blank => apply_blank(txn, at)?,
            Payload::Membership { ids, voters } => apply_membership(txn, at, ids.clone(), voters.clone())?,
            &Payload::Proposal { cluster_time_ms, own_term_only, ref bytes } => {
                let applied = apply_encoded(txn, at, Stamp { cluster_time_ms, own_term_only }, bytes)?;
                effect.outcome = bincode::encode_to_vec(&applied.outcome, standard()).unwrap();
                effect.replayed = applied.replayed;
                effect.wakeups = format!("{:?}", applied.wakeups);
                effect.cluster_time_ms = applied.cluster_time_ms;
                effect.expired_keys = applied.tally.expired_keys;
                effect.late_renewals = applied.tally.late_renewals;
            }
        }
        effect.checksum = View(&*txn).progress()?.checksum;
        Ok(effect)
    }

    fn shown(&self) -> String {
        let content = match &self.payload {
            Payload::Proposal { bytes, .. } => format!("{:?}", decode::<Proposal>(bytes)),
            other => format!("{other:?}"),
        };
        format!("entry {} of term {}, {content}", self.index, self.term)
    }
}

impl RecordedLog {
    fn read(path: &Path) -> Self {
        let bytes = zstd::decode_all(std::fs::File::open(path).unwrap()).unwrap();
        bincode::decode_from_slice(&bytes, standard()).unwrap().0
    }

    fn write(&self, path: &Path) {
        let bytes = bincode::encode_to_vec(self, standard()).unwrap();
        std::fs::write(path, zstd::bulk::compress(&bytes, 17).unwrap()).unwrap();
    }

    /// Applies up to `batch_max` entries in each transaction, shows `look` the number and the effect of each, and returns
    /// the hash of the final state.
    fn replay(
        &self,
        batch_max: usize,
        mut look: impl FnMut(usize, Effect) -> Result<(), String>,
    ) -> Result<u64, String> {
        let table = |number| Table::ALL.into_iter().find(|table| *table as u8 == number).unwrap();
        let mut state = MemState::default();
        let rows = self.first_rows.iter().cloned();
        state.commit(rows.map(|(number, key, value)| ((table(number), key), Some(value))).collect());
        let mut head = None;
        let mut number = 0;
        let runs = self.entries.chunk_by(|a, b| a.tells_renewals == b.tells_renewals);
        for batch in runs.flat_map(|run| run.chunks(batch_max)) {
            // Single entries read the head from the state, as after a restart. Batches pass it on, as a replica does.
            let mut txn = if batch_max == 1 { Txn::new(&state) } else { Txn::after(&state, head) };
            if batch[0].tells_renewals {
                txn.emit_renewals();
            }
            for entry in batch {
                let applied = entry.apply(&mut txn).map_err(|error| format!("\n  it failed: {error}"));
                let looked = applied.and_then(|effect| look(number, effect));
                looked.map_err(|difference| entry.shown() + &difference)?;
                number += 1;
            }
            head = txn.head();
            let writes = txn.into_writes();
            state.commit(writes);
        }
        Ok(rows_hash(&state))
    }

    fn check(&self, batch_max: usize) -> Result<(), String> {
        let hash = self.replay(batch_max, |number, effect| {
            let recorded = &self.effects[number];
            if effect == *recorded {
                return Ok(());
            }
            let differing = recorded.shown().into_iter().zip(effect.shown()).filter(|(was, is)| was != is);
            let lines =
                differing.map(|((what, was), (_, is))| format!("\n  {what} was {was}\n  {what} is  {is}"));
            Err(lines.collect::<Vec<_>>().concat())
        })?;
        if hash == self.last_rows_hash { Ok(()) } else { Err("the final state differs".to_owned()) }
    }

    fn record_again(&mut self) {
        let mut effects = Vec::new();
        let hash = self.replay(1, |_, effect| {
            effects.push(effect);
            Ok(())
        });
        self.last_rows_hash = hash.unwrap();
        self.effects = effects;
    }
}

fn stored_rows(state: &MemState) -> Vec<StoredRow> {
    state.rows().map(|((table, key), value)| (*table as u8, key.clone(), value.clone())).collect()
}

fn rows_hash(state: &MemState) -> u64 {
    xxh3_64(&bincode::encode_to_vec(stored_rows(state), standard()).unwrap())
}

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/logs")
}

#[test]
fn every_recorded_log_gives_what_it_gave() {
    let updates = std::env::var("UPDATE_GOLDENFILES").is_ok_and(|value| value == "1");
    let mut paths: Vec<_> = std::fs::read_dir(folder()).unwrap().map(|file| file.unwrap().path()).collect();
    paths.sort();
    assert_eq!(paths.len(), LOGS, "{paths:?}");
    let mut failures = Vec::new();
    for path in paths {
        let mut log = RecordedLog::read(&path);
        if updates && log.level > RELEASED_LEVEL_MAX && log.check(1).is_err() {
            log.record_again();
            log.write(&path);
        }
        let name = path.file_name().unwrap().display();
        failures.extend([1, 13].into_iter().find_map(|batch_max| {
            let difference = log.check(batch_max).err()?;
            Some(format!("{name}, in batches of up to {batch_max}: {difference}"))
        }));
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
