//! Starts are allowed: a void key URL neither starts nor finds a backend, the leader starts only kept keys and those with a due
//! alarm, neither starts a suspended key, and a kept key is acquired only from its template. Judged by the committed commands, not by
//! the state.

use super::alarms_are_done::AlarmsAreDone;
use super::keys::Keys;
use super::{Check, Committed};
use holdfast_state::entry::Outcome;
use holdfast_state::log::Command;
use holdfast_state::starts::{Start, Starter};
use std::collections::{BTreeMap, BTreeSet};

/// What the operator of the present cluster has decided.
#[derive(Default)]
pub struct Rules {
    /// The first version of each template.
    pub templates: BTreeMap<String, u64>,
    /// By key: its template.
    pub kept: BTreeMap<String, String>,
    pub suspended: BTreeSet<String>,
    /// By key and user: the index of the last revocation.
    revoked: BTreeMap<(String, Option<String>), u64>,
    /// The digests of the access tokens, by name.
    pub issuers: BTreeMap<String, String>,
}

#[derive(Default)]
pub struct StartsAreAllowed {
    pub rules: Rules,
    /// Backends that were started from a template.
    started: BTreeSet<String>,
    pub by_leader: u64,
    pub by_url: u64,
    /// Starts that reached the log with a void key URL, and for a suspended key.
    pub void: u64,
    pub suspended: u64,
}

impl StartsAreAllowed {
    /// `keys` has not seen the entry yet.
    pub fn committed(&mut self, committed: &Committed<'_>, keys: &Keys, alarms: &AlarmsAreDone) -> Check {
        let (Some(proposal), Some(outcome)) = (committed.proposal, committed.outcome) else { return Ok(()) };
        if let Command::Start(start) = &proposal.command {
            return self.start(start, outcome, committed.cluster_time_ms, alarms.is_due(&start.key.name));
        }
        let (rules, index) = (&mut self.rules, committed.entry.log_id.index);
        match &proposal.command {
            _ if committed.is_replayed || matches!(outcome, Outcome::Refused(_)) => {}
            Command::PutTemplate { name, .. } => _ = rules.templates.entry(name.clone()).or_insert(index),
            Command::DeleteTemplate { name } => _ = rules.templates.remove(name),
            Command::Keep { key, template: Some(name) } => {
                _ = rules.kept.insert(key.name.clone(), name.clone())
            }
            Command::Keep { key, template: None } => _ = rules.kept.remove(&key.name),
            Command::SetAllowRenew { name, allow: true, .. } => _ = rules.suspended.remove(name),
            Command::SetAllowRenew { name, .. } => {
                let may_have_urls = keys.held(name).is_none_or(|held| self.started.contains(&held.backend));
                if may_have_urls || rules.kept.contains_key(name) {
                    rules.suspended.insert(name.clone());
                }
            }
            Command::RevokeKeyTokens { name, user, .. } => {
                rules.revoked.insert((name.clone(), user.clone()), index);
            }
            Command::CreateAccessToken { name, digest, templates: Some(_), .. } => {
                rules.issuers.insert(name.clone(), digest.clone());
            }
            Command::RevokeAccessToken { name } => _ = rules.issuers.remove(name),
            command => {
                if is_new(outcome)
                    && command.acquired_key().is_some_and(|key| rules.kept.contains_key(&key.name))
                {
                    return Err(format!("a kept key was acquired by {command:?}"));
                }
            }
        }
        Ok(())
    }

    fn start(&mut self, start: &Start, outcome: &Outcome, now_ms: u64, has_due_alarm: bool) -> Check {
        let is_void = self.rules.is_void(start, now_ms);
        let is_suspended =
            self.rules.suspended.contains(&start.key.name) && !matches!(start.by, Starter::Connect { .. });
        self.void += u64::from(is_void);
        self.suspended += u64::from(is_suspended);
        if is_void && !matches!(outcome, Outcome::Refused(_)) {
            return Err(format!("the void key URL of {start:?} got {outcome:?}"));
        }
        if !is_new(outcome) {
            return Ok(());
        }
        self.started.insert(start.backend_id.clone());
        self.by_leader += u64::from(start.by == Starter::Leader);
        self.by_url += u64::from(matches!(start.by, Starter::Url { .. }));
        match self.rules.kept.get(&start.key.name) {
            _ if is_suspended => Err(format!("{start:?} acquired a suspended key")),
            None if start.by == Starter::Leader && !has_due_alarm => {
                Err(format!("{start:?} acquired a key that is not kept"))
            }
            Some(kept) if *kept != start.template => Err(format!("{start:?} acquired a key kept by {kept}")),
            _ => Ok(()),
        }
    }
}

impl Rules {
    fn is_void(&self, start: &Start, now_ms: u64) -> bool {
        let Starter::Url { user, issuer, issued_index, expires_at_ms } = &start.by else { return false };
        let is_revoked =
            |user| self.revoked.get(&(start.key.name.clone(), user)).is_some_and(|at| issued_index < at);
        now_ms >= *expires_at_ms
            || is_revoked(None)
            || is_revoked(user.clone())
            || issuer.as_ref().is_some_and(|issuer| self.issuers.values().all(|known| known != issuer))
            || self.templates.get(&start.template).is_none_or(|first| issued_index < first)
    }
}

fn is_new(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Acquired(_) | Outcome::HeldFor { is_new: true, .. } | Outcome::Locked { .. })
}
