//! A machine joins only with a join token that is neither expired nor revoked, gets only roles of that token, and becomes a
//! controller only while the token has admitted fewer than it was made for. The `machine/NAME/…` access tokens are exactly those
//! of the present machines' roles.
//!
//! The rules are stated again here from the committed commands, so that a bug in `MachineReads::admission` cannot hide itself.

use super::{Check, Committed};
use holdfast_state::access::AccessReads;
use holdfast_state::entry::{Outcome, Refusal};
use holdfast_state::log::Command;
use holdfast_state::machines::{Join, MachineCommand, MachineReads};
use holdfast_tables::{MemState, View};
use holdfast_types::AccessRole;
use holdfast_types::machine::MachineRole;
use std::collections::{BTreeMap, BTreeSet};

struct JoinToken {
    name: String,
    roles: BTreeSet<MachineRole>,
    controllers_max: u32,
    controllers_admitted: u32,
    expires_at_ms: u64,
}

/// The name and the roles of each machine, by the digest of its token.
type Roster = BTreeMap<String, (String, BTreeSet<MachineRole>)>;

#[derive(Default)]
pub struct JoinsAreAllowed {
    /// By digest. Revoked ones are deleted.
    tokens: BTreeMap<String, JoinToken>,
    present: Roster,
    /// Includes removed machines, which the restore of an older backup brings back.
    ever_admitted: Roster,
    pub joined: u64,
    pub repeated: u64,
    pub refused: u64,
    pub removed: u64,
    pub restored: u64,
}

impl JoinsAreAllowed {
    /// The digests of the present machines.
    pub fn machines(&self) -> Vec<String> {
        self.present.keys().cloned().collect()
    }

    /// A backup with the machines of these digests was restored.
    pub fn restore(&mut self, digests: &[&String]) {
        self.tokens.clear();
        self.present = self.ever_admitted.clone();
        self.present.retain(|digest, _| digests.contains(&digest));
        self.restored += self.present.len() as u64;
    }

    pub fn committed(&mut self, committed: &Committed<'_>) -> Check {
        let (Some(Command::Machine(command)), Some(outcome)) =
            (committed.proposal.map(|proposal| &proposal.command), committed.outcome)
        else {
            return Ok(());
        };
        let now_ms = committed.cluster_time_ms;
        match &**command {
            MachineCommand::Join(join) => self.join(join, outcome, now_ms)?,
            _ if *outcome != Outcome::Updated(true) => {}
            MachineCommand::CreateJoinToken { digest, name, roles, controllers, expires_in_ms } => {
                let token = JoinToken {
                    name: name.clone(),
                    roles: roles.clone(),
                    controllers_max: *controllers,
                    controllers_admitted: 0,
                    expires_at_ms: now_ms + expires_in_ms,
                };
                self.tokens.insert(digest.clone(), token);
            }
            MachineCommand::RevokeJoinToken { name } => self.tokens.retain(|_, token| token.name != *name),
            MachineCommand::RevokeKeyUrls { .. } => {}
            MachineCommand::Remove { digest } | MachineCommand::Retire { digest } => {
                self.present.remove(digest);
                self.removed += 1;
            }
        }
        self.check_state(committed.rows)
    }

    /// Why this join must not add a machine.
    fn objection(&self, join: &Join, now_ms: u64) -> Option<&'static str> {
        let Some(token) = self.tokens.get(&join.join_token) else {
            return Some("its token is unknown or revoked");
        };
        let is_used_up = token.controllers_admitted >= token.controllers_max;
        [
            (now_ms >= token.expires_at_ms, "its token has expired"),
            (join.roles.iter().any(|role| !token.roles.contains(role)), "its token lacks a role"),
            (is_used_up && join.roles.contains(&MachineRole::Controller), "its token is used up"),
            (self.present.values().any(|(name, _)| *name == join.name), "its name is taken"),
        ]
        .into_iter()
        .find_map(|(applies, why)| applies.then_some(why))
    }

    fn join(&mut self, join: &Join, outcome: &Outcome, now_ms: u64) -> Check {
        match (outcome, self.objection(join, now_ms)) {
            (Outcome::Updated(true), Some(why)) => return Err(format!("{join:?} is admitted, but {why}")),
            (Outcome::Updated(true), None) => {
                if let Some(token) = self.tokens.get_mut(&join.join_token) {
                    token.controllers_admitted += u32::from(join.roles.contains(&MachineRole::Controller));
                }
                let machine = (join.name.clone(), join.roles.clone());
                self.ever_admitted.insert(join.digest.clone(), machine.clone());
                self.present.insert(join.digest.clone(), machine);
                self.joined += 1;
            }
            (Outcome::Updated(false), _) if self.present.contains_key(&join.digest) => self.repeated += 1,
            (Outcome::Refused(Refusal::JoinTokenUnknown | Refusal::NotAdmitted(_)), Some(_)) => {
                self.refused += 1;
            }
            (Outcome::Refused(Refusal::NotFormed), _) => {}
            _ => return Err(format!("{join:?} must not have the outcome {outcome:?}")),
        }
        Ok(())
    }

    fn check_state(&self, rows: &MemState) -> Check {
        let view = View(rows);
        let machines = view.machines().expect("the state can be read").into_iter();
        let stored: Roster =
            machines.map(|(digest, machine)| (digest, (machine.name, machine.roles))).collect();
        if stored != self.present {
            return Err(format!("the machines must be {:?}, and are {stored:?}", self.present));
        }
        let mut expected = BTreeMap::new();
        for (name, roles) in self.present.values() {
            for (needs, suffix, role, drone) in [
                (MachineRole::Controller, "admin", AccessRole::Admin, None),
                (MachineRole::Controller, "backups", AccessRole::Admin, None),
                (MachineRole::Drone, "drone", AccessRole::Drone, Some(format!("dr-{name}"))),
                (MachineRole::Proxy, "proxy", AccessRole::Proxy, None),
            ] {
                if roles.contains(&needs) {
                    expected.insert(format!("machine/{name}/{suffix}"), (role, drone));
                }
            }
        }
        let tokens = view.access_tokens().expect("the state can be read").into_iter();
        let stored: BTreeMap<_, _> = tokens
            .filter(|(_, token)| token.name.starts_with("machine/"))
            .map(|(_, token)| (token.name, (token.grant.role, token.grant.drone)))
            .collect();
        if stored != expected {
            return Err(format!("the machines' access tokens must be {expected:?}, and are {stored:?}"));
        }
        Ok(())
    }
}
