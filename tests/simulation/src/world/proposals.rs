//! Proposals of drone sessions. Those that a controller has within some milliseconds share an entry, as in
//! `controller/src/proposals`, and are repeated while their outcome is not known.

use super::{MS, World};
use crate::controller::propose;
use crate::raft::Owner;
use crate::runtime::spawn_in;
use holdfast_raft_store::{Answer, ProposeError};
use holdfast_state::drones::{FromDrone, HeartbeatItem};
use holdfast_state::entry::Outcome;
use holdfast_state::log::Command;
use std::time::Duration;

/// How long a command waits for others.
const LINGER_NS: u64 = 3 * MS;
/// How long a heartbeat waits for others.
const COLLECT_NS: u64 = 20 * MS;
/// How long an entry may look for a leader.
const DEADLINE: Duration = Duration::from_secs(2);
/// Pause before a proposal is repeated.
const RETRY_NS: u64 = 100 * MS;

/// Takes the outcome.
pub type Then = Box<dyn FnOnce(&mut World, Result<Outcome, ProposeError>)>;

/// A command of a session.
pub struct Waiting {
    session: u64,
    command: FromDrone,
    /// After this time it is not repeated.
    until_ns: u64,
    then: Then,
}

impl World {
    /// Proposes a command of a session until its outcome is known, or until then. It may be applied twice.
    pub(super) fn propose(&mut self, session: u64, command: FromDrone, until_ns: u64, then: Then) {
        self.enqueue(Waiting { session, command, until_ns, then });
    }

    fn enqueue(&mut self, waiting: Waiting) {
        let Some(owner) = self.sessions.get(&waiting.session).map(|session| session.owner) else { return };
        // Proposals that wait for an entry stand under the number of the process.
        let queue = self.waiting.entry(owner.start).or_default();
        queue.push(waiting);
        if queue.len() == 1 {
            self.after(LINGER_NS, move |world| world.make_entry(owner));
        }
    }

    fn make_entry(&mut self, owner: Owner) {
        let Some(commands) = self.waiting.remove(&owner.start) else { return };
        let Some(controller) = self.controller(owner) else { return };
        let number = self.number();
        let command = Command::Batch(commands.iter().map(|waiting| waiting.command.clone()).collect());
        self.waiting.insert(number, commands);
        self.repeat_late(&command);
        let process =
            self.hosts[owner.host].running.as_ref().map(|running| running.process).unwrap_or_default();
        spawn_in(process, async move {
            let answer = propose(&controller, command, DEADLINE).await;
            super::later(move |world| world.entry_made(owner, number, answer));
        });
    }

    /// Sessions repeat a proposal whose outcome is unknown, so an earlier attempt may still reach a leader long afterwards.
    pub fn repeat_late(&mut self, command: &Command) {
        let Some(late_ns) = self.straggles() else { return };
        let (command, host) = (command.clone(), self.dice.index(self.hosts.len()));
        self.counts.messages_duplicated += 1;
        self.after(late_ns, move |world| world.propose_and_forget(host, command));
    }

    /// Proposes a command at a host, if its controller runs. No one waits for the outcome.
    pub(super) fn propose_and_forget(&self, host: usize, command: Command) {
        let Some(running) = &self.hosts[host].running else { return };
        let Some(controller) = running.controller.clone() else { return };
        spawn_in(running.process, async move {
            let _ = propose(&controller, command, DEADLINE).await;
        });
    }

    fn entry_made(&mut self, owner: Owner, number: u64, answer: Result<Answer, ProposeError>) {
        let Some(commands) = self.waiting.remove(&number) else { return };
        self.note_contact(owner, &answer);
        let outcomes = match answer {
            Ok(Answer { outcome: Outcome::Batch(outcomes), .. }) => outcomes,
            Ok(other) => {
                for waiting in commands {
                    (waiting.then)(self, Ok(other.outcome.clone()));
                }
                return;
            }
            Err(error) => {
                for waiting in commands {
                    if self.now_ns() + RETRY_NS < waiting.until_ns
                        && !matches!(error, ProposeError::Stopped(_))
                    {
                        self.after(RETRY_NS, move |world| world.enqueue(waiting));
                    } else {
                        (waiting.then)(self, Err(error.clone()));
                    }
                }
                return;
            }
        };
        for (waiting, outcome) in commands.into_iter().zip(outcomes) {
            (waiting.then)(self, Ok(outcome));
        }
    }

    /// Notes since when the proposals of a process find no leader.
    fn note_contact(&mut self, owner: Owner, answer: &Result<Answer, ProposeError>) {
        let now_ns = self.now_ns();
        let running = self.hosts[owner.host].running.as_mut().filter(|running| running.start == owner.start);
        let Some(running) = running else { return };
        match answer {
            Ok(_) => running.failing_since = None,
            Err(ProposeError::NoLeader) => drop(running.failing_since.get_or_insert(now_ns)),
            // As in production. Other runs keep such sessions, so that their proposals arrive late.
            Err(ProposeError::OutcomeUnknown(_)) if self.options.lasting.is_some() => {
                running.failing_since.get_or_insert(now_ns);
            }
            Err(_) => {}
        }
    }

    /// Records a heartbeat, together with others.
    pub(super) fn record_heartbeat(&mut self, owner: Owner, heartbeat: HeartbeatItem) {
        self.after(COLLECT_NS, move |world| {
            let Some(controller) = world.controller(owner) else { return };
            let Some(running) = &world.hosts[owner.host].running else { return };
            let notes_contact = world.options.lasting.is_some();
            spawn_in(running.process, async move {
                let answer = propose(&controller, Command::Heartbeats(vec![heartbeat]), DEADLINE).await;
                if notes_contact {
                    super::later(move |world| world.note_contact(owner, &answer));
                }
            });
        });
    }
}
