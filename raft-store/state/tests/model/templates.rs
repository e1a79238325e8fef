//! The model of templates, kept keys and key URLs: which starts must be refused, and why.

use super::sim::{Sim, key_name};
use super::{DRONES, KEYS, ttl_ms};
use crate::common::key;
use crate::common::templates::{CONNECT, keep, placed, put, revoke_key_tokens, start, template, with_egress};
use holdfast_state::backends::BACK_OFF_MS_MAX;
use holdfast_state::entry::{Outcome, Refusal};
use holdfast_state::kept::{KeptReads, StartQueue};
use holdfast_state::log::Command;
use holdfast_state::starts::Starter;
use holdfast_state::templates::{Template, TemplateReads, VersionReads};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Clone, Copy)]
pub enum TemplateOp {
    Put(&'static str, Option<u64>),
    Delete(&'static str),
    Keep(usize, Option<&'static str>),
    RevokeTokens(usize),
    Start { key: usize, template: &'static str, by: By, drones: [usize; 2] },
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum By {
    Connect,
    Leader,
    /// A key URL that was issued so many entries ago.
    Url(u64),
}

pub fn op() -> impl Strategy<Value = TemplateOp> {
    // One begins with the other, so that a wrong end of a scan shows.
    let name = || prop::sample::select(&["t", "t", "t", "tt"][..]);
    let by = prop_oneof![Just(By::Connect), Just(By::Leader), (0..40u64).prop_map(By::Url)];
    prop_oneof![
        3 => (name(), prop::option::weighted(0.4, ttl_ms())).prop_map(|(name, ttl_ms)| TemplateOp::Put(name, ttl_ms)),
        1 => name().prop_map(TemplateOp::Delete),
        4 => (0..KEYS, prop::option::weighted(0.8, name())).prop_map(|(key, name)| TemplateOp::Keep(key, name)),
        1 => (0..KEYS).prop_map(TemplateOp::RevokeTokens),
        12 => (0..KEYS, name(), by, [0..DRONES, 0..DRONES])
            .prop_map(|(key, template, by, drones)| TemplateOp::Start { key, template, by, drones }),
    ]
}

/// What operators have decided.
#[derive(Debug, Default)]
pub struct Rules {
    /// The first version of each, and the ttl of the newest.
    pub templates: BTreeMap<&'static str, (u64, Option<u64>)>,
    pub kept: BTreeMap<usize, &'static str>,
    suspended: BTreeSet<usize>,
    /// The log index of each key's last revocation.
    revoked: BTreeMap<usize, u64>,
}

impl Sim {
    pub fn template_step(&mut self, op: TemplateOp) -> Result<(), String> {
        if !self.has_own_leases() {
            return Ok(());
        }
        let (rules, index) = (&mut self.rules, self.replica.index + 1);
        let kept_by = |name| rules.kept.values().filter(|of| **of == name).count() as u64;
        let missing = |name: &str| Outcome::Refused(Refusal::NoSuchTemplate(name.to_owned()));
        let (command, expected) = match op {
            TemplateOp::Start { key, template, by, drones } => return self.start(key, template, by, drones),
            TemplateOp::Put(name, ttl_ms) => {
                rules.templates.entry(name).or_insert((index, None)).1 = ttl_ms;
                let mut template = Template { ttl_ms, key_domain: Some("keys".to_owned()), ..template() };
                if index.is_multiple_of(3) {
                    template.launch = with_egress(&template.launch, "none");
                }
                (put(name, template), Outcome::Stored { version: index, kept_keys: kept_by(name) })
            }
            TemplateOp::Delete(name) => {
                let expected = match kept_by(name) {
                    0 => rules.templates.remove(name).map_or(missing(name), |_| Outcome::Updated(true)),
                    kept_keys => Outcome::Refused(Refusal::TemplateInUse(kept_keys)),
                };
                (Command::DeleteTemplate { name: name.to_owned() }, expected)
            }
            TemplateOp::Keep(at, name) => {
                let expected = match name {
                    Some(name) if !rules.templates.contains_key(name) => missing(name),
                    Some(name) => Outcome::Updated(rules.kept.insert(at, name) != Some(name)),
                    None => Outcome::Updated(rules.kept.remove(&at).is_some()),
                };
                (keep(&key_name(at), name), expected)
            }
            TemplateOp::RevokeTokens(at) => {
                rules.revoked.insert(at, index);
                (revoke_key_tokens(&key_name(at), None), Outcome::Updated(true))
            }
        };
        expect(&self.propose(command), &expected)
    }

    /// The renewal of a key was allowed or prevented.
    pub fn suspend(&mut self, at: usize, is_suspended: bool) {
        let may_have_urls =
            self.model.get(&at).map_or(!self.rules.templates.is_empty(), |held| held.template.is_some());
        if !is_suspended {
            self.rules.suspended.remove(&at);
        } else if may_have_urls || self.rules.kept.contains_key(&at) {
            self.rules.suspended.insert(at);
        }
    }

    fn start(&mut self, at: usize, name: &'static str, by: By, drones: [usize; 2]) -> Result<(), String> {
        let starter = match by {
            By::Connect => CONNECT,
            By::Leader => Starter::Leader,
            By::Url(age) => {
                let issued_index = self.replica.index.saturating_sub(age);
                Starter::Url { user: None, issuer: None, issued_index, expires_at_ms: u64::MAX }
            }
        };
        let (backend_id, ids) = (self.next_backend_id(), drones.map(|drone| self.drones[drone].id));
        let trial_version = self.replica.view().trial(name).unwrap().map(|trial| trial.version);
        let command = start(key(&key_name(at), ""), name, starter.clone(), &backend_id, &ids);
        let outcome = self.propose(placed(command, 100 * at as u64, trial_version));
        let trial = self.replica.view().trial(name).unwrap();
        self.stats.started_on_trial +=
            u64::from(trial.is_some_and(|trial| trial.backend_id.as_ref() == Some(&backend_id)));
        let live = self.model.get(&at).filter(|held| held.expires_at_ms > self.now_ms());
        if let Some(refusal) = self.rules.refusal(at, name, &starter, live.is_some()) {
            self.stats.void_urls += u64::from(refusal == Refusal::UrlRevoked);
            self.stats.suspended += u64::from(refusal == Refusal::Suspended);
            return expect(&outcome, &Outcome::Refused(refusal));
        }
        let is_of_another = live.is_some_and(|held| held.template != Some(name));
        match outcome {
            Outcome::Refused(Refusal::OtherTemplate) if is_of_another => self.stats.other_template += 1,
            Outcome::Found(_) | Outcome::HeldFor { .. } if is_of_another => {
                return Err(format!("{name} leads to {live:?}"));
            }
            Outcome::Refused(Refusal::BacksOff { .. })
                if live.is_none() && self.rules.kept.contains_key(&at) => {}
            outcome => {
                let before = self.stats;
                self.follow(
                    at,
                    String::new(),
                    backend_id,
                    (Some(name), self.rules.templates[name].1),
                    outcome,
                )?;
                let acquired = self.stats.acquired - before.acquired;
                self.stats.started_by_leader += acquired * u64::from(by == By::Leader);
                self.stats.started_by_url += acquired * u64::from(matches!(by, By::Url(_)));
                if self.rules.kept.contains_key(&at) {
                    self.stats.kept_taken_over += self.stats.taken_over - before.taken_over;
                }
            }
        }
        Ok(())
    }
}

impl Rules {
    fn refusal(&self, at: usize, name: &str, by: &Starter, is_held: bool) -> Option<Refusal> {
        let first_version = self.templates.get(name).map(|(first_version, _)| *first_version);
        let valid_from = first_version.unwrap_or(u64::MAX).max(self.revoked.get(&at).copied().unwrap_or(0));
        match (by, self.kept.get(&at)) {
            (Starter::Url { issued_index, .. }, _) if *issued_index < valid_from => Some(Refusal::UrlRevoked),
            _ if first_version.is_none() => Some(Refusal::NoSuchTemplate(name.to_owned())),
            _ if is_held => None,
            (Starter::Leader | Starter::Url { .. }, _) if self.suspended.contains(&at) => {
                Some(Refusal::Suspended)
            }
            (Starter::Leader, None) => Some(Refusal::NotKept),
            (_, kept) => kept.filter(|of| **of != name).map(|_| Refusal::Kept),
        }
    }
}

pub fn expect(outcome: &Outcome, expected: &Outcome) -> Result<(), String> {
    if outcome == expected { Ok(()) } else { Err(format!("{outcome:?}, but the model has {expected:?}")) }
}

/// After the longest back-off, the leader finds exactly the kept keys that are free and not suspended.
pub fn invariant_13_free_kept_keys_are_due(sim: &Sim) -> Result<(), String> {
    let (view, mut due) = (sim.replica.view(), BTreeSet::new());
    for name in view.queued_templates(StartQueue::Kept).unwrap() {
        let version = view.template(&name).unwrap().unwrap().version;
        let keys = view
            .due_keys(StartQueue::Kept, &name, version, sim.now_ms() + BACK_OFF_MS_MAX, usize::MAX)
            .unwrap();
        due.extend(keys.into_iter().map(|key| (key.name, name.clone())));
    }
    let Rules { kept, suspended, .. } = &sim.rules;
    let free = kept.iter().filter(|(at, _)| !sim.model.contains_key(at) && !suspended.contains(at));
    if due == free.map(|(at, name)| (key_name(*at), (*name).to_owned())).collect() {
        return Ok(());
    }
    Err(format!("invariant 13: {due:?} is due, but the model has {:?} and {:?}", sim.rules, sim.model))
}
