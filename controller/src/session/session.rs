//! The event loop of a drone's session: reads its messages, starts the work, and sends responses.

use super::acknowledgements::{self, Acknowledgements};
use super::actions::{self, Actions};
use super::alarms::{self, Alarms};
use super::backend_list::{BackendList, ListProgress};
use super::code::CodeJobs;
use super::condition::{self, Condition};
use super::drone::Drone;
use super::drone_notices::{self, Notices};
use super::exec::ExecQueries;
use super::files::{self, Files};
use super::frames::{self, Frame};
use super::logs::Logs;
use super::renewals::{self, Renewals};
use super::reports::{self, Reports};
use crate::addresses::AddressSubscription;
use crate::drones::backend_usage::SessionUsage;
use crate::drones::drone_clocks::DroneClock;
use crate::drones::live_sessions::{LiveSession, SessionRequest};
use crate::reach::PathReply;
use crate::server::client_stream::EarlyBytes;
use crate::wakeups::Subscription;
use crate::websocket::End;
use crate::websocket::{BUSY_MESSAGES, WAITING_MAX};
use axum::extract::ws::{Message, WebSocket};
use futures::future::{BoxFuture, OptionFuture};
use futures::stream::{FuturesUnordered, SplitStream};
use futures::{FutureExt, StreamExt};
use holdfast_api::BackendStatus;
use holdfast_api::drone::{BackendReport, MessageFromDrone};
use holdfast_api::limits::BODY_BYTES_MAX;
use holdfast_link::flow_control::Parts;
use holdfast_state::drones::{HeartbeatItem, RENEWALS_PER_ENTRY_MAX, REPORTS_PER_ENTRY_MAX};
use holdfast_types::DroneId;
use std::sync::LazyLock;
use std::time::{Duration, Instant};
use tokio::time::MissedTickBehavior;

/// How often a session pings its drone and resends unacknowledged actions.
const TICK: Duration = Duration::from_secs(1);
/// Ticks between polls of the state. Polling is only a fallback, since changes wake the session.
const TICKS_PER_READ: u64 = 10;
/// Sessions' timers fire in this many groups, to save thread wakeups. One big group would delay requests.
const TICK_GROUPS: u32 = 20;
static TICKS_FROM: LazyLock<Instant> = LazyLock::new(Instant::now);
/// A drone that sends nothing for this long, not even a pong, counts as gone.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// Minimum ticks of silence before a drone counts as gone, so that a stall of this controller does not count.
const SILENT_TICKS_MIN: u32 = 4;
/// A new session holds back large spawns for at least this many ticks (one is immediate), so that the
/// responses to its first renewals go first.
const FIRST_RENEWAL_TICKS: u64 = 3;
/// How long proposals may keep failing without a leader before the drone is sent to another controller.
const FAILING_MAX: Duration = Duration::from_secs(1);
/// How long this replica may lag, and so delay the drone's actions, before the drone is sent elsewhere.
pub(super) const BEHIND_MAX: Duration = Duration::from_secs(2);
/// How long a closed session keeps recording the messages that its drone had sent.
const REPORT_DRAIN_MAX: Duration = Duration::from_secs(2);
/// Maximum frames drained from a closed session: the capacity of the report and acknowledgement queues.
const LAST_FRAMES_MAX: usize = 16_384;
/// Maximum frames read in one turn of the loop, before their work is started.
const FRAMES_PER_TURN_MAX: usize = 256;

// A session starts no more work once its outbox holds `BUSY_MESSAGES`. Check that the outbox can then still
// take the responses to all proposals in flight, and one pass of new and resent actions.
const _: () = assert!(
    BUSY_MESSAGES
        + renewals::IN_FLIGHT_MAX * RENEWALS_PER_ENTRY_MAX
        + REPORTS_PER_ENTRY_MAX
        + 2 * actions::PER_TURN_MAX
        < WAITING_MAX
);

pub struct Session {
    drone: Drone,
    live: LiveSession,
    /// Signals changes of the drone's actions and of its session.
    subscription: Subscription,
    clock: DroneClock,
    has_heartbeat: bool,
    /// Whether the drone has pinged since the last tick. The pong then makes a ping unnecessary.
    has_pinged: bool,
    ticks: u64,
    /// Ticks since the drone last sent a byte.
    silent_ticks: u32,
    parts: Parts,
    renewals: Renewals,
    reports: Reports,
    acknowledgements: Acknowledgements,
    notices: Notices,
    condition: Condition,
    addresses: Option<AddressSubscription>,
    list: BackendList,
    actions: Actions,
    logs: Logs,
    exec: ExecQueries,
    code: CodeJobs,
    files: Files,
    alarms: Alarms,
    usage: SessionUsage,
    in_flight: FuturesUnordered<BoxFuture<'static, Done>>,
}

enum Done {
    Renewals(renewals::Proposed),
    Reports(reports::Proposed),
    Acknowledgements(acknowledgements::Proposed),
    Notice(drone_notices::Proposed),
    Condition(condition::Proposed),
    Files(files::Replied),
    Alarm(Option<alarms::Replied>),
    Page(Result<ListProgress, End>),
}

/// Returns the time until this drone's session next ticks. `elapsed` is the time since [`TICKS_FROM`].
fn until_tick(drone_id: DroneId, elapsed: Duration) -> Duration {
    let phase = TICK * (drone_id.0.cast_unsigned() % TICK_GROUPS) / TICK_GROUPS;
    TICK - Duration::from_nanos_u128((elapsed + TICK - phase).as_nanos() % TICK.as_nanos())
}

impl Session {
    /// Creates a registered session. `subscription` must predate the first read of the drone's actions.
    pub fn new(
        drone: Drone,
        live: LiveSession,
        subscription: Subscription,
        clock: DroneClock,
        list: BackendList,
        condition: Condition,
        addresses: Option<AddressSubscription>,
    ) -> Self {
        Self {
            usage: drone.app.usage.enter(&drone.session),
            drone,
            live,
            subscription,
            clock,
            has_heartbeat: false,
            has_pinged: false,
            ticks: 0,
            silent_ticks: 0,
            parts: Parts::new(BODY_BYTES_MAX),
            renewals: Renewals::default(),
            reports: Reports::default(),
            acknowledgements: Acknowledgements::default(),
            notices: Notices::default(),
            condition,
            addresses,
            list,
            actions: Actions::default(),
            logs: Logs::default(),
            exec: ExecQueries::default(),
            code: CodeJobs::default(),
            files: Files::default(),
            alarms: Alarms::default(),
            in_flight: FuturesUnordered::new(),
        }
    }

    /// Runs until the session ends. `early` are frames that came before it began.
    pub async fn run(
        mut self,
        early: Vec<Message>,
        stream: &mut SplitStream<WebSocket>,
        bytes: &EarlyBytes,
    ) -> End {
        let Err(end) = self.converse(early, stream, bytes).await;
        if end == End::Gone {
            tokio::spawn(acknowledgements::closed(&self.drone));
        }
        if end == End::Gone || end == End::replaced() {
            let _ = tokio::time::timeout(REPORT_DRAIN_MAX, self.drain_pending_reports(stream)).await;
        }
        end
    }

    /// Records the acknowledgements, reports and notices that the drone has sent, without responding.
    async fn drain_pending_reports(&mut self, stream: &mut SplitStream<WebSocket>) -> Result<(), End> {
        // Read the frames that have arrived. A failed write may have ended the session before they were read.
        for _ in 0..LAST_FRAMES_MAX {
            let Some(frame) = tokio::task::unconstrained(stream.next()).now_or_never() else { break };
            if self.frame(frame).is_err() {
                break;
            }
        }
        loop {
            self.drone.outbox.clear();
            self.begin_recording(true)?;
            if !(self.reports.is_in_flight || self.acknowledgements.is_in_flight || self.notices.is_in_flight)
            {
                return Ok(());
            }
            let Some(done) = self.in_flight.next().await else { return Ok(()) };
            self.finish(done)?;
        }
    }

    async fn converse(
        &mut self,
        early: Vec<Message>,
        stream: &mut SplitStream<WebSocket>,
        bytes: &EarlyBytes,
    ) -> Result<!, End> {
        for frame in early {
            self.frame(Some(Ok(frame)))?;
        }
        self.tick()?;
        self.advance()?;
        let first = Instant::now() + until_tick(self.drone.id, TICKS_FROM.elapsed());
        let mut tick = tokio::time::interval_at(first.into(), TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let stopping = self.drone.app.stopping.clone();
        loop {
            let addresses = OptionFuture::from(self.addresses.as_mut().map(AddressSubscription::next));
            tokio::select! {
                () = stopping.cancelled() => Err(End::try_other_controller("this controller is stopping")),
                frame = stream.next() => self.frames(frame, stream),
                Some(done) = self.in_flight.next(), if !self.in_flight.is_empty() => self.finish(done),
                () = self.subscription.changed() => self.actions.send_new(&mut self.drone),
                Some(message) = addresses, if !self.drone.outbox.is_busy() => self.drone.send(&message),
                request = self.live.next_request() => match request {
                    SessionRequest::Logs(wanted) => self.logs.begin(wanted, &mut self.drone),
                    SessionRequest::Files(job, to) => self.files.send_job(job, to, &mut self.drone),
                    SessionRequest::Exec(query, to) => self.exec.send(query, to, &mut self.drone),
                    SessionRequest::Code(job, to) => self.code.send(job, to, &mut self.drone),
                    SessionRequest::Ping => {
                        self.ping();
                        Ok(())
                    }
                    SessionRequest::End => Err(End::replaced()),
                },
                _ = tick.tick() => {
                    // Count a partly received frame as a sign of life.
                    if bytes.take_has_read() && self.silent_ticks > 0 {
                        self.hear();
                    }
                    self.tick()
                }
                room = self.drone.outbox.room() => room,
            }?;
            self.advance()?;
        }
    }

    fn frames(
        &mut self,
        first: Option<Result<Message, axum::Error>>,
        stream: &mut SplitStream<WebSocket>,
    ) -> Result<(), End> {
        self.frame(first)?;
        for _ in 1..FRAMES_PER_TURN_MAX {
            let Some(frame) = stream.next().now_or_never() else { break };
            self.frame(frame)?;
        }
        Ok(())
    }

    fn frame(&mut self, frame: Option<Result<Message, axum::Error>>) -> Result<(), End> {
        let Some(Ok(frame)) = frame else { return Err(End::Gone) };
        self.hear();
        match frame {
            Message::Text(text) => self.decode(text.as_str().as_bytes()),
            Message::Binary(part) if self.drone.outbox.has_parts => {
                self.parts.join(&part).map_err(End::bad_message)?.map_or(Ok(()), |bytes| self.decode(&bytes))
            }
            Message::Binary(_) => Err(End::bad_message("binary frames are not supported")),
            Message::Ping(_) => {
                self.has_pinged = true;
                Ok(())
            }
            Message::Pong(payload) => {
                self.drone.outbox.pong(&payload);
                Ok(())
            }
            Message::Close(_) => Err(End::Gone),
        }
    }

    fn hear(&mut self) {
        self.live.hear();
        self.silent_ticks = 0;
    }

    fn decode(&mut self, bytes: &[u8]) -> Result<(), End> {
        match frames::read(bytes) {
            Frame::Message(message) => self.message(message),
            Frame::Unknown(kind) => {
                tracing::warn!(kind, "a message of an unknown kind is ignored");
                Ok(())
            }
            Frame::Bad(reason) => Err(End::bad_message(reason)),
        }
    }

    fn message(&mut self, message: MessageFromDrone) -> Result<(), End> {
        let heard = self.live.heard();
        match message {
            MessageFromDrone::Heartbeat(heartbeat) => {
                self.clock.heartbeat(heartbeat.local_time, heard);
                let item = HeartbeatItem {
                    drone_id: self.drone.id,
                    session: self.drone.session.clone(),
                    local_time_ms: heartbeat.local_time,
                    clock_error_ppm: self.clock.error_ppm(),
                };
                let is_first = !std::mem::replace(&mut self.has_heartbeat, true);
                self.drone.app.proposals.heartbeat(item, is_first, &self.drone.lease);
            }
            MessageFromDrone::RenewKey(renew) => self.renewals.push(renewals::Request::single(renew, heard)),
            // Drop the renewal if the previous response is still in transit: it is nearly always a retry.
            MessageFromDrone::RenewKeys(_) if self.drone.outbox.is_jammed() => {}
            MessageFromDrone::RenewKeys(renew) => self.renewals.push(renewals::Request::batch(renew, heard)),
            MessageFromDrone::BackendEvent(event) => self.queue_report(event.into()),
            MessageFromDrone::BackendReport(report) => self.queue_report(report),
            MessageFromDrone::AckAction { action_id } => self.acknowledgements.push(action_id),
            MessageFromDrone::BackendMetrics(metrics) => self.usage.record(metrics),
            MessageFromDrone::Logs(logs) => self.logs.take(logs),
            MessageFromDrone::Condition(condition) => self.condition.set(condition),
            MessageFromDrone::ExecReply(reply) => self.exec.take_reply(reply),
            MessageFromDrone::CodeJobDone(reply) => self.code.take_reply(reply),
            MessageFromDrone::Reach(reply) => self.drone.prober.take_reply(&reply),
            MessageFromDrone::TestPort(reply) => {
                self.drone.prober.take_path_reply(reply.id, PathReply::Drone(reply.body))
            }
            MessageFromDrone::FilesQuery(query) => self.files.push(query),
            MessageFromDrone::FilesJobDone(done) => self.files.job_done(done),
            MessageFromDrone::AlarmQuery(query) => return self.alarms.push(query, &mut self.drone),
            MessageFromDrone::Draining {} => self.notices.stopping(),
            MessageFromDrone::BackendActivity(activity) => self.notices.activity(activity),
            MessageFromDrone::Backends(page) => return self.list.push(page),
        }
        Ok(())
    }

    fn queue_report(&mut self, report: BackendReport) {
        if report.event.state.status() == BackendStatus::Terminated {
            self.usage.forget(&report.event.backend_id);
        }
        self.reports.push(report);
    }

    /// Starts all work that is ready, and flushes the outbox.
    fn advance(&mut self) -> Result<(), End> {
        loop {
            self.begin()?;
            let limits = |drone: &Drone| (drone.outbox.is_busy(), drone.outbox.is_congested());
            let before = limits(&self.drone);
            self.drone.outbox.flush()?;
            // Loop again if the flush freed room in the outbox, as nothing else may restart blocked work.
            if limits(&self.drone) == before {
                return Ok(());
            }
        }
    }

    fn begin(&mut self) -> Result<(), End> {
        while let Some(renewals) = self.renewals.next(&self.drone) {
            self.in_flight.push(renewals.map(Done::Renewals).boxed());
        }
        self.begin_recording(false)?;
        if let Some(condition) = self.condition.next(&self.drone)? {
            self.in_flight.push(condition.map(Done::Condition).boxed());
        }
        while let Some(reply) = self.files.next(&self.drone, self.condition.files_store()) {
            self.in_flight.push(reply.map(Done::Files).boxed());
        }
        while let Some(reply) = self.alarms.next(&self.drone) {
            self.in_flight.push(reply.map(Done::Alarm).boxed());
        }
        if let Some(page) = self.list.next(&self.drone) {
            self.in_flight.push(page.map(Done::Page).boxed());
        }
        self.actions.send_more(&mut self.drone)?;
        if self.list.is_in_effect() {
            self.actions.send_keyless_kills(&mut self.drone)?;
        }
        Ok(())
    }

    /// Proposes the drone's acknowledgements, state reports and activity or shutdown notices. If the session
    /// `has_ended`, the acknowledgements do not wait to be batched with other proposals.
    fn begin_recording(&mut self, has_ended: bool) -> Result<(), End> {
        // Queue the acknowledgements first, so that they share a log entry with any urgent report below.
        if let Some(acknowledgements) = self.acknowledgements.next(&self.drone, has_ended) {
            self.in_flight.push(acknowledgements.map(Done::Acknowledgements).boxed());
        }
        if let Some(reports) = self.reports.next(&self.drone) {
            self.in_flight.push(reports.map(Done::Reports).boxed());
        }
        if let Some(notice) = self.notices.next(&mut self.drone)? {
            self.in_flight.push(notice.map(Done::Notice).boxed());
        }
        Ok(())
    }

    fn finish(&mut self, done: Done) -> Result<(), End> {
        let drone = &mut self.drone;
        let unheld = match done {
            Done::Renewals(proposed) => self.renewals.finish(proposed, drone)?,
            Done::Reports(proposed) => self.reports.finish(proposed, drone)?,
            Done::Acknowledgements(proposed) => return self.acknowledgements.finish(proposed, drone),
            Done::Notice(proposed) => return self.notices.finish(proposed, drone),
            Done::Condition(proposed) => return self.condition.finish(proposed, drone),
            Done::Files(reply) => return self.files.finish(reply, drone),
            Done::Alarm(reply) => return self.alarms.finish(reply, drone),
            Done::Page(compared) => {
                let unheld = self.list.finish(compared, drone)?;
                if self.list.is_in_effect() {
                    self.actions.send_new(drone)?;
                }
                unheld
            }
        };
        self.actions.kill_keyless(unheld);
        Ok(())
    }

    fn ping(&mut self) {
        // Skip the ping on a congested socket, where it would only queue up.
        if !self.drone.outbox.is_congested() {
            self.drone.outbox.ping();
        }
    }

    fn tick(&mut self) -> Result<(), End> {
        let app = &self.drone.app;
        self.silent_ticks += 1;
        if self.live.heard().elapsed() > SILENCE_MAX && self.silent_ticks >= SILENT_TICKS_MIN {
            return Err(End::try_other_controller("the drone was silent for too long"));
        }
        if app.store.removed().is_some() {
            return Err(End::try_other_controller("this controller was removed from the cluster"));
        }
        if app.proposals.proposer.failing_for() > FAILING_MAX {
            return Err(End::try_other_controller("this controller cannot reach a leader"));
        }
        if app.proposals.proposer.behind_for() > BEHIND_MAX {
            return Err(End::try_other_controller("this controller lags behind the cluster"));
        }
        self.drone.outbox.check_progress()?;
        if !std::mem::take(&mut self.has_pinged) {
            self.ping();
        }
        self.logs.tidy(&mut self.drone)?;
        self.exec.close_revoked(&mut self.drone)?;
        let reads = self.ticks.is_multiple_of(TICKS_PER_READ);
        self.condition.tick(reads);
        if reads {
            let view = self.drone.app.store.local().view;
            if view.format_level()? > self.drone.format_level {
                return Err(End::try_other_controller("the format level was raised: register again"));
            }
            if view.cluster()?.is_some_and(|it| it.ceiling_ms() > self.drone.ceiling_ms) {
                return Err(End::try_other_controller("the longest ttl was raised: register again"));
            }
            self.actions.send_new(&mut self.drone)?;
        }
        self.ticks += 1;
        if self.ticks >= FIRST_RENEWAL_TICKS && self.renewals.is_idle() {
            self.drone.outbox.release_large();
        }
        self.actions.send_again(&mut self.drone)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_ticks_together_whenever_its_sessions_began() {
        let at_ms = |drone_id, began_ms| {
            began_ms + until_tick(drone_id, Duration::from_millis(began_ms)).as_millis() as u64
        };
        assert_eq!(
            [at_ms(DroneId(1), 7_051), at_ms(DroneId(21), 7_600), at_ms(DroneId(41), 8_049)],
            [8_050; 3]
        );
        assert_eq!([at_ms(DroneId(2), 0), at_ms(DroneId(19), 0), at_ms(DroneId(20), 0)], [100, 950, 1_000]);
    }
}
