//! What each step does.

use std::sync::Arc;

use super::config::{LeaseStep, Variant, Way};
use super::drone::{Grant, Spawned};
use super::state::{
    Appended, Backend, BackendNumber, Cut, DRONES, Drone, Host, HostNumber, Message, Request, State,
};
use super::store::{Change, Store};
use super::{Leases, Violation, commands};

impl Leases {
    /// The state after a step, or none if the step is not possible.
    pub(crate) fn step(&self, state: &State, step: LeaseStep) -> Option<State> {
        let mut next = state.clone();
        match step {
            LeaseStep::Tick => self.tick(&mut next),
            LeaseStep::Acquire { drone, way } => {
                let backend = next.acquired;
                self.send(&mut next, Request::Acquire { drone, backend }, way)?;
            }
            LeaseStep::Spawn { drone, backend, way } => self.send_spawn(&mut next, drone, backend, way)?,
            LeaseStep::Refuse { drone, backend } => {
                *self.spawned_on(&mut next, drone, backend)?.0 = Backend::Refused;
            }
            LeaseStep::Renew { host, backend, way } => self.renew(&mut next, host, backend, way)?,
            LeaseStep::Report { host, backend, way } => self.report(&mut next, host, backend, way)?,
            LeaseStep::Exit { host, backend, way } => {
                *next.host_mut(host)?.backends.get_mut(usize::from(backend))? = Backend::Over;
                self.report(&mut next, host, backend, way)?;
            }
            LeaseStep::Restart(host) => self.restart(&mut next, host)?,
            LeaseStep::StartElsewhere(host) => self.start_elsewhere(&mut next, host)?,
            LeaseStep::Reconnect(host) => {
                let session = next.sessions;
                let host = next.host_mut(host)?;
                (host.session, host.is_registered) = (session, false);
                next.sessions += 1;
                next.reconnects += 1;
            }
            LeaseStep::Register { host, way } => {
                let host = *next.host_mut(host)?;
                let may_resume = self.limits.reconnects > 0;
                let request = host.registration(may_resume.then(|| host.digested(&next.store)));
                self.send(&mut next, request, way)?;
            }
            LeaseStep::List { host, ended, way } => self.list(&mut next, host, ended, way)?,
            LeaseStep::Arrive { message, again } => self.arrive(&mut next, message, again)?,
            LeaseStep::Lose { message } => {
                next.network.remove(usize::from(message));
            }
            LeaseStep::CutOff => next.cut = Some(Cut::default()),
            LeaseStep::Heal => self.heal(&mut next, false)?,
            LeaseStep::ElectAgain => {
                self.heal(&mut next, true)?;
                next.leader_changes += 1;
            }
            LeaseStep::Elect => self.elect(&mut next),
            LeaseStep::LoseDisk => {
                self.elect(&mut next);
                next.lost_disks += 1;
                next.is_vacant = true;
            }
            LeaseStep::Replace => next.is_vacant = false,
            LeaseStep::Restore => self.restore(&mut next),
        }
        self.settle(&mut next);
        Some(next)
    }

    /// Judges a new state, and forgets messages that can change nothing any more.
    fn settle(&self, next: &mut State) {
        let alone = next.running() <= 1;
        self.check(next, alone, Violation::TwoRunning);
        let is_right = next.store.spawns.iter().all(|due| due.lease == self.limits.lease_of(due.backend));
        self.check(next, is_right, Violation::WrongTimeline);
        let hosts = next.hosts;
        let backend = |session, backend: BackendNumber| {
            let host = hosts.iter().flatten().find(|host| host.session == session)?;
            host.backends.get(usize::from(backend)).copied()
        };
        next.network.retain(|message| match *message {
            Message::ToLog(_) => true,
            Message::Spawn { session, backend: number, .. } => {
                backend(session, number) == Some(Backend::Unknown)
            }
            Message::Renewed { session, backend: number, lease_age_ms: granted_ms, .. } => {
                let held = backend(session, number);
                matches!(held, Some(Backend::Runs { lease_age_ms }) if granted_ms < lease_age_ms)
            }
        });
        next.network.sort_unstable();
        next.network.dedup();
        self.forget(next);
    }

    /// Whether the key may be acquired again, or may lose an acquisition that was answered too early.
    fn may_acquire(&self, state: &State) -> bool {
        state.acquired < self.limits.acquires
            || state.pending().any(|request| matches!(request, Request::Acquire { .. }))
            || state.cut.as_ref().is_some_and(|cut| cut.committed.is_some())
    }

    /// Forgets times that can decide nothing any more, so that states that behave alike are equal.
    fn forget(&self, next: &mut State) {
        let may_acquire = self.may_acquire(next);
        if !may_acquire {
            self.change(next, Change::NoMoreAcquisitions);
            if let Some(appended) = next.cut.as_mut().and_then(|cut| cut.appended.as_mut()) {
                (appended.age_ms, appended.lease_lasted_ms) = (0, 0);
            }
        }
        // How long a lease lasted is asked when the key is taken from its holder.
        if !may_acquire || !next.store.is_held {
            next.lease_lasted_ms = 0;
        }
    }

    /// Whether no backend runs, and none can be started any more: nothing can be violated from here on. Only an acquisition
    /// makes a spawn.
    pub(super) fn is_over(&self, state: &State) -> bool {
        let spawns = |message: &Message| matches!(message, Message::Spawn { .. });
        state.running() == 0
            && !self.may_acquire(state)
            && !state.store.has_spawns
            && !state.network.iter().any(spawns)
    }

    // Time.

    /// What a drone's clock counts in a tick.
    fn drone_tick_ms(&self, drone: Drone) -> i32 {
        (self.limits.tick_ms * self.limits.drone_rates_permille[usize::from(drone)] / 1000) as i32
    }

    /// What the clock of the present leader counts in a tick.
    fn leader_tick_ms(&self, state: &State) -> u32 {
        self.limits.tick_ms * self.limits.leader_rates_permille[usize::from(state.leader_changes % 2)] / 1000
    }

    /// Whether nothing is left of a backend with such a lease. The kill that begins at the hard deadline takes as long as it
    /// may, in real time.
    fn is_overdue(&self, drone: Drone, backend: BackendNumber, lease_age_ms: i32) -> bool {
        let rate_permille = u64::from(self.limits.drone_rates_permille[usize::from(drone)]);
        let hard_ms = self.limits.lease_of(backend).hard_terminate_ms;
        i64::from(lease_age_ms) * 1000
            >= (hard_ms * 1000 + self.limits.kill_ms(backend) * rate_permille) as i64
    }

    /// From the soft deadline on, nothing is granted and nothing started in the time of a lease.
    fn oldest_ms(&self, backend: BackendNumber) -> i32 {
        self.limits.lease_of(backend).soft_terminate_ms as i32
    }

    fn tick(&self, next: &mut State) {
        let clocks: [i32; DRONES] = std::array::from_fn(|drone| self.drone_tick_ms(drone as Drone));
        for host in next.hosts.iter_mut().flatten() {
            for (number, backend) in (0..).zip(&mut host.backends) {
                let (lease_age_ms, afterwards) = match backend {
                    Backend::Runs { lease_age_ms } => (lease_age_ms, Backend::Over),
                    Backend::Abandoned { lease_age_ms } => (lease_age_ms, Backend::Unknown),
                    _ => continue,
                };
                *lease_age_ms += clocks[usize::from(host.drone)];
                if self.is_overdue(host.drone, number, *lease_age_ms) {
                    *backend = afterwards;
                }
            }
        }
        let grow = |drone: Drone, backend, age_ms: &mut i32| {
            *age_ms = (*age_ms + clocks[usize::from(drone)]).min(self.oldest_ms(backend));
        };
        for message in &mut next.network {
            match message {
                Message::ToLog(Request::Renew { drone, backend, age_ms, .. })
                | Message::Spawn { drone, backend, lease_age_ms: age_ms, .. }
                | Message::Renewed { drone, backend, lease_age_ms: age_ms, .. } => {
                    grow(*drone, *backend, age_ms)
                }
                Message::ToLog(_) => {}
            }
        }
        next.lease_lasted_ms = (next.lease_lasted_ms + self.limits.tick_ms).min(self.shortest_lease_ms(next));
        self.change(next, Change::Clocks(clocks));
        let leader_ms = self.leader_tick_ms(next);
        let Some(cut) = &mut next.cut else {
            self.change(next, Change::Pass { ms: leader_ms });
            return self.heartbeats(next);
        };
        let mut longest_ms = self.limits.longest().expiry_ms as u32;
        if let Some(appended) = &mut cut.appended {
            longest_ms += appended.stamp_ahead_ms;
            appended.age_ms =
                (appended.age_ms + self.limits.tick_ms).min(Self::lasts_ms(self.limits.longest()));
            if let Request::Renew { drone, backend, age_ms, .. } = &mut appended.request {
                grow(*drone, *backend, age_ms);
            }
        }
        cut.ahead_ms = (cut.ahead_ms + leader_ms).min(longest_ms);
        if let Some(committed) = &mut cut.committed {
            *committed = self.machine.after(committed, Change::Clocks(clocks)).0;
        }
    }

    /// The drones that have a session and were listed send their heartbeats.
    fn heartbeats(&self, next: &mut State) {
        for drone in 0..DRONES as Drone {
            let registered = next.store.drones[usize::from(drone)];
            if registered.is_listed && next.of_session(registered.session).is_some() {
                self.change(next, Change::Heartbeat(drone));
            }
        }
    }

    fn change(&self, next: &mut State, change: Change) {
        next.store = self.machine.after(&next.store, change).0;
    }

    // Requests to the log.

    /// Sends a request on its way.
    fn send(&self, next: &mut State, request: Request, way: Way) -> Option<()> {
        match way {
            Way::AtOnce | Way::AnswerLate => self.commit(next, request, way == Way::AnswerLate),
            Way::Late => next.network.push(Message::ToLog(request)),
            Way::Uncommitted => self.append(next, request)?,
        }
        Some(())
    }

    /// The leader that is cut off appends a request.
    fn append(&self, next: &mut State, request: Request) -> Option<()> {
        let lease_lasted_ms = next.lease_lasted_ms;
        let before = next.store.clone();
        let cut = next.cut.as_mut().filter(|cut| cut.appended.is_none())?;
        if self.is(Variant::AnswersUncommitted) {
            cut.committed.get_or_insert(before);
            self.commit(next, request, false);
            return Some(());
        }
        let appended = Appended { request, stamp_ahead_ms: cut.ahead_ms, age_ms: 0, lease_lasted_ms };
        cut.appended = Some(appended);
        (!self.changes_nothing(&before, &appended)).then_some(())
    }

    /// Whether an entry would only advance cluster time. Then everything that can follow can also follow if the leader reaches
    /// the others for a moment instead.
    fn changes_nothing(&self, store: &Store, entry: &Appended) -> bool {
        if matches!(entry.request, Request::Register { .. } | Request::Listed { .. }) {
            // The drone learns that these are committed.
            return false;
        }
        let ahead_ms = entry.stamp_ahead_ms;
        let change = Change::Entry { request: entry.request.as_entry(), ahead_ms };
        let (after, effect) = self.machine.after(store, change);
        let (passed, _) = self.machine.after(store, Change::Pass { ms: ahead_ms });
        after == passed && !effect.acquired && !effect.renewed
    }

    /// Commits a request as an entry that is stamped now.
    fn commit(&self, next: &mut State, request: Request, answer_late: bool) {
        let lease_lasted_ms = next.lease_lasted_ms;
        let entry = Appended { request, stamp_ahead_ms: 0, age_ms: 0, lease_lasted_ms };
        self.commit_entry(next, entry, answer_late);
    }

    fn commit_entry(&self, next: &mut State, entry: Appended, answer_late: bool) {
        let change = Change::Entry { request: entry.request.as_entry(), ahead_ms: entry.stamp_ahead_ms };
        let (store, effect) = self.machine.after(&next.store, change);
        next.store = store;
        match entry.request {
            Request::Acquire { .. } if effect.acquired => {
                let lasted = !effect.took_over || entry.lease_lasted_ms >= self.shortest_lease_ms(next);
                self.check(next, effect.token_grows, Violation::TokenShrinks);
                self.check(next, lasted, Violation::EarlyExpiry);
                next.acquired += 1;
                next.lease_lasted_ms = entry.age_ms;
            }
            Request::Renew { drone, session, backend, age_ms } if effect.renewed => {
                self.check(next, effect.by_holder, Violation::Resurrected);
                self.check(next, effect.ttl_ms == self.limits.ttl_ms(backend), Violation::WrongTimeline);
                next.lease_lasted_ms = entry.age_ms;
                let answer = Message::Renewed { drone, session, backend, lease_age_ms: age_ms };
                if answer_late {
                    next.network.push(answer);
                } else {
                    self.deliver(next, answer);
                }
            }
            Request::Register { drone, session, .. } => {
                let Some(host) = next.of_session(session) else { return };
                host.is_registered = true;
                let host = *host;
                let registered = next.store.drones[usize::from(drone)];
                if registered.session == session && registered.is_listed {
                    let (absent, _) = self.compare(&next.store, &host);
                    let due = next.store.spawns.iter().filter(|due| due.drone == drone);
                    let lost = due.fold(absent, |absent, due| absent & !(1 << due.backend));
                    self.check(next, lost == 0, Violation::ListSkipped);
                    next.has_resumed |= absent != 0;
                }
            }
            Request::Listed { .. } if next.cut.is_none() => self.heartbeats(next),
            _ => {}
        }
    }

    // Drones.

    /// The backend that a due spawn would start, and the age of the spawn's lease.
    fn spawned_on<'a>(
        &self,
        next: &'a mut State,
        drone: Drone,
        backend: BackendNumber,
    ) -> Option<(&'a mut Backend, Message)> {
        let due = next.store.spawns.iter().find(|due| (due.drone, due.backend) == (drone, backend))?;
        let session = next.store.drones[usize::from(drone)].session;
        // With old deadlines a lease may seem to begin in the future.
        let lease_age_ms = due.lease_age_ms.clamp(0, self.oldest_ms(backend).into()) as i32;
        let message = Message::Spawn { drone, session, backend, lease_age_ms };
        let at = &mut next.of_session(session)?.backends[usize::from(backend)];
        (*at == Backend::Unknown).then_some((at, message))
    }

    fn send_spawn(&self, next: &mut State, drone: Drone, backend: BackendNumber, way: Way) -> Option<()> {
        let (_, message) = self.spawned_on(next, drone, backend)?;
        match way {
            Way::AtOnce => self.deliver(next, message),
            _ => next.network.push(message),
        }
        Some(())
    }

    fn deliver(&self, next: &mut State, message: Message) {
        match message {
            Message::ToLog(request) => self.commit(next, request, false),
            Message::Spawn { session, backend, lease_age_ms, .. } => {
                let Some(host) = next.of_session(session) else { return };
                let at = &mut host.backends[usize::from(backend)];
                if *at != Backend::Unknown {
                    return;
                }
                match self.decisions[usize::from(backend)].spawned(lease_age_ms) {
                    Spawned::Runs { lease_age_ms } => *at = Backend::Runs { lease_age_ms },
                    Spawned::Refused => *at = Backend::Refused,
                    Spawned::Ignored => {}
                }
            }
            Message::Renewed { session, backend, lease_age_ms: asked_ms, .. } => {
                let granted_ms = if self.is(Variant::CountsFromAnswer) { 0 } else { asked_ms };
                let ttl_ms = self.limits.ttl_ms(backend).filter(|_| !self.is(Variant::RenewsWithFormedLease));
                let grant = Grant { ttl_ms, age_ms: granted_ms };
                let Some(host) = next.of_session(session) else { return };
                let at = &mut host.backends[usize::from(backend)];
                if let Backend::Runs { lease_age_ms } = at
                    && let Some(renewed_ms) =
                        self.decisions[usize::from(backend)].renewed(*lease_age_ms, asked_ms, grant)
                {
                    *lease_age_ms = renewed_ms;
                }
            }
        }
    }

    fn renew(&self, next: &mut State, host: HostNumber, backend: BackendNumber, way: Way) -> Option<()> {
        let Host { drone, session, backends, .. } = *next.host_mut(host)?;
        let Backend::Runs { lease_age_ms } = backends[usize::from(backend)] else { return None };
        if !self.decisions[usize::from(backend)].asks(lease_age_ms) {
            return None;
        }
        self.send(next, Request::Renew { drone, session, backend, age_ms: 0 }, way)
    }

    fn report(&self, next: &mut State, host: HostNumber, backend: BackendNumber, way: Way) -> Option<()> {
        let Host { drone, session, backends, .. } = *next.host_mut(host)?;
        let is_over = backends[usize::from(backend)].reported_as_over()?;
        self.send(next, Request::Report { drone, session, backend, is_over }, way)
    }

    /// The new process's wall clock is far behind: that of the last one may have been ahead.
    fn set_back_clock(&self, next: &mut State, drone: Drone) {
        let mut clocks = [0; DRONES];
        clocks[usize::from(drone)] = -(self.limits.longest().hard_terminate_ms as i32);
        self.change(next, Change::Clocks(clocks));
    }

    fn restart(&self, next: &mut State, host: HostNumber) -> Option<()> {
        let session = next.sessions;
        let host = next.host_mut(host)?;
        for backend in &mut host.backends {
            if *backend == Backend::Refused {
                *backend = Backend::Unknown;
            }
        }
        let Host { drone, incarnation, .. } = *host;
        *host = Host { incarnation: session, session, is_registered: false, ..*host };
        next.sessions += 1;
        next.restarts += 1;
        // What the controllers know of the drone's clock may come from a process on another machine, which continues.
        if next.store.drones[usize::from(drone)].incarnation == incarnation {
            self.set_back_clock(next, drone);
        }
        Some(())
    }

    fn start_elsewhere(&self, next: &mut State, host: HostNumber) -> Option<()> {
        let session = next.sessions;
        let drone = next.host_mut(host)?.drone;
        let place = next.hosts.iter_mut().find(|host| host.is_none())?;
        *place = Some(Host {
            drone,
            disk: session,
            incarnation: session,
            session,
            is_registered: false,
            backends: Default::default(),
        });
        next.sessions += 1;
        next.restarts += 1;
        Some(())
    }

    fn list(&self, next: &mut State, number: HostNumber, ended: u8, way: Way) -> Option<()> {
        let host = next.host_mut(number)?;
        let before = *host;
        for (backend, known) in host.backends.iter_mut().enumerate() {
            if ended & 1 << backend != 0 {
                *known = Backend::Over;
            }
        }
        let host = *host;
        let (absent, received) = self.compare(&next.store, &host);
        if ended != 0 && (absent, received) == self.compare(&next.store, &before) {
            // The controllers see no difference, so these backends may as well end later.
            return None;
        }
        let Host { drone, session, .. } = host;
        self.send(next, Request::Listed { drone, session, absent, received }, way)
    }

    /// What follows from the list of a drone process: the backends that are absent, and those whose spawns it has.
    fn compare(&self, store: &Store, host: &Host) -> (u8, u8) {
        let items = host.backends.iter().enumerate().filter_map(|(number, backend)| {
            Some(commands::item(number as BackendNumber, backend.reported_as_over()?))
        });
        self.machine.compare(store, host.drone, &items.collect::<Vec<_>>())
    }

    fn arrive(&self, next: &mut State, number: u8, again: bool) -> Option<()> {
        let message = *next.network.get(usize::from(number))?;
        if !again {
            next.network.remove(usize::from(number));
        }
        self.deliver(next, message);
        Some(())
    }

    // Controllers.

    /// The leader that was cut off commits what it has appended, and continues. `elected`: it lost its term meanwhile, and
    /// counts again from the last stamp in its log.
    fn heal(&self, next: &mut State, elected: bool) -> Option<()> {
        let cut = next.cut.clone()?;
        let mut passed_ms = cut.ahead_ms;
        if let Some(appended) = cut.appended {
            self.commit_entry(next, appended, true);
            passed_ms -= appended.stamp_ahead_ms;
        }
        next.cut = None;
        if !elected && passed_ms > 0 {
            self.change(next, Change::Pass { ms: passed_ms });
        }
        // A leader stamps a heartbeat after it has received it, so with its present time.
        if matches!(cut.appended, Some(Appended { request: Request::Listed { .. }, .. })) {
            self.heartbeats(next);
        }
        Some(())
    }

    /// Another controller leads, and counts from the last stamp in its log.
    fn elect(&self, next: &mut State) {
        let cut = next.cut.take().unwrap_or_default();
        let mut jump_ms = 0;
        if self.is(Variant::ExpiresByWallClock) {
            jump_ms = self.limits.longest().expiry_ms as u32;
        }
        if self.is(Variant::CountsFromTruncatedStamp) {
            jump_ms = std::mem::replace(&mut next.truncated_ahead_ms, cut.ahead_ms);
        }
        if let Some(committed) = cut.committed {
            self.lose_acknowledged(next, committed);
        }
        if jump_ms > 0 {
            self.change(next, Change::Pass { ms: jump_ms });
        }
        next.leader_changes += 1;
    }

    /// The old drones' machines stand for the new drones too: abandoned backends are in no one's way.
    fn restore(&self, next: &mut State) {
        for host in next.hosts.iter_mut().flatten() {
            host.backends.iter_mut().for_each(Backend::abandon);
        }
        for (drone, host) in (0..DRONES as Drone).zip(next.hosts.iter_mut().flatten()) {
            *host = Host { backends: host.backends, ..Host::first(drone) };
        }
        next.network.clear();
        (next.cut, next.is_vacant) = (None, false);
        next.restores += 1;
        self.change(next, Change::Restore);
    }

    /// What was answered before it was committed is gone.
    fn lose_acknowledged(&self, next: &mut State, committed: Arc<Store>) {
        self.check(next, committed == next.store, Violation::AcknowledgedLost);
        next.store = committed;
    }
}
