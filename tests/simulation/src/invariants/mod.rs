//! What must hold at every moment, one file for each. Whatever happens that could break an invariant is reported to it at
//! once, so the first step that breaks one ends the run. (Three invariants are a matter of time: `progress` while a
//! fault lasts, `kept_keys_run`, and that everything heals afterwards, in `world::heals`.)
//!
//! The invariants look at what *is*, not at what some controller believes: at the processes that run on the machines, at
//! the entries that are on the disks, at real time.

mod acknowledged_is_durable;
mod alarms_are_done;
mod answers_are_current;
mod exclusion;
mod expires_as_granted;
mod files_follow_their_key;
mod held_for_something;
mod intentions_survive;
mod joins_are_allowed;
mod keeps_its_timeline;
mod kept_keys_run;
mod keys;
mod newest_session_counts;
mod no_early_expiry;
pub mod no_early_kill;
mod no_resurrection;
mod one_leader_per_term;
pub mod progress;
mod quarantine;
mod replicas_agree;
pub mod runs_under_its_key;
mod saves_have_copies;
mod serves_only_when_raised;
mod starts_are_allowed;
mod starts_are_placed;
mod tokens_grow;
mod unknown_is_unknown;
mod versions_are_tried;

pub use files_follow_their_key::WriteIds;
pub use keeps_its_timeline::KeyTimeline;
pub use kept_keys_run::KeptKeysRun;
pub use keys::{RoundCounts, program_name};
pub use starts_are_placed::{Choice, has_wrong_clock};
pub use versions_are_tried::BROKEN_SOURCE;

use holdfast_raft_store::simulated::{LogEntry, LogId};
use holdfast_state::backends::BackendReads;
use holdfast_state::entry::{Outcome, Wakeup};
use holdfast_state::log::{Command, Proposal};
use holdfast_state::starts::Starter;
use holdfast_tables::{MemState, View};
use holdfast_types::DroneId;
use keys::KeyEvent;
use std::cell::RefCell;
use std::collections::BTreeSet;

/// Cluster time and real time are rounded to milliseconds in several places.
const ROUNDING_NS: u64 = 5_000_000;

/// A broken invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// Name of its file.
    pub invariant: &'static str,
    pub what: String,
}

type Check = Result<(), String>;

/// An entry that was applied for the first time, on any replica.
pub struct Committed<'a> {
    pub entry: &'a LogEntry,
    /// Of an ordinary entry.
    pub proposal: Option<&'a Proposal>,
    pub outcome: Option<&'a Outcome>,
    /// The outcome is that of an earlier entry with the same idempotency key.
    pub is_replayed: bool,
    pub wakeups: &'a [Wakeup],
    /// The state after it.
    pub rows: &'a MemState,
    pub cluster_time_ms: u64,
    /// When its leader appended it, in real time.
    pub appended_ns: u64,
}

#[derive(Default)]
pub struct Invariants {
    pub exclusion: exclusion::Exclusion,
    pub tokens_grow: tokens_grow::TokensGrow,
    pub keys: keys::Keys,
    pub acknowledged_is_durable: acknowledged_is_durable::AcknowledgedIsDurable,
    pub replicas_agree: replicas_agree::ReplicasAgree,
    pub one_leader_per_term: one_leader_per_term::OneLeaderPerTerm,
    pub unknown_is_unknown: unknown_is_unknown::UnknownIsUnknown,
    pub answers_are_current: answers_are_current::AnswersAreCurrent,
    pub runs_under_its_key: runs_under_its_key::RunsUnderItsKey,
    pub held_for_something: held_for_something::HeldForSomething,
    pub intentions_survive: intentions_survive::IntentionsSurvive,
    pub newest_session_counts: newest_session_counts::NewestSessionCounts,
    pub starts_are_allowed: starts_are_allowed::StartsAreAllowed,
    pub kept_keys_run: kept_keys_run::KeptKeysRun,
    pub alarms_are_done: alarms_are_done::AlarmsAreDone,
    pub joins_are_allowed: joins_are_allowed::JoinsAreAllowed,
    /// The kinds of commands of `world/key_settings.rs` that were not refused.
    pub settings_applied: std::collections::BTreeSet<&'static str>,
    pub versions_are_tried: versions_are_tried::VersionsAreTried,
    pub files_follow_their_key: files_follow_their_key::FilesFollowTheirKey,
    pub saves_have_copies: saves_have_copies::SavesHaveCopies,
    pub serves_only_when_raised: serves_only_when_raised::ServesOnlyWhenRaised,
    quarantine: quarantine::Quarantine,
    /// While a fault lasts.
    pub progress: Option<progress::Progress>,
    /// See [`crate::Options::only_exclusion`].
    pub only_exclusion: bool,
    /// Terms in which a member stood without waiting for the time-out, because the leader seemed to have ended.
    pub early_terms: BTreeSet<u64>,
    /// Snapshots that a member has installed.
    pub snapshots_installed: u64,
    /// The first that was broken.
    pub violation: Option<Violation>,
}

thread_local! {
    static INVARIANTS: RefCell<Invariants> = RefCell::default();
}

/// Tells the invariants what has happened.
pub fn observe<T>(work: impl FnOnce(&mut Invariants) -> T) -> T {
    INVARIANTS.with(|it| work(&mut it.borrow_mut()))
}

/// Forgets everything.
pub fn reset() {
    INVARIANTS.with(|it| drop(it.take()));
}

impl Invariants {
    pub fn check(&mut self, invariant: &'static str, check: Check) {
        // A run that does not heal must end too.
        let counts = !self.only_exclusion || matches!(invariant, "exclusion" | "heals");
        if let Err(what) = check
            && counts
        {
            self.violation.get_or_insert(Violation { invariant, what });
        }
    }

    /// A backend's process has begun to run.
    pub fn backend_started(&mut self, key: &str, backend: &str, token: u64) {
        self.held_for_something.runs(backend);
        self.kept_keys_run.started(key);
        let started = self.exclusion.started(key, backend, token);
        self.check("exclusion", started);
        let started = self.tokens_grow.started(key, token);
        self.check("tokens_grow", started);
        self.check("intentions_survive", self.intentions_survive.started(backend));
    }

    /// A controller has chosen the drones that it proposes for a key.
    pub fn drones_chosen(&mut self, choice: &Choice<'_>, candidates: &[DroneId]) {
        self.check("starts_are_placed", choice.avoids_wrong_clocks(candidates));
        if let Some(failed) = choice.failed_drone().filter(|failed| candidates.contains(failed)) {
            self.check("starts_are_placed", choice.goes_back(failed, |_| true));
            self.kept_keys_run.may_fail_again(&choice.key.name);
        }
    }

    /// A leader has confirmed a read.
    pub fn read_confirmed(&mut self, index: u64, at_least: u64) {
        let confirmed = answers_are_current::AnswersAreCurrent::read_confirmed(index, at_least);
        self.check("answers_are_current", confirmed);
    }

    /// Something of a backend may run until then, in real time.
    pub fn may_run(&mut self, key: &str, backend: &str, until_ns: u64) {
        let held = self.keys.held(key).filter(|held| held.backend == backend);
        let held_until_ns = held.map(|held| self.runs_under_its_key.held_until_ns(held));
        let held_until_ns = held_until_ns.or(self.quarantine.held_until_ns(backend));
        self.check("runs_under_its_key", runs_under_its_key::may_run(backend, held_until_ns, until_ns));
    }

    /// The timeline of a backend's key is used.
    pub fn uses_timeline(&mut self, backend: &str, check: impl FnOnce(&KeyTimeline) -> Check) {
        self.check("keeps_its_timeline", check(&self.keys.timeline(backend)));
    }

    /// The cluster was stopped, and a new one begins after this entry, with one member.
    pub fn restored(&mut self, at: LogId, member: u64) {
        for held in self.keys.take_all() {
            let held_until_ns = self.runs_under_its_key.held_until_ns(&held);
            self.quarantine.abandoned(held.backend, held_until_ns);
        }
        self.starts_are_allowed.rules = Default::default();
        // The new cluster has another time.
        self.runs_under_its_key = Default::default();
        self.acknowledged_is_durable.restored(at, member);
    }

    /// Nothing of a backend runs any more.
    pub fn backend_ended(&mut self, key: &str, backend: &str) {
        self.exclusion.ended(key, backend);
    }

    /// A member that leads has told another one so.
    pub fn leads(&mut self, term: u64, member: u64) {
        let leads = self.one_leader_per_term.leads(term, member);
        self.check("one_leader_per_term", leads);
        if let (Some(progress), Some((_, newest))) = (&mut self.progress, self.one_leader_per_term.newest()) {
            progress.leads(newest);
        }
    }

    /// An entry was applied by a member. `checksum` is that of its state after the entry.
    pub fn applied(&mut self, member: u64, at: LogId, checksum: u64) -> bool {
        match self.replicas_agree.applied(member, at, checksum) {
            Ok(is_first) => is_first,
            Err(what) => {
                self.check("replicas_agree", Err(what));
                false
            }
        }
    }

    /// Checks the state after an entry that has scheduled a backend, freed a key or changed a template's versions.
    fn check_state(&mut self, committed: &Committed<'_>) {
        let (Some(proposal), Some(outcome)) = (committed.proposal, committed.outcome) else { return };
        let scheduled = match outcome {
            Outcome::Acquired(holder) | Outcome::HeldFor { holder, is_new: true, .. } => {
                Some(&holder.backend_id)
            }
            _ => None,
        };
        if matches!(proposal.command, Command::UnpinKey { .. }) {
            self.versions_are_tried.unpinned(committed.entry.log_id.index);
        }
        let is_stored = matches!(outcome, Outcome::Stored { .. });
        let changes_versions = is_stored || matches!(proposal.command, Command::EndTrial { .. });
        let frees_key = committed.wakeups.iter().any(|wakeup| matches!(wakeup, Wakeup::KeyFreed { .. }));
        if scheduled.is_none() && !changes_versions && !frees_key {
            return;
        }
        let rows = committed.rows;
        self.versions_are_tried.rolled_back +=
            u64::from(is_stored && matches!(proposal.command, Command::RollBack { .. }));
        let followed = self.versions_are_tried.follow(rows);
        self.check("versions_are_tried", followed);
        self.check("starts_are_placed", starts_are_placed::memory_adds_up(rows));
        if let Some(id) = scheduled
            && let Some(backend) = View(rows).backend(id).expect("the state can be read")
        {
            self.check("starts_are_placed", starts_are_placed::scheduled(committed, &backend));
            let tried = self.versions_are_tried.scheduled(rows, id, &backend);
            self.check("versions_are_tried", tried);
        }
    }

    /// It was the first one that applied it.
    pub fn committed(&mut self, committed: &Committed<'_>) {
        let at = committed.entry.log_id;
        self.answers_are_current.committed(at.index);
        self.runs_under_its_key.stamped(committed.cluster_time_ms, committed.appended_ns);
        let durable = self.acknowledged_is_durable.committed(committed.entry);
        self.check("acknowledged_is_durable", durable);
        let known = self.unknown_is_unknown.committed(committed.proposal);
        self.check("unknown_is_unknown", known);
        let raised = self.serves_only_when_raised.committed(committed);
        self.check("serves_only_when_raised", raised);
        let newest = self.newest_session_counts.committed(committed);
        self.check("newest_session_counts", newest);
        let done = self.alarms_are_done.committed(committed, &self.keys);
        self.check("alarms_are_done", done);
        let allowed = self.starts_are_allowed.committed(committed, &self.keys, &self.alarms_are_done);
        self.check("starts_are_allowed", allowed);
        let copied = self.saves_have_copies.committed(committed);
        self.check("saves_have_copies", copied);
        let followed = self.files_follow_their_key.committed(committed);
        self.check("files_follow_their_key", followed);
        let joined = self.joins_are_allowed.committed(committed);
        self.check("joins_are_allowed", joined);
        self.check_state(committed);
        let is_by_leader = committed.proposal.is_some_and(
            |proposal| matches!(&proposal.command, Command::Start(start) if start.by == Starter::Leader),
        );
        for event in self.keys.follow(committed) {
            match event {
                KeyEvent::Acquired { key, is_held } => {
                    self.kept_keys_run.acquired(&key, is_by_leader);
                    let acquired = self.tokens_grow.acquired(&key, at.index);
                    self.check("tokens_grow", acquired);
                    let free =
                        if is_held { Err(format!("{key} was acquired while it was held")) } else { Ok(()) };
                    self.check("no_early_expiry", free);
                    self.check("quarantine", self.quarantine.acquired(&key, committed.appended_ns));
                }
                KeyEvent::Freed { key, held, is_reported } => {
                    if !is_reported {
                        self.kept_keys_run.expired(&key);
                    }
                    let ended = no_early_expiry::freed(&key, &held, is_reported, committed);
                    self.check("no_early_expiry", ended);
                    let gone = runs_under_its_key::freed(&key, self.exclusion.running(&key));
                    self.check("runs_under_its_key", gone);
                }
                KeyEvent::Confirmed { held, token } => {
                    let current =
                        answers_are_current::confirmed(held.as_ref(), token, committed.cluster_time_ms);
                    self.check("answers_are_current", current);
                }
                KeyEvent::Answered { holder, expiry_ms } => self.uses_timeline(&holder, |timeline| {
                    let is_right = timeline.lease.expiry_ms == expiry_ms;
                    is_right
                        .then_some(())
                        .ok_or(format!("{holder} is told a ttl of {expiry_ms} ms: {timeline:?}"))
                }),
                KeyEvent::Renewed { held, by } => {
                    // `held_for_something` bounds how long a key is renewed while nothing runs.
                    held.iter().for_each(|held| self.kept_keys_run.excuse(&held.key));
                    let renewed = no_resurrection::renewed(held.as_ref(), &by, committed.cluster_time_ms);
                    self.check("no_resurrection", renewed);
                }
            }
        }
        self.check("expires_as_granted", expires_as_granted::committed(committed, &self.keys));
    }
}
