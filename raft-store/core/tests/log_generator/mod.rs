//! Writes the logs that [`crate::recorded_logs`] replays, and prints what they cover:
//! `cargo test -p holdfast-core record_the_logs -- --ignored --nocapture`.
//!
//! Each step reads the state and proposes what a drone, a program, the leader or an operator might, with a few mistakes.

mod cluster;
mod drones;
mod files;
mod keys;
mod restore;
mod templates;

use crate::common::{idempotent, plain};
use crate::recorded_logs::{Payload, RecordedEntry, RecordedLog, folder, rows_hash, stored_rows};
use holdfast_core::codec::{decode, encode_at};
use holdfast_core::command::{Command, Proposal};
use holdfast_core::kv::{MemState, ReadState, Table};
use holdfast_core::limits::{HOUR_MS, WEEK_MS};
use holdfast_core::outcome::Outcome;
use holdfast_core::txn::Txn;
use holdfast_core::view::View;
use holdfast_types::KeyConfig;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

const ENTRIES: usize = 5_500;

#[derive(Default)]
struct Generator {
    seed: Cell<u64>,
    state: MemState,
    entries: Vec<RecordedEntry>,
    effects: Vec<crate::recorded_logs::Effect>,
    term: u64,
    index: u64,
    now_ms: u64,
    level: u32,
    last_level: u32,
    own_term_only: bool,
    tells_renewals: bool,
    beat_at_ms: u64,
    renewed_at_ms: u64,
    silent: Option<i32>,
    /// The key and the template that most steps concern for a while, so that rules meet.
    hot: (KeyConfig, String),
    store: String,
    /// Earlier proposals, of which some arrive again.
    recent: Vec<Proposal>,
    /// The names in the commands and outcomes, and the tables that were written.
    seen: BTreeSet<String>,
    refused: usize,
}

impl Generator {
    fn below(&self, bound: u64) -> u64 {
        self.seed.set(self.seed.get() + 1);
        xxhash_rust::xxh3::xxh3_64(&self.seed.get().to_le_bytes()) % bound
    }

    fn chance(&self, percent: u64) -> bool {
        self.below(100) < percent
    }

    /// A chance of something that needs a format level.
    fn since(&self, level: u32, percent: u64) -> bool {
        self.level >= level && self.chance(percent)
    }

    fn any<T: Clone>(&self, of: &[T]) -> Option<T> {
        of.get(self.below(of.len().max(1) as u64) as usize).cloned()
    }

    fn pick<T: Clone>(&self, of: &[T]) -> T {
        self.any(of).unwrap()
    }

    fn word(&self, of: &[&str]) -> String {
        self.pick(of).to_owned()
    }

    fn maybe(&self, percent: u64, of: &[&str]) -> Option<String> {
        self.chance(percent).then(|| self.word(of))
    }

    fn name(&self, prefix: &str, count: u64) -> String {
        format!("{prefix}{}", self.below(count))
    }

    fn fresh(&self, prefix: &str) -> String {
        format!("{prefix}{}", self.index)
    }

    /// Usually the right number.
    fn nearly(&self, number: u64) -> u64 {
        number + u64::from(self.chance(5))
    }

    fn view(&self) -> View<&MemState> {
        View(&self.state)
    }

    fn rows(&self, table: Table) -> Vec<(Vec<u8>, Vec<u8>)> {
        self.state.scan(table, &[], None, usize::MAX).unwrap()
    }

    fn wall_ms(&self) -> u64 {
        self.now_ms + 5_000
    }

    fn append(&mut self, payload: Payload) -> Option<Outcome> {
        self.index += 1;
        let entry = RecordedEntry {
            term: self.term,
            index: self.index,
            tells_renewals: self.tells_renewals,
            payload,
        };
        let mut txn = Txn::new(&self.state);
        if entry.tells_renewals {
            txn.tell_renewals();
        }
        let effect = match entry.apply(&mut txn) {
            Ok(effect) => effect,
            Err(error) => {
                let Payload::Proposal { bytes, .. } = entry.payload else { panic!("{error}") };
                println!("left out: {error}: {:?}", decode::<Proposal>(&bytes));
                self.index -= 1;
                return None;
            }
        };
        let writes = txn.into_writes();
        let put = writes.iter().filter(|(_, value)| value.is_some());
        self.seen.extend(put.map(|((table, _), _)| format!("table:{table:?}")));
        self.state.commit(writes);
        self.level = self.view().format_level().unwrap();
        let outcome = bincode::decode_from_slice(&effect.outcome, bincode::config::standard());
        self.entries.push(entry);
        self.effects.push(effect);
        outcome.ok().map(|(outcome, _)| outcome)
    }

    fn propose(&mut self, proposal: Proposal) -> Option<Outcome> {
        // A released log holds no layout that may still change, and few commands that its level refuses.
        let level = proposal.command.level();
        let forms = matches!(proposal.command, Command::FormCluster(_));
        if level > self.last_level.max(5) || (level > self.level && !forms && self.chance(95)) {
            return None;
        }
        let bytes = encode_at(&proposal, self.level);
        let cluster_time_ms = self.now_ms - if self.chance(2) { 700 } else { 0 };
        let outcome =
            self.append(Payload::Proposal { cluster_time_ms, own_term_only: self.own_term_only, bytes })?;
        let mut texts = vec![("outcome", format!("{outcome:?}"))];
        if matches!(outcome, Outcome::Refused(_)) {
            self.refused += 1;
        } else {
            texts.push(("command", format!("{:?}", proposal.command)));
        }
        for (kind, text) in texts {
            let words: Vec<_> =
                text.split(|c: char| !c.is_alphanumeric()).filter(|it| !it.is_empty()).collect();
            // The word before a name tells the variants of two enums apart.
            let pairs =
                words.windows(2).filter(|it| it.iter().all(|word| word.chars().all(char::is_alphabetic)));
            self.seen.extend(pairs.map(|it| format!("{kind}:{}>{}", it[0], it[1])));
            self.seen.extend(
                words.iter().filter(|it| it.starts_with(char::is_uppercase)).map(|it| format!("{kind}:{it}")),
            );
        }
        self.recent.push(proposal);
        if self.recent.len() > 60 {
            self.recent.remove(0);
        }
        Some(outcome)
    }

    fn run(&mut self, command: Command) -> Option<Outcome> {
        self.propose(plain(command))
    }

    /// Proposes a request that may have an idempotency key.
    fn request(&mut self, command: Command) -> Option<Outcome> {
        if self.chance(70) {
            return self.run(command);
        }
        let key = if self.chance(10) { self.name("again", 2) } else { self.fresh("r") };
        self.propose(idempotent(command, &key, self.below(2) as u8))
    }

    fn pass_time(&mut self) {
        self.now_ms += match self.below(1_500) {
            0 => self.pick(&[WEEK_MS, 5 * WEEK_MS, 25 * HOUR_MS]),
            1 => self.pick(&[HOUR_MS, 7 * HOUR_MS, 11 * 60_000]),
            2..=9 => self.pick(&[20_000, 36_000, 55_000, 60_000, 130_000]),
            10..=70 => 5_000,
            _ => self.pick(&[0, 0, 0, 100, 500, 1_000]),
        };
    }

    fn generate(&mut self, entries: usize, raises: bool) {
        let mut theme = 0;
        while self.entries.len() < entries {
            if self.chance(4) {
                theme = self.below(16);
                self.hot = (self.any_key("k"), self.word(&["t", "t", "u", "v"]));
                self.tells_renewals = self.chance(40);
                self.silent = self.drone().map(|(id, _)| id).filter(|_| self.chance(25));
            }
            if raises && self.entries.len() * self.last_level as usize / entries >= self.level as usize {
                self.raise(self.level + 1);
            }
            self.pass_time();
            self.keep_running();
            match if self.chance(55) { theme } else { self.below(20) } {
                0 | 16 => self.acquire(),
                1 | 2 => self.locks(),
                3 | 17 => self.drone_step(),
                4 | 18 => self.backend_step(),
                5 => self.key_step(),
                6 | 7 if self.level >= 2 => self.template_step(),
                8 | 9 if self.level >= 3 => self.files_step(),
                10 if self.level >= 3 => self.alarm_step(),
                11 if self.level >= 3 => self.deploy(),
                12 if self.level >= 5 => self.tls_step(),
                13 if self.level >= 3 => self.machine_step(),
                14 => self.cluster_step(),
                19 => self.any(&self.recent).and_then(|again| self.propose(again)),
                _ => match self.below(4) {
                    0 => self.acquire(),
                    1 => self.cluster_step(),
                    2 => self.start(),
                    _ => self.backend_step(),
                },
            };
        }
    }

    fn new(seed: u64, last_level: u32) -> Self {
        Self {
            seed: Cell::new(seed << 32),
            term: 1,
            now_ms: 1_700_000_000_000,
            level: 1,
            last_level,
            hot: (crate::common::key("k0", ""), "t".to_owned()),
            store: "store".to_owned(),
            ..Self::default()
        }
    }
}

#[test]
#[ignore = "it replaces the recorded logs"]
fn record_the_logs() {
    let mut logs: Vec<_> = (1..=6).map(|level| (format!("level-{level}"), level, level, false)).collect();
    for level in [5, 6] {
        logs.push((format!("raised-1-to-{level}"), 1, level, false));
        logs.push((format!("restored-{level}"), level, level, true));
    }
    let mut seen = BTreeMap::<String, usize>::new();
    for (seed, (name, first_level, level, is_restored)) in (1..).zip(logs) {
        let mut generator = Generator::new(seed, level);
        if is_restored {
            generator.form("earlier", first_level);
            generator.generate(2_500, false);
            generator = generator.restored();
        }
        let first_rows = stored_rows(&generator.state);
        generator.form("cluster-1", first_level);
        generator.generate(if is_restored { ENTRIES / 2 } else { ENTRIES }, first_level < level);
        assert_eq!(generator.level, level);
        println!("{name}: {} entries, {} refused", generator.entries.len(), generator.refused);
        for word in generator.seen {
            *seen.entry(word).or_default() += 1;
        }
        let Generator { entries, effects, state, .. } = generator;
        let log = RecordedLog { level, first_rows, entries, effects, last_rows_hash: rows_hash(&state) };
        log.write(&folder().join(format!("{name}.zst")));
    }
    println!("in how many logs each name occurs: {seen:?}");
}
