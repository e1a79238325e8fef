//! Clients: each asks one controller after the other for the backends of a few keys, and ends some.

use super::registration::DRONE_CLUSTER;
use super::{MS, SECOND, World};
use crate::controller::{Connect, Connected, connect};
use crate::invariants::observe;
use crate::runtime::spawn_in;
use holdfast_api::{TerminationKind, TerminationReason};
use holdfast_state::log::Command;
use std::time::Duration;

/// Keys that all clients share.
pub const KEYS: usize = 5;
/// How long a client waits for an answer.
const WAIT_NS_MAX: u64 = 15 * SECOND;
/// Longest pause between two requests of a client.
const PAUSE_NS_MAX: u64 = 6 * SECOND;
/// After so long a healing both tags are equally likely: a key that is held with the rare one is refused with the other.
const BOTH_TAGS_AFTER_NS: u64 = 150 * SECOND;

/// A client, with the request that it waits for.
#[derive(Debug, Default)]
pub struct Client {
    waits_for: Option<u64>,
}

/// A request with its answer, as a checker of histories wants it.
#[derive(Debug, Clone)]
pub struct Operation {
    pub client: usize,
    pub key: String,
    pub began_ns: u64,
    pub ended_ns: u64,
    pub answer: Connected,
}

/// Name of a key.
pub fn key_name(key: usize) -> String {
    format!("key-{key}")
}

/// All keys.
pub fn key_names() -> impl Iterator<Item = String> {
    (0..KEYS).map(key_name)
}

impl World {
    pub(super) fn make_clients(&mut self) {
        for client in 0..self.dice.within(2..=4) as usize {
            self.clients.push(Client::default());
            let first_ns = self.dice.within(5_000..=10_000) * MS;
            self.after(first_ns, move |world| world.client_acts(client));
        }
    }

    fn client_acts(&mut self, client: usize) {
        let unserved: Vec<String> = match self.heals_since {
            Some(_) => key_names().filter(|key| !self.served.contains(key)).collect(),
            None => Vec::new(),
        };
        let key = match self.dice.index(KEYS + 2) {
            any if unserved.is_empty() => key_name(any % KEYS),
            any => unserved[any % unserved.len()].clone(),
        };
        let tries_both_tags =
            self.heals_since.is_some_and(|since| self.now_ns() - since > BOTH_TAGS_AFTER_NS);
        let has_other_tag = self.dice.chance(if tries_both_tags { 500 } else { 20 });
        let request = Connect {
            key: key.clone(),
            tag: if has_other_tag { "other".to_owned() } else { String::new() },
            cluster: DRONE_CLUSTER.to_owned(),
            wait: Duration::from_millis(self.dice.within(0..=10_000)),
            lifetime_limit_seconds: self.dice.chance(100).then_some(45),
            ttl_ms: self.formation.draw_ttl_ms(&mut self.dice),
            memory_bytes: self.client_bytes(),
            ranks_drones: self.options.ranks_drones,
        };
        let number = self.number();
        self.clients[client].waits_for = Some(number);
        let at_least = observe(|it| it.answers_are_current.begins(&key));
        let began_ns = self.now_ns();
        let operation = Operation { client, key, began_ns, ended_ns: 0, answer: Connected::Unknown };
        let late = operation.clone();
        self.after(WAIT_NS_MAX, move |world| world.client_hears(number, late, at_least));
        let host = self.dice.index(self.hosts.len());
        let from = self.hosts.len() + self.machines.len() + client;
        let Some(trip_ns) = self.net.trip(&mut self.dice, from, host) else { return };
        self.after(trip_ns, move |world| {
            world.defers(host, move |world| world.serve(host, number, operation, request, at_least));
        });
    }

    fn serve(&mut self, host: usize, number: u64, operation: Operation, request: Connect, at_least: u64) {
        let Some(controller) = self.hosts[host].controller().cloned() else {
            let refused = Connected::Refused("no one listens".to_owned());
            return self.answer_client(host, number, Operation { answer: refused, ..operation }, at_least);
        };
        let Some(running) = &self.hosts[host].running else { return };
        spawn_in(running.process, async move {
            let answer = connect(&controller, &request).await;
            let operation = Operation { answer, ..operation };
            super::later(move |world| world.answer_client(host, number, operation, at_least));
        });
    }

    fn answer_client(&mut self, host: usize, number: u64, operation: Operation, at_least: u64) {
        let to = self.hosts.len() + self.machines.len() + operation.client;
        if let Some(trip_ns) = self.net.trip(&mut self.dice, host, to) {
            self.after(trip_ns, move |world| world.client_hears(number, operation, at_least));
        }
    }

    fn client_hears(&mut self, number: u64, operation: Operation, at_least: u64) {
        let client = operation.client;
        if self.clients[client].waits_for != Some(number) {
            return;
        }
        self.clients[client].waits_for = None;
        let now_ns = self.now_ns();
        let operation = Operation { ended_ns: now_ns, ..operation };
        self.counts.answered(&operation.answer);
        self.note(|| format!("client {client} has for {}: {:?}", operation.key, operation.answer));
        if let Connected::Acquired { token, .. } | Connected::Found { token, .. } = &operation.answer {
            observe(|it| {
                let current = it.answers_are_current.answered(&operation.key, *token, at_least);
                it.check("answers_are_current", current);
            });
        }
        match &operation.answer {
            Connected::Found { backend, is_ready: true, .. }
                if observe(|it| it.exclusion.running(&operation.key) == Some(backend)) =>
            {
                self.served.insert(operation.key.clone());
                self.end_some(&operation.key, backend);
            }
            _ => {}
        }
        if self.options.keeps_history {
            self.history.push(operation);
        }
        // While everything heals, keys that are not served yet are asked for more often.
        let hurries = self.heals_since.is_some() && self.served.len() < KEYS;
        let pause_ns = if hurries { SECOND } else { self.dice.within(0..=PAUSE_NS_MAX) };
        self.after(pause_ns, move |world| world.client_acts(client));
    }

    /// Asks for the end of some backends, and prevents the renewal of some keys or tries to revoke them.
    pub(super) fn end_some(&mut self, key: &str, backend: &str) {
        // While a fault lasts, most backends are to live through several renewals.
        let permille = if self.options.lasting.is_some() { 30 } else { 150 };
        if self.heals_since.is_some() || !self.dice.chance(permille) {
            return;
        }
        let host = self.dice.index(self.hosts.len());
        let kind = if self.dice.chance(500) { TerminationKind::Soft } else { TerminationKind::Hard };
        let end = |kind| Command::Terminate {
            backend_id: backend.to_owned(),
            kind,
            reason: TerminationReason::External,
        };
        let (namespace, name) = (String::new(), key.to_owned());
        let command = match self.dice.below(10) {
            0..3 => Command::SetAllowRenew { namespace, name, allow: false },
            3 => Command::RevokeKey { namespace, name },
            _ => end(kind),
        };
        self.propose_and_forget(host, command);
        // Some follow up with a hard termination at once.
        if self.dice.chance(250) {
            let (hard, after_ns) = (end(TerminationKind::Hard), self.dice.below(30 * MS));
            self.after(after_ns, move |world| world.propose_and_forget(host, hard));
        }
        self.counts.terminates += 1;
    }
}
