//! Requests between controllers: whether they arrive, and whether the connection is accepted. The hello is judged by the code
//! of `raft-store` on both sides.

use super::dials::Purpose;
use super::hosts::host_at;
use super::{MS, Moment, SECOND, World};
use crate::raft::{Answer, Ask, AskError, Owner, REFUSED, Reply};
use crate::runtime::spawn_in;
use holdfast_raft_store::simulated::{Member, Mode, OpeningReply, Versions};
use openraft::entry::RaftEntry;
use openraft::raft::AppendError;
use tokio::sync::oneshot;

/// A connection on which nothing arrives for this long is given up, in nanoseconds.
const SILENCE_NS: u64 = 2 * SECOND;

/// On a narrow link every proposal, entry and snapshot stands for one of this size, although the simulated ones are tiny.
const PAYLOAD_BYTES: usize = 256 << 10;
/// A large message that never arrives breaks its connection after this time, in nanoseconds: `TCP_USER_TIMEOUT`.
const STUCK_NS: u64 = 15 * SECOND;

/// The size of a request, if it is large.
fn large_bytes(ask: &Ask) -> Option<usize> {
    match ask {
        Ask::Probe(bytes) => Some(*bytes),
        Ask::Append(request, _) if !request.entries.is_empty() => Some(PAYLOAD_BYTES),
        Ask::Propose(..) | Ask::Snapshot(..) => Some(PAYLOAD_BYTES),
        _ => None,
    }
}

impl World {
    /// A controller asks a member, which is `node` by the membership that it was asked for.
    pub fn ask_peer(&mut self, from: Owner, target: u64, node: Member, ask: Ask, reply: Reply) {
        let Some(sender) = self.controller(from) else { return };
        if let Ask::Append(request, _) = &ask {
            let leader = request.vote.leader_id;
            crate::invariants::observe(|it| it.leads(leader.term, leader.voted_for));
        }
        if let Ask::Vote(request) = &ask {
            let leader = sender.leader_link.disconnected().0;
            if leader.is_some() && leader == *sender.refused_by.lock() {
                crate::invariants::observe(|it| it.early_terms.insert(request.vote.leader_id.term));
            }
        }
        let to = host_at(&node.peer_addr);
        match self.dial(from, to, &ask) {
            Ok(0) => self.send_to_peer((from, to), target, node, ask, reply),
            Ok(open_ns) => self.after(open_ns, move |world| {
                // A request that was given up meanwhile is not sent.
                if !reply.is_closed() {
                    world.send_to_peer((from, to), target, node, ask, reply);
                }
            }),
            Err(fails_ns) => {
                let timed_out = AskError::NotSent("connecting took too long".to_owned());
                self.after(fails_ns, move |_| drop(reply.send(Err(timed_out))));
            }
        }
    }

    fn send_to_peer(
        &mut self,
        (from, to): (Owner, usize),
        target: u64,
        node: Member,
        ask: Ask,
        reply: Reply,
    ) {
        let Some(trip_ns) = self.net.trip(&mut self.dice, from.host, to) else {
            self.counts.messages_lost += 1;
            return self.after(SILENCE_NS, move |_| drop(reply));
        };
        let transfer_ns =
            large_bytes(&ask).map_or(Some(0), |bytes| self.net.transfer_ns(from.host, to, bytes));
        let Some(trip_ns) = transfer_ns.map(|transfer_ns| trip_ns + transfer_ns) else {
            return self.after(STUCK_NS, move |_| drop(reply));
        };
        let overtakes = self.net.overtakes(from.host, to, self.now_ns() + trip_ns);
        self.counts.messages_reordered += u64::from(overtakes);
        let is_repeated =
            matches!(ask, Ask::Append(..) | Ask::Vote(_)) && self.dice.chance(self.net.duplicates);
        let late_ns = if matches!(ask, Ask::Vote(_)) { self.straggles() } else { None };
        if let Some(again_ns) = late_ns.or(is_repeated.then_some(trip_ns * 3)) {
            self.counts.messages_duplicated += 1;
            let again = ask.clone();
            let node = node.clone();
            let (no_reply, _) = oneshot::channel();
            self.after(again_ns, move |world| world.peer_asked((from, to), target, &node, again, no_reply));
        }
        self.after(trip_ns, move |world| world.peer_asked((from, to), target, &node, ask, reply));
    }

    /// How much later a copy of a request arrives, if one does: it has waited in a connection or in a paused process.
    pub(super) fn straggles(&mut self) -> Option<u64> {
        self.dice
            .chance(self.net.stragglers)
            .then(|| self.dice.below(2 * self.formation.lease.expiry_ms) * MS)
    }

    fn peer_asked(&mut self, (from, to): (Owner, usize), target: u64, node: &Member, ask: Ask, reply: Reply) {
        let is_rejected = self.net.rejected.contains(&(from.host, to));
        let Some(running) = self.hosts[to].running.as_ref().filter(|_| !is_rejected) else {
            return self.answer_peer(to, from, Err(AskError::NotSent(REFUSED.to_owned())), reply);
        };
        let start = running.start;
        let process = running.process;
        if !self.connected.contains_key(&(from.start, start)) {
            if self.hosts[to].is_paused() {
                // The kernel accepts the connection, and no one says hello.
                return self.after(SILENCE_NS, move |world| {
                    let silent = AskError::NotSent("no hello in time".to_owned());
                    world.answer_peer(to, from, Err(silent), reply);
                });
            }
            if let Err(why) = self.greet(from, to, target, node) {
                return self.answer_peer(to, from, Err(AskError::NotSent(why)), reply);
            }
        }
        let Some(receiver) = self.hosts[to].controller().cloned() else {
            return self.answer_peer(to, from, Err(AskError::NotSent("it is starting".to_owned())), reply);
        };
        self.connected.entry((from.start, start)).or_insert_with(|| {
            receiver.refused_by.lock().take_if(|leader| leader.id == from.member);
            receiver.leader_link.opened(from.member)
        });
        if self.options.checks_identity && receiver.endpoint.membership.is_gone(from.member) {
            self.connected.remove(&(from.start, start));
        }
        match &ask {
            Ask::Vote(_) => self.has_come(Moment::Vote, to),
            Ask::Snapshot(..) => self.has_come(Moment::Snapshot, to),
            Ask::Append(request, _)
                if request.entries.iter().any(|entry| entry.get_membership().is_some()) =>
            {
                let host = if self.dice.chance(500) { from.host } else { to };
                self.has_come(Moment::MembershipChange, host);
            }
            _ => {}
        }
        let purpose = Purpose::of(&ask);
        spawn_in(process, async move {
            let answer = receiver.handle(ask).await;
            super::later(move |world| {
                if purpose == Some(Purpose::Entries)
                    && matches!(answer, Answer::Append(Err(AppendError::Conflict { .. })))
                {
                    world.dialled.remove(&(from.start, start, Purpose::Entries));
                }
                world.answer_peer(to, from, Ok(answer), reply);
            });
        });
    }

    fn answer_peer(&mut self, to: usize, from: Owner, answer: Result<Answer, AskError>, reply: Reply) {
        match self.net.trip(&mut self.dice, to, from.host) {
            Some(trip_ns) => self.after(trip_ns, move |_| drop(reply.send(answer))),
            None => self.after(SILENCE_NS, move |_| drop(reply)),
        }
    }

    /// A process has ended, and its kernel closes its connections. After a power loss the others notice only the silence.
    pub(super) fn close_connections(&mut self, host: usize, start: u64) {
        let has_power = self.dice.chance(700);
        for to in 0..self.hosts.len() {
            let Some(other) = self.hosts[to].running.as_ref().map(|running| running.start) else { continue };
            let trip_ns = self.net.trip(&mut self.dice, host, to).filter(|_| has_power);
            self.after(trip_ns.unwrap_or(5 * SILENCE_NS), move |world| {
                drop(world.connected.remove(&(start, other)))
            });
        }
    }

    /// A firewall resets and rejects the connections between the leader and some others, to which it seems to have ended.
    pub(super) fn reject_leader(&mut self, lasts_ns: u64) -> bool {
        let Some(leader) = self.leading_host() else { return false };
        let others: Vec<usize> =
            (0..self.hosts.len()).filter(|host| *host != leader && self.dice.chance(700)).collect();
        for (from, to) in others.iter().flat_map(|other| [(leader, *other), (*other, leader)]) {
            self.net.rejected.insert((from, to));
            if let (Some(from), Some(to)) = (&self.hosts[from].running, &self.hosts[to].running) {
                self.connected.remove(&(from.start, to.start));
            }
            self.after_in_phase(lasts_ns, move |world| {
                world.net.rejected.remove(&(from, to));
            });
        }
        !others.is_empty()
    }

    /// Opens a connection between two processes.
    fn greet(&mut self, from: Owner, to: usize, target: u64, node: &Member) -> Result<(), String> {
        let sender = self.controller(from).ok_or("the sender has ended")?;
        let running = self.hosts[to].running.as_ref().ok_or("no one listens")?;
        let waits = self.hosts[to].disk().naming.is_none();
        if !waits && running.controller.is_none() {
            return Err("it is starting".to_owned());
        }
        if !self.options.checks_identity {
            return Ok(());
        }
        let endpoint = &sender.endpoint;
        let dial = endpoint.contacts.begin_dial();
        let Some(receiver) = running.controller.as_ref() else {
            let naming = endpoint.name_for((target, node), dial, running.identity)?;
            self.hosts[to].disk().naming = Some(naming);
            self.note(|| format!("host {to} is named member {target}"));
            self.after(10 * MS, move |world| {
                world.kill_host(to);
                world.start_host(to, None);
            });
            return Err("it has just been named".to_owned());
        };
        let hello = endpoint.hello(target, node, Mode::Rpc);
        match receiver.endpoint.welcome(&Versions::own(), &hello, None) {
            Ok(OpeningReply::Welcome { identity, starts, url }) => {
                endpoint.welcomed((target, node), dial, &Versions::own(), (identity, &starts, &url)).map(drop)
            }
            Ok(other) => Err(format!("the answer to the hello is {other:?}")),
            Err(refusal) => {
                let why = endpoint.was_refused((target, node), dial, &refusal);
                self.counts.hellos_refused += 1;
                self.note(|| format!("host {to} refuses member {}: {refusal}", from.member));
                Err(why)
            }
        }
    }

    /// A member has seen a leader with another log than its own committed one, and stops for good.
    pub fn contradicted(&mut self, owner: Owner, why: &str) {
        if self.controller(owner).is_none() {
            return;
        }
        if self.options.checks_identity {
            self.violated("replicas_agree", format!("member {}: {why}", owner.member));
        }
        self.kill_host(owner.host);
        self.hosts[owner.host].disk().fails = true;
    }
}
