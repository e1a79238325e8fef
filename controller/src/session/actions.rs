//! Sends a drone its pending actions, and resends unacknowledged ones.
//!
//! Actions are in log order, so new ones are found after the newest that was sent, without scanning older
//! ones. Unacknowledged actions are resent a page at a time, and never delay new ones.

use super::drone::Drone;
use super::spawn_context::SpawnContext;
use crate::limits::log_budget;
use crate::websocket::End;
use holdfast_api::drone::{AcquiredKey, Action, ActionMessage, MessageToDrone};
use holdfast_api::http::RunOptions;
use holdfast_api::limits::BACKENDS_LISTED_MAX;
use holdfast_api::{BackendStatus, StartCause, TerminationKind, TerminationReason};
use holdfast_link::flow_control::Lane;
use holdfast_state::backends::{
    ACTIONS_PER_READ_MAX, ActionReads, DroneReads, DueAction, PendingAction, SpawnTarget,
};
use holdfast_types::DroneId;
use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::time::{Duration, Instant};

const RESEND_AFTER: Duration = Duration::from_secs(2);
/// Maximum new actions, and maximum resent ones, queued per pass. At worst that is a few dozen MiB.
pub const PER_TURN_MAX: usize = 128;
const RESEND_PAGES_MAX: usize = 4;
/// Capacity of the queue of keyless backends to terminate. Fits a whole backend list, with room to spare.
const UNHELD_QUEUED_MAX: usize = 2 * BACKENDS_LISTED_MAX;
/// Prefix of the ids of actions that are not in the state. No real action has log index 0.
const UNRECORDED: &str = "ak-0-";

/// Returns true if the action is in the state, so that its acknowledgement must be recorded.
pub fn is_recorded(action_id: &str) -> bool {
    !action_id.starts_with(UNRECORDED)
}

#[derive(Default)]
pub struct Actions {
    tracker: Tracker,
    /// Whether more new actions may be due than the outbox had room for.
    has_more: bool,
    /// Backends that the drone runs although they hold no key, queued for termination.
    unheld: VecDeque<String>,
    unheld_ended: u64,
    /// Backends whose actions were still in transit at the previous resend pass.
    were_underway: HashSet<String>,
}

impl Actions {
    /// Sends new actions, if this is still the drone's session.
    pub fn send_new(&mut self, drone: &mut Drone) -> Result<(), End> {
        let local = drone.app.store.local();
        let room = room(drone);
        let due = self.tracker.fresh(Instant::now(), room, |after, limit| {
            local.view.due_actions(drone.id, &drone.session, after, local.now_ms, limit)
        })?;
        // End this session if a newer one replaced it. That cannot be the case if it has due actions.
        if due.is_empty() && local.view.drone(drone.id)?.is_none_or(|it| it.session.id != drone.session) {
            return Err(End::replaced());
        }
        self.has_more = due.len() >= room;
        send(due, local.now_ms, drone)
    }

    /// Sends new actions that were held back because the outbox was full.
    pub fn send_more(&mut self, drone: &mut Drone) -> Result<(), End> {
        while self.has_more && !drone.outbox.is_busy() {
            self.send_new(drone)?;
        }
        Ok(())
    }

    /// Resends unacknowledged actions. Skips a backend if a message for it is in transit to the drone now, or
    /// was at the previous call.
    pub fn send_again(&mut self, drone: &mut Drone) -> Result<(), End> {
        let local = drone.app.store.local();
        let mut due = self.tracker.again(Instant::now(), room(drone), |after, limit| {
            local.view.due_actions(drone.id, &drone.session, after, local.now_ms, limit)
        })?;
        let before =
            std::mem::replace(&mut self.were_underway, drone.outbox.underway().map(str::to_owned).collect());
        due.retain(|action| {
            let backend = &action.record.backend_id;
            !before.contains(backend) && !self.were_underway.contains(backend)
        });
        send(due, local.now_ms, drone)
    }

    pub fn kill_keyless(&mut self, backend_ids: Vec<String>) {
        let room = UNHELD_QUEUED_MAX.saturating_sub(self.unheld.len());
        self.unheld.extend(backend_ids.into_iter().take(room));
    }

    /// Orders the drone to kill backends that hold no key. These orders are neither stored nor resent, since
    /// a new one is queued whenever the drone renews, lists or reports such a backend.
    pub fn send_keyless_kills(&mut self, drone: &mut Drone) -> Result<(), End> {
        while !drone.outbox.is_busy() {
            let Some(backend_id) = self.unheld.pop_front() else { break };
            self.unheld_ended += 1;
            drone.send(&kill_keyless(drone.id, backend_id, self.unheld_ended))?;
        }
        Ok(())
    }
}

/// Builds the action that kills a keyless backend. `number` makes its id unique within the session.
pub fn kill_keyless(drone_id: DroneId, backend_id: String, number: u64) -> MessageToDrone {
    MessageToDrone::Action(ActionMessage {
        action_id: format!("{UNRECORDED}{number}"),
        backend_id,
        drone_id: drone_id.0,
        action: Action::Terminate { kind: TerminationKind::Hard, reason: TerminationReason::KeyExpired },
        idle_as_of: None,
        scheduled_token: None,
    })
}

fn room(drone: &Drone) -> usize {
    if drone.outbox.is_busy() { 0 } else { PER_TURN_MAX }
}

fn send(due: Vec<DueAction>, now_ms: u64, drone: &mut Drone) -> Result<(), End> {
    for action in due {
        let (lane, deadline) = match &action.record.action {
            PendingAction::Spawn { launch, heartbeat_at_ms, lease, .. } => {
                let left_ms = lease.soft_terminate_ms.saturating_sub(now_ms.saturating_sub(*heartbeat_at_ms));
                (
                    Lane::of_size(launch.executable_bytes()),
                    Instant::now().checked_add(Duration::from_millis(left_ms)),
                )
            }
            PendingAction::Terminate { .. } => (Lane::FIRST, None),
        };
        // If the send queue for this size of message is full, skip the action so that it does not delay
        // smaller ones. It stays unacknowledged, so `send_again` delivers it later.
        if lane != Lane::FIRST && drone.outbox.is_full(lane) && is_repeated(&action) {
            continue;
        }
        let mut context = None;
        if let PendingAction::Spawn { launch, target, .. } = &action.record.action {
            if matches!(target, SpawnTarget::Incarnation(_)) {
                let view = drone.app.store.local().view;
                let names = drone.app.names.borrow();
                context = Some(SpawnContext::read(&view, &names, &action.backend, launch.options())?);
            }
            if let Some(request_id) = launch.options().request_id.as_deref()
                && log_budget::may_log_line()
            {
                let backend = &action.record.backend_id;
                tracing::info!(target: "holdfast::request", request_id, backend, "sending the spawn");
            }
        }
        match message(drone.id, action, context) {
            Ok(message) => drone.send_in(lane, deadline, &MessageToDrone::Action(message))?,
            Err(error) => tracing::error!(%error, "an executable in the state is not JSON"),
        }
    }
    Ok(())
}

/// An action's position: its log index, and its number within that entry.
pub type At = (u64, u32);

/// Returns the preceding position, or `None` for the very first.
fn before((index, sub): At) -> Option<At> {
    match sub.checked_sub(1) {
        Some(sub) => Some((index, sub)),
        None => Some((index.checked_sub(1)?, u32::MAX)),
    }
}

#[derive(Debug, Default)]
pub struct Tracker {
    newest: Option<At>,
    /// Where the next resend pass continues.
    resend_after: Option<At>,
    /// The actions that may still be due, with the times at which they were sent.
    sent: BTreeMap<At, Instant>,
}

impl Tracker {
    /// Returns up to `room` due actions that were not sent yet. `look(after, limit)` reads a page of them.
    pub fn fresh<E>(
        &mut self,
        now: Instant,
        room: usize,
        mut look: impl FnMut(Option<At>, usize) -> Result<Vec<DueAction>, E>,
    ) -> Result<Vec<DueAction>, E> {
        let mut due = Vec::new();
        while due.len() < room {
            let limit = (room - due.len()).min(ACTIONS_PER_READ_MAX);
            let page = look(self.newest, limit)?;
            let last_page = page.len() < limit;
            for action in page {
                let at = (action.index, action.sub);
                self.newest = Some(at);
                self.sent.insert(at, now);
                due.push(action);
            }
            if last_page {
                break;
            }
        }
        Ok(due)
    }

    /// Returns up to `room` sent actions that are still due and were not acknowledged in time.
    pub fn again<E>(
        &mut self,
        now: Instant,
        room: usize,
        mut look: impl FnMut(Option<At>, usize) -> Result<Vec<DueAction>, E>,
    ) -> Result<Vec<DueAction>, E> {
        let mut due = Vec::new();
        if room == 0 {
            return Ok(due);
        }
        for _ in 0..RESEND_PAGES_MAX {
            if self.sent.is_empty() {
                break;
            }
            // Begin at the oldest sent action, so that the database does not scan the deleted rows before it.
            let from = self.resend_after.or_else(|| self.sent.keys().next().and_then(|first| before(*first)));
            let page = look(from, ACTIONS_PER_READ_MAX)?;
            let page_end =
                if page.len() < ACTIONS_PER_READ_MAX { None } else { page.last().map(|a| (a.index, a.sub)) };
            self.forget_all_but(&page, page_end);
            for action in page {
                let at = (action.index, action.sub);
                let Some(sent) = self.sent.get_mut(&at) else { continue };
                if !is_repeated(&action) || now.saturating_duration_since(*sent) < RESEND_AFTER {
                    continue;
                }
                *sent = now;
                due.push(action);
                if due.len() == room {
                    // Resume after this action in the next pass, so that no action starves.
                    self.resend_after = Some(at);
                    return Ok(due);
                }
            }
            self.resend_after = page_end;
            if page_end.is_none() {
                break;
            }
        }
        Ok(due)
    }

    /// Forgets the sent actions that fall in the range of `page` but are not in it, and so are no longer due.
    fn forget_all_but(&mut self, page: &[DueAction], page_end: Option<At>) {
        let after = self.resend_after;
        let kept: BTreeSet<At> = page.iter().map(|a| (a.index, a.sub)).collect();
        self.sent.retain(|at, _| {
            let within = after.is_none_or(|after| *at > after) && page_end.is_none_or(|end| *at <= end);
            !within || kept.contains(at)
        });
    }
}

/// Returns true if `action` may be resent on this session. A spawn for a Plane drone may not, since each copy
/// could start a backend. Only a log entry reissues it (`drones/registration.rs` in `holdfast-state`).
fn is_repeated(action: &DueAction) -> bool {
    !matches!(action.record.action, PendingAction::Spawn { target: SpawnTarget::Session { .. }, .. })
}

/// Builds the drone's message for an action. Fails only if the stored executable is not JSON.
pub fn message(
    drone_id: DroneId,
    due: DueAction,
    context: Option<SpawnContext>,
) -> Result<ActionMessage, serde_json::Error> {
    // When terminating a backend that is still `Scheduled`, send its fencing token, so that a drone that
    // never started it can report it as terminated. Plane's drones cannot prove that, so they get no token.
    let ends_scheduled = matches!(due.record.action, PendingAction::Terminate { .. })
        && due.backend.state().status() == BackendStatus::Scheduled
        && due.backend.drone.data_id.is_some();
    let scheduled_token = ends_scheduled.then_some(due.backend.token.0);
    let idle_as_of =
        if due.backend.ends_as_idle { due.backend.activity.map(|notice| notice.activity_id) } else { None };
    let action = match due.record.action {
        PendingAction::Spawn { target, local_time_ms, lease, token, launch, .. } => {
            // Only Holdfast's drones identify their process. Plane's do not.
            let incarnation = match target {
                SpawnTarget::Incarnation(incarnation) => Some(incarnation),
                SpawnTarget::Session { .. } => None,
            };
            let cause = due.backend.start.as_ref().map_or(StartCause::Unknown, |start| start.cause);
            let SpawnContext { proxy_secret, visitor_origins, provenance } = context.unwrap_or_default();
            let options = RunOptions {
                lease: due.backend.ttl_ms.map(|_| lease),
                started_by: due.backend.template.as_ref().map(|_| cause),
                proxy_secret,
                visitor_origins,
                provenance,
                // A backend without an idle limit never gets one, so its activity need not be reported.
                no_idle_limit: incarnation.is_some() && due.backend.limits.max_idle_seconds.is_none(),
                ..launch.options().clone()
            };
            let deadlines = lease.deadlines(due.lease_from_ms.unwrap_or(local_time_ms));
            Action::Spawn {
                executable: launch.executable_with(&options)?,
                key: AcquiredKey { key: due.backend.key, deadlines, token: token.0 },
                static_token: due.backend.access.static_token,
                incarnation,
            }
        }
        PendingAction::Terminate { kind, reason } => Action::Terminate { kind, reason },
    };
    Ok(ActionMessage {
        action_id: due.action_id,
        backend_id: due.record.backend_id,
        drone_id: drone_id.0,
        action,
        idle_as_of,
        scheduled_token,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_records;
    use holdfast_api::LeaseConfig;
    use holdfast_state::backends::{ActionRecord, Launch};
    use holdfast_types::FencingToken;
    use serde_json::json;

    fn due(index: u64, action: PendingAction) -> DueAction {
        let backend = test_records::backend();
        let record = ActionRecord { backend_id: format!("ba-{index}"), action };
        DueAction { action_id: format!("ak-{index}-0"), index, sub: 0, record, backend, lease_from_ms: None }
    }

    fn end() -> PendingAction {
        PendingAction::Terminate { kind: TerminationKind::Soft, reason: TerminationReason::External }
    }

    /// A state with these actions due.
    fn state(
        indexes: impl IntoIterator<Item = u64>,
    ) -> impl Fn(Option<At>, usize) -> Result<Vec<DueAction>, !> {
        let indexes: Vec<u64> = indexes.into_iter().collect();
        move |after, limit| {
            let after = after.map_or(0, |(index, _)| index);
            Ok(indexes.iter().filter(|i| **i > after).take(limit).map(|i| due(*i, end())).collect())
        }
    }

    fn indexes(due: Result<Vec<DueAction>, !>) -> Vec<u64> {
        due.unwrap().into_iter().map(|action| action.index).collect()
    }

    #[test]
    fn an_action_is_sent_at_once_and_again_only_after_a_while() {
        let start = Instant::now();
        let mut tracker = Tracker::default();
        assert_eq!(indexes(tracker.fresh(start, 100, state([1, 2]))), [1, 2]);
        assert!(indexes(tracker.fresh(start, 100, state([1, 2]))).is_empty());
        let soon = start + RESEND_AFTER / 2;
        assert_eq!(indexes(tracker.fresh(soon, 100, state([1, 2, 3]))), [3]);
        assert!(indexes(tracker.again(soon, 100, state([1, 2, 3]))).is_empty());
        // 2 was acknowledged.
        let later = start + RESEND_AFTER;
        assert_eq!(indexes(tracker.again(later, 100, state([1, 3]))), [1]);
        assert_eq!(tracker.sent.len(), 2);
        assert!(indexes(tracker.again(later + RESEND_AFTER, 100, state([]))).is_empty());
        assert!(tracker.sent.is_empty());
    }

    #[test]
    fn thousands_of_unacknowledged_actions_do_not_hold_up_a_new_one() {
        let start = Instant::now();
        let mut tracker = Tracker::default();
        assert_eq!(indexes(tracker.fresh(start, 10_000, state(1..=5_000))).len(), 5_000);
        assert_eq!(indexes(tracker.fresh(start, 1, state(1..=5_001))), [5_001]);
    }

    #[test]
    fn actions_that_find_no_room_are_sent_in_the_next_pass() {
        let start = Instant::now();
        let mut tracker = Tracker::default();
        assert_eq!(indexes(tracker.fresh(start, 2, state(1..=3))), [1, 2]);
        assert_eq!(indexes(tracker.fresh(start, 2, state(1..=3))), [3]);
        assert!(indexes(tracker.fresh(start, 0, state(1..=9))).is_empty());
    }

    #[test]
    fn every_unacknowledged_action_is_sent_again_page_by_page() {
        let start = Instant::now();
        let count = u64::try_from(ACTIONS_PER_READ_MAX * RESEND_PAGES_MAX).unwrap() + 10;
        let mut tracker = Tracker::default();
        tracker.fresh(start, usize::MAX, state(1..=count)).unwrap();
        let later = start + RESEND_AFTER;
        let first = indexes(tracker.again(later, usize::MAX, state(1..=count)));
        let second = indexes(tracker.again(later, usize::MAX, state(1..=count)));
        let mut all: Vec<u64> = first.into_iter().chain(second).collect();
        all.sort_unstable();
        assert_eq!(all, (1..=count).collect::<Vec<_>>());
    }

    /// A pass with room for a few actions continues where the last one ended.
    #[test]
    fn every_unacknowledged_action_is_sent_again_with_little_room() {
        let mut now = Instant::now();
        let mut tracker = Tracker::default();
        tracker.fresh(now, usize::MAX, state(1..=10)).unwrap();
        now += RESEND_AFTER;
        let mut all = Vec::new();
        for _ in 0..4 {
            assert!(indexes(tracker.again(now, 0, state(1..=10))).is_empty());
            all.extend(indexes(tracker.again(now, 3, state(1..=10))));
        }
        assert_eq!(all, (1..=10).collect::<Vec<_>>());
        assert_eq!(tracker.sent.len(), 10);
    }

    fn spawn(target: SpawnTarget) -> PendingAction {
        PendingAction::Spawn {
            target,
            local_time_ms: 1_000,
            heartbeat_at_ms: 0,
            lease: LeaseConfig::default(),
            token: FencingToken(17),
            launch: Launch::from_json(r#"{"command":["x"]}"#.into()),
        }
    }

    #[test]
    fn a_spawn_is_sent_once_per_session_to_a_plane_drone() {
        let start = Instant::now();
        let mut tracker = Tracker::default();
        let look = |after: Option<At>, limit: usize| {
            let plane = SpawnTarget::Session { session: "s".into(), address: "10.0.0.1".into() };
            let all = [due(1, spawn(plane)), due(2, end())];
            let after = after.map_or(0, |(index, _)| index);
            Ok::<_, !>(all.into_iter().filter(|a| a.index > after).take(limit).collect::<Vec<_>>())
        };
        assert_eq!(indexes(tracker.fresh(start, 9, look)), [1, 2]);
        assert_eq!(indexes(tracker.again(start + RESEND_AFTER, 9, look)), [2]);
    }

    #[test]
    fn an_end_names_the_token_only_of_a_backend_that_our_drone_has_not_reported() {
        let token = |due| message(DroneId(3), due, None).unwrap().scheduled_token;
        assert_eq!(token(due(1, end())), Some(9));
        let mut reported = due(1, end());
        reported.backend.history.push((0, holdfast_api::BackendState::Loading));
        assert_eq!(token(reported), None);
        let mut of_plane = due(1, end());
        of_plane.backend.drone.data_id = None;
        assert_eq!(token(of_plane), None);
    }

    #[test]
    fn a_spawn_names_its_incarnation_and_deadlines_from_the_state() {
        let sent = message(
            DroneId(3),
            DueAction { lease_from_ms: Some(500), ..due(1, spawn(SpawnTarget::Incarnation("i".into()))) },
            None,
        );
        let sent = sent.unwrap();
        assert_eq!((sent.action_id.as_str(), sent.drone_id), ("ak-1-0", 3));
        let Action::Spawn { executable, key, incarnation, .. } = sent.action else { panic!("{sent:?}") };
        assert_eq!(executable, json!({"command": ["x"], "run_options": {"no_idle_limit": true}}));
        assert_eq!((key.deadlines.hard_terminate_at, key.token), (50_500, 17));
        assert_eq!(incarnation.as_deref(), Some("i"));
    }
}
