//! A run with a lasting fault, after the liveness mode of TigerBeetle's simulator: only a core is healthy, all other faults
//! stay, and the invariant `progress` is checked meanwhile. Such a run has production's default settings.
//!
//! ```text
//!   healthy cluster ─▶ a lasting fault strikes ─┐
//!                                               ├─▶ minutes of writes through the core ─▶ verdict ─▶ everything heals
//!   random faults ───▶ only a core is healed ───┘
//! ```

use super::lasting::{Lasting, ROUND_TRIP_NS_MAX};
use super::plan::Plan;
use super::{MS, SECOND, World, later};
use crate::controller::propose;
use crate::invariants::observe;
use crate::invariants::progress::{Progress, WAIT_NS_MAX};
use crate::runtime::spawn_in;
use holdfast_state::log::Command;
use openraft::async_runtime::watch::WatchReceiver;
use std::collections::BTreeSet;
use std::time::Duration;

/// The fault lasts this long for each of `--minutes`. A second costs more than in other runs, whose heartbeats are rarer.
const LASTS_NS_PER_MINUTE: u64 = 12 * SECOND;
/// When the fault strikes, at the earliest and at the latest: around the first renewals.
const STRIKES_NS: (u64, u64) = (25 * SECOND, 50 * SECOND);
/// Controllers that are far apart before the fault are so from this time on.
const FAR_FROM_NS: u64 = 5 * SECOND;
/// No random fault begins this shortly before the core is healed, because some take effect late.
const QUIET_NS: u64 = 3 * SECOND;
/// A key with less time from its renewal to its soft deadline is *short*. It has to survive only a single fault of the leader.
const SHORT_ROOM_MS: u64 = 10_000;
/// How often the phase is polled, and writes are sent while one is awaited or the fault is new.
const POLL_NS: u64 = 100 * MS;
/// How long a fault is new.
const NEW_NS: u64 = 3 * SECOND;
/// Otherwise writes are sent this often, so that the cluster is also seen idle.
const WRITE_EVERY_NS: u64 = 700 * MS;
const WRITE_DEADLINE: Duration = Duration::from_secs(5);
/// What a commit takes at most on healthy links and disks.
const COMMIT_NS_MAX: u64 = 7 * MS;
/// How often, and how many times, the world polls for a joint membership.
const JOINT_POLLS: (u64, u32) = (MS, 1_000);

/// The time for which a fault lasts.
pub struct Phase {
    /// The row of the report.
    name: String,
    /// Hosts.
    core: Vec<usize>,
    began_ns: u64,
    written_ns: u64,
    /// The newest leader and its term, as last logged.
    leader: Option<(u64, u64)>,
    is_overdue: bool,
    /// Only the leader is faulty, and the others are near each other.
    is_leader_alone: bool,
}

impl World {
    pub(super) fn begin_liveness(&mut self, kind: Lasting) {
        self.has_faults = true;
        let strikes_ns = self.dice.within(STRIKES_NS.0..=STRIKES_NS.1);
        let is_far = kind.may_be_far() && self.dice.chance(250);
        let name = kind.name() + if is_far { ", far apart" } else { "" };
        if kind == Lasting::AfterChaos {
            let until_ns = strikes_ns + STRIKES_NS.0;
            self.cause_faults_until(until_ns);
            self.at(until_ns, |world| world.plan = Plan::default());
            return self.at(until_ns + QUIET_NS, move |world| world.heal_core(name, is_far));
        }
        if is_far {
            self.at(FAR_FROM_NS, Self::delay_all);
        }
        self.at(strikes_ns, move |world| world.strike_healthy(kind, name, is_far));
    }

    /// Whether a host is outside the core of a lasting fault, so that what is wrong with it stays so.
    pub(super) fn stays_faulty(&self, host: usize) -> bool {
        self.phase.as_ref().is_some_and(|phase| !phase.core.contains(&host))
    }

    fn member_at(&self, host: usize) -> Option<u64> {
        self.hosts[host].disk().naming.as_ref().map(|naming| naming.member_id)
    }

    pub(crate) fn host_of(&self, member: u64) -> Option<usize> {
        (0..self.hosts.len()).find(|host| self.member_at(*host) == Some(member))
    }

    /// The sets of voters that a host has in force: two if the membership is joint.
    fn voters_at(&self, host: usize) -> Vec<BTreeSet<u64>> {
        let Some(controller) = self.hosts[host].controller() else { return Vec::new() };
        controller.raft.metrics().borrow_watched().membership_config.get_joint_config().clone()
    }

    fn strike_healthy(&mut self, kind: Lasting, name: String, is_far: bool) {
        let newest = observe(|it| it.one_leader_per_term.newest());
        let leader = newest.and_then(|(_, member)| self.host_of(member)).unwrap_or(0);
        let mut core: Vec<usize> = (0..self.hosts.len()).filter(|host| *host != leader).collect();
        self.dice.shuffle(&mut core);
        core.insert(if kind.spares_leader(&mut self.dice) { 0 } else { core.len() }, leader);
        let mut outside = core.split_off(self.hosts.len() / 2 + 1);
        self.dice.shuffle(&mut core);
        self.dice.shuffle(&mut outside);
        // The core is also a majority without this voter.
        let removed = outside.iter().find(|host| **host != leader).and_then(|host| self.member_at(*host));
        let removed = removed.filter(|_| self.dice.chance(400));
        let strike = move |world: &mut World| {
            world.begin_phase(name, core.clone(), false);
            world.phase.iter_mut().for_each(|phase| phase.is_leader_alone = kind.removes_leader() && !is_far);
            world.strike(kind, leader, &core, &outside);
        };
        let Some(removed) = removed else { return strike(self) };
        self.remove_voter(leader, removed);
        self.once_joint(JOINT_POLLS.1, Box::new(strike));
    }

    /// Does something as soon as the leader and a follower have a joint membership in force, or after so many polls.
    fn once_joint(&mut self, polls: u32, job: super::Job) {
        if polls == 0 || (0..self.hosts.len()).filter(|host| self.voters_at(*host).len() > 1).count() > 1 {
            return job(self);
        }
        self.after(JOINT_POLLS.0, move |world| world.once_joint(polls - 1, job));
    }

    /// A few hosts that are a majority of every membership that may come into force, also by the promotion of learners.
    fn draw_core(&mut self) -> Option<Vec<usize>> {
        let mut sets: Vec<BTreeSet<u64>> = Vec::new();
        for membership in self.possible_memberships() {
            sets.extend(membership.get_joint_config().iter().cloned());
            sets.push(membership.nodes().map(|(id, _)| *id).collect());
        }
        let is_voter = |member: &u64| sets.iter().all(|set| set.contains(member));
        let mut voters: Vec<u64> =
            (0..self.hosts.len()).filter_map(|host| self.member_at(host)).filter(is_voter).collect();
        self.dice.shuffle(&mut voters);
        let size = sets.iter().map(|set| set.len() / 2 + 1).max()?;
        voters.get(..size)?.iter().map(|member| self.host_of(*member)).collect()
    }

    /// Heals a core, the drones, and the links among these.
    fn heal_core(&mut self, name: String, is_far: bool) {
        let Some(core) = self.draw_core() else { return self.heal() };
        // Cuts end only within the phase in which they began.
        self.heal_count += 1;
        let drones = (self.hosts.len()..).take(self.machines.len());
        self.net.mend_among(&core.iter().copied().chain(drones).collect::<Vec<_>>());
        core.iter().for_each(|host| self.heal_host(*host));
        self.heal_machines();
        if is_far {
            self.delay_all();
        }
        self.begin_phase(name, core.clone(), true);
        if self.dice.chance(500) {
            self.strike(Lasting::AfterChaos, core[0], &core, &[]);
        }
    }

    fn begin_phase(&mut self, name: String, core: Vec<usize>, catches_up: bool) {
        let now_ns = self.now_ns();
        let voters = core.iter().map(|host| self.voters_at(*host)).max_by_key(Vec::len).unwrap_or_default();
        let is_joint = (0..self.hosts.len()).any(|host| self.voters_at(host).len() > 1);
        let membership =
            if is_joint { "a joint membership".to_owned() } else { format!("{} hosts", self.hosts.len()) };
        *self.counts.lasting_memberships.entry(membership).or_default() += 1;
        self.note(|| format!("lasting fault: {name}; the core is hosts {core:?}, the voters are {voters:?}"));
        let leader = observe(|it| it.one_leader_per_term.newest());
        observe(|it| it.progress = Some(Progress::new(now_ns, leader.map(|(_, member)| member), catches_up)));
        self.phase = Some(Phase {
            name,
            core,
            began_ns: now_ns,
            written_ns: 0,
            leader: None,
            is_overdue: false,
            is_leader_alone: false,
        });
        self.after_in_phase(0, Self::poll_phase);
        if self.options.has_templates {
            self.plan_power_off();
        }
        self.after(self.options.minutes * LASTS_NS_PER_MINUTE, Self::end_phase);
    }

    fn poll_phase(&mut self) {
        let Some(core) = self.phase.as_ref().map(|phase| phase.core.clone()) else { return };
        // A random fault that began earlier may still end a process.
        core.iter().for_each(|host| self.start_host(*host, None));
        (0..self.machines.len()).for_each(|machine| self.start_drone(machine));
        self.break_silent_sessions();
        self.write_if_due(&core);
        self.judge_leader(&core);
        self.log_phase();
        self.after_in_phase(POLL_NS, Self::poll_phase);
    }

    /// Sends a write to each member of the core. It does not wait for earlier ones, which a former leader may never answer.
    fn write_if_due(&mut self, core: &[usize]) {
        let now_ns = self.now_ns();
        let Some(phase) = &mut self.phase else { return };
        let waits = with_progress(|it| it.waits_since_ns()).flatten().is_some();
        if !waits && now_ns >= phase.began_ns + NEW_NS && now_ns < phase.written_ns + WRITE_EVERY_NS {
            return;
        }
        phase.written_ns = now_ns;
        for host in core.iter().copied() {
            with_progress(|it| it.attempted(host, now_ns));
            let Some(running) = &self.hosts[host].running else { continue };
            let Some(controller) = running.controller.clone() else { continue };
            spawn_in(running.process, async move {
                if propose(&controller, Command::Tick, WRITE_DEADLINE).await.is_ok() {
                    later(move |world| {
                        with_progress(|it| it.acknowledged(host, world.now_ns()));
                    });
                }
            });
        }
    }

    fn judge_leader(&self, core: &[usize]) {
        let newest = observe(|it| it.one_leader_per_term.newest());
        let Some(leader) = newest.and_then(|(_, member)| self.host_of(member)) else { return };
        let leader_ns = self.commit_ns_min(leader);
        let round_trips = core.iter().flat_map(|a| core.iter().map(|b| self.net.round_trip_ns(*a, *b)));
        let core_ns = round_trips.max().unwrap_or(0) + COMMIT_NS_MAX;
        with_progress(|it| it.commits_take(leader_ns, core_ns, self.now_ns()));
        for host in core.iter().copied().filter(|_| leader_ns.is_some()) {
            if !self.net.connects(host, leader)
                || self.net.is_narrow(host, leader)
                || self.net.round_trip_ns(host, leader) > ROUND_TRIP_NS_MAX
            {
                with_progress(|it| it.excuse(host));
            }
        }
    }

    /// How long a commit takes a leader at least, on average, by the faults alone. `None` if it reaches no quorum.
    pub(super) fn commit_ns_min(&self, leader: usize) -> Option<u64> {
        let durable_ns = |member: &u64| {
            let host = self
                .host_of(*member)
                .filter(|host| self.answers(*host, leader) && !self.net.is_narrow(*host, leader))?;
            let disk = self.hosts[host].disk();
            (!disk.fails).then(|| self.net.round_trip_ns(leader, host) + disk.sync_us.0 * MS / 1_000)
        };
        let quorum_ns = |voters: &BTreeSet<u64>| {
            let mut times: Vec<u64> = voters.iter().filter_map(durable_ns).collect();
            times.sort_unstable();
            times.get(voters.len() / 2).copied()
        };
        let times: Option<Vec<u64>> = self.voters_at(leader).iter().map(quorum_ns).collect();
        let slowest_ns = times?.into_iter().max().filter(|_| self.answers(leader, leader))?;
        Some(slowest_ns + self.hosts[leader].starved_ns / 2)
    }

    /// Whether the controller of a host answers a machine of the network.
    pub(crate) fn answers(&self, host: usize, caller: usize) -> bool {
        let it = &self.hosts[host];
        it.controller().is_some() && !it.is_paused() && self.net.connects(caller, host)
    }

    /// Logs new leaders, and how everything stands when a write becomes overdue.
    fn log_phase(&mut self) {
        let (now_ns, leader) = (self.now_ns(), observe(|it| it.one_leader_per_term.newest()));
        let since_ns = with_progress(|it| it.waits_since_ns()).flatten();
        let is_overdue = since_ns.is_some_and(|since_ns| now_ns - since_ns > WAIT_NS_MAX);
        let Some(phase) = self.phase.as_mut().filter(|_| self.log.is_some()) else { return };
        let was_overdue = std::mem::replace(&mut phase.is_overdue, is_overdue);
        if std::mem::replace(&mut phase.leader, leader) != leader
            && let Some((term, member)) = leader
        {
            self.note(|| format!("member {member} leads term {term}"));
        }
        if is_overdue && !was_overdue {
            let state = self.describe().join("\n");
            self.note(|| format!("a write is overdue, {state}"));
        }
    }

    /// A guard ends its backend at the soft deadline.
    pub(crate) fn reached_soft_deadline(&self, machine: usize, backend: &str) {
        let it = &self.machines[machine];
        let drone = it.process.as_ref().map(|drone| drone.start);
        // A drone does not renew what it has not adopted.
        let Some(guard) = it.guards.get(backend).filter(|guard| guard.drone == drone && !guard.is_dead)
        else {
            return;
        };
        let is_renewable = observe(|it| {
            it.keys
                .held(&guard.key)
                .is_some_and(|held| held.backend == backend && held.allow_renew && !held.was_refused)
        });
        let lease = observe(|it| it.keys.timeline(backend)).lease;
        let room_ms = lease.soft_terminate_ms - lease.renew_ms;
        // A slow start can use up the first lease of a short key.
        let must_survive = room_ms >= SHORT_ROOM_MS
            || guard.was_renewed && self.phase.as_ref().is_some_and(|phase| phase.is_leader_alone);
        if is_renewable && must_survive && guard.told.end.is_none() && !guard.has_stalled {
            let now_ns = self.now_ns();
            with_progress(|it| it.not_renewed(backend, now_ns.saturating_sub(room_ms * MS), now_ns));
        }
    }

    fn end_phase(&mut self) {
        let (Some(phase), Some(progress)) = (self.phase.take(), observe(|it| it.progress.take())) else {
            return;
        };
        let (measured, verdict) = progress.end(self.now_ns());
        observe(|it| it.check("progress", verdict.map_err(|what| format!("{}: {what}", phase.name))));
        self.counts.lasting.entry(phase.name).or_default().push(measured);
        // A failed run is described as the fault has left it.
        self.after(0, Self::heal);
    }
}

/// Tells the invariant something, if a fault lasts.
fn with_progress<T>(work: impl FnOnce(&mut Progress) -> T) -> Option<T> {
    observe(|it| it.progress.as_mut().map(work))
}
