//! An operator creates and revokes join tokens and removes machines. Machines ask to join, often for more than their token allows.
//! The operator also raises the longest ttl of a cluster that was formed without one.
//!
//! These machines are only records: no controller, drone or proxy runs on them.

use super::registration::DRONE_CLUSTER;
use super::{SECOND, World};
use crate::controller::propose;
use crate::dice::Dice;
use crate::invariants::observe;
use crate::runtime::spawn_in;
use holdfast_state::log::Command;
use holdfast_state::machines::{Join, MachineCommand};
use holdfast_types::machine::{MachineRole, ProgramToken};
use std::collections::BTreeSet;
use std::time::Duration;

/// Longest pause between two actions.
const PAUSE_NS_MAX: u64 = 3 * SECOND;
/// Longest pause before a join is repeated.
const REPEAT_NS_MAX: u64 = 5 * SECOND;
/// How long a proposal may look for a leader.
const DEADLINE: Duration = Duration::from_secs(2);
/// Most proposals of one join.
const ATTEMPTS_MAX: u32 = 4;
/// Few, so that names collide and are used again.
const MACHINE_NAMES: u64 = 8;
/// Joins and revocations use one of so many newest tokens, whether it is valid or not.
const RECENT_TOKENS: u64 = 3;

/// The random stream and the counters of those who use join tokens.
pub struct Joins {
    dice: Dice,
    tokens: u64,
    machines: u64,
    /// The longest ttl that the operator has asked this cluster for.
    pub(super) raised_ttl_ms: u64,
}

impl Joins {
    pub fn new(seed: u64) -> Self {
        Self { dice: Dice::new(seed ^ 0x6a6f_696e), tokens: 0, machines: 0, raised_ttl_ms: 0 }
    }

    /// At least one role, and each other one with this chance.
    fn roles(&mut self, permille: u64) -> BTreeSet<MachineRole> {
        let certain = self.dice.pick(&MachineRole::ALL);
        MachineRole::ALL
            .into_iter()
            .filter(|role| Some(*role) == certain || self.dice.chance(permille))
            .collect()
    }

    /// The name of a token, which is also its digest.
    fn recent_token(&mut self) -> String {
        format!("join-{}", self.tokens.saturating_sub(self.dice.below(RECENT_TOKENS)))
    }

    fn create_token(&mut self) -> MachineCommand {
        self.tokens += 1;
        let name = format!("join-{}", self.tokens);
        MachineCommand::CreateJoinToken {
            digest: name.clone(),
            name,
            roles: self.roles(700),
            controllers: self.dice.below(3) as u32,
            expires_in_ms: self.dice.within(5_000..=60_000),
        }
    }

    fn join(&mut self) -> MachineCommand {
        self.machines += 1;
        let digest = format!("machine-{}", self.machines);
        MachineCommand::Join(Join {
            join_token: self.recent_token(),
            name: format!("node-{}", self.dice.below(MACHINE_NAMES)),
            address: format!("address of {digest}"),
            cluster: DRONE_CLUSTER.to_owned(),
            roles: self.roles(300),
            tokens: ProgramToken::ALL.map(|kind| (kind, format!("{digest}-{}", kind.as_str()))).into(),
            digest,
        })
    }

    fn draw(&mut self) -> Option<MachineCommand> {
        Some(match self.dice.below(20) {
            0..4 => self.create_token(),
            4 => MachineCommand::RevokeJoinToken { name: self.recent_token() },
            5..9 => {
                let present = observe(|it| it.joins_are_allowed.machines());
                let present: Vec<&String> = present.iter().collect();
                let digest = self.dice.pick(&present)?.clone();
                if self.dice.chance(500) {
                    MachineCommand::Remove { digest }
                } else {
                    MachineCommand::Retire { digest }
                }
            }
            _ => self.join(),
        })
    }
}

impl World {
    pub(super) fn use_join_tokens(&mut self) {
        if let Some(command) = self.joins.draw().filter(|_| self.heals_since.is_none()) {
            let attempts = if matches!(command, MachineCommand::Join(_)) { ATTEMPTS_MAX } else { 1 };
            self.propose_machine_command(Command::Machine(Box::new(command)), attempts);
        }
        if self.formation.max_ttl_ms.is_none() && self.heals_since.is_none() && self.joins.dice.chance(50) {
            let max_ttl_ms = self.formation.lease.expiry_ms + super::formation::CEILING_ABOVE_MS;
            self.joins.raised_ttl_ms = max_ttl_ms;
            self.propose_machine_command(Command::RaiseMaxTtl { max_ttl_ms }, 1);
        }
        let pause_ns = self.joins.dice.below(PAUSE_NS_MAX);
        self.after(pause_ns, Self::use_join_tokens);
    }

    /// Proposes at any host, and again at another if the proposal fails or its response is lost on the way to the machine.
    fn propose_machine_command(&mut self, command: Command, attempts: u32) {
        if attempts == 0 {
            return;
        }
        let dice = &mut self.joins.dice;
        let (host, is_lost, pause_ns) =
            (dice.index(self.hosts.len()), dice.chance(300), dice.below(REPEAT_NS_MAX));
        self.note(|| format!("host {host} is asked for {command:?}"));
        let proposed = command.clone();
        let repeat = move |world: &mut World| {
            world.after(pause_ns, move |world| world.propose_machine_command(command, attempts - 1));
        };
        let running = self.hosts[host].running.as_ref();
        let reached = running.and_then(|running| Some((running.process, running.controller.clone()?)));
        let Some((process, controller)) = reached else { return repeat(self) };
        spawn_in(process, async move {
            if propose(&controller, proposed, DEADLINE).await.is_err() || is_lost {
                super::later(repeat);
            }
        });
    }
}
