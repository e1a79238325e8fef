//! Begins a session: after the drone's handshake, an entry registers the session and assigns the drone's id.

use super::backend_list::BackendList;
use super::condition::{self, Condition};
use super::drone::Drone;
use super::drone_outbox::DroneOutbox;
use super::session::{BEHIND_MAX, Session};
use crate::app::App;
use crate::drones::name_owner::{OWNED_ELSEWHERE, is_owned_elsewhere};
use crate::reach::ProbingProgram;
use crate::secrets::ids;
use crate::wakeups::Topic;
use crate::websocket::handshake::{self, TEXT_BYTES_MAX, check_version};
use crate::websocket::{End, json_frame};
use axum::extract::ws::{Message, WebSocket};
use futures::stream::SplitStream;
use futures::{Stream, StreamExt};
use holdfast_api::FieldError;
use holdfast_api::drone::{ControllerHandshake, DroneHandshake};
use holdfast_api::names::{check_drone_name, check_text};
use holdfast_api::offer::check_labels;
use holdfast_api::reach::ProgramKind;
use holdfast_state::backends::{DroneReads, DroneRecord};
use holdfast_state::drones::RegisterDrone;
use holdfast_state::entry::{Outcome, Refusal, Registered, UnexpectedOutcome};
use holdfast_state::log::Command;
use holdfast_tables::codec::FORMAT_LEVEL_MIN;
use holdfast_types::DroneId;
use std::net::IpAddr;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// Timeout of a registration. It is shorter than the drone's, since a late registration would replace the
/// session that the drone has since opened at another controller.
const REGISTER_DEADLINE: Duration = Duration::from_millis(1800);
/// Maximum frames buffered before the handshake is answered. Further frames stay unread until then.
const EARLY_FRAMES_MAX: usize = 64;

/// The facts about a drone that are known from its HTTP request, before its handshake.
pub struct Origin {
    pub cluster: String,
    pub pool: String,
    /// The name that the drone's access token is restricted to, if any.
    pub only_name: Option<String>,
    /// Whether the drone has an administrator's token, or the controller requires no token.
    pub is_admin: bool,
    pub address: String,
    /// The IP address of the drone's backends. Set if the drone asks which ports there proxies may still
    /// route to, so that it can avoid reusing them.
    pub asks_ports_at: Option<IpAddr>,
}

pub fn check(handshake: &DroneHandshake) -> Result<(), FieldError> {
    check_drone_name("name", &handshake.name)?;
    check_version(&handshake.version)?;
    for (field, value) in [("incarnation", &handshake.incarnation), ("data_id", &handshake.data_id)] {
        match value {
            Some(value) if value.is_empty() => return Err(FieldError::new(field, "must not be empty")),
            Some(value) => check_text(field, value, TEXT_BYTES_MAX)?,
            None => {}
        }
    }
    check_labels("labels", &handshake.offer.labels)?;
    handshake.condition.iter().try_for_each(condition::check)?;
    match (&handshake.incarnation, &handshake.data_id) {
        (Some(_), None) => {
            Err(FieldError::new("data_id", "is missing: incarnation and data_id must be sent together"))
        }
        (None, Some(_)) => {
            Err(FieldError::new("incarnation", "is missing: incarnation and data_id must be sent together"))
        }
        _ => Ok(()),
    }
}

/// How the recorded session of a drone's name relates to the session that is registering.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PriorSession {
    /// The name is free, or the same drone process is reconnecting. Any two Plane drones count as the same
    /// process, since they send no process id, and reconnect while their old socket is still open.
    Own,
    /// Another drone process of this name has a session at this controller.
    Here,
    /// Another drone process of this name has a session at another controller.
    Elsewhere,
}

fn earlier(drone: Option<&DroneRecord>, incarnation: &str, controller: u64) -> PriorSession {
    match drone {
        None => PriorSession::Own,
        Some(drone) if drone.incarnation == incarnation => PriorSession::Own,
        Some(drone) if ids::is_session(&drone.incarnation) && ids::is_session(incarnation) => {
            PriorSession::Own
        }
        Some(drone) if drone.session.controller == controller => PriorSession::Here,
        Some(_) => PriorSession::Elsewhere,
    }
}

/// Waits for `work`, or until the drone is gone. Frames that arrive meanwhile are added to `early`.
async fn while_open<T>(
    stream: &mut (impl Stream<Item = Result<Message, axum::Error>> + Unpin),
    early: &mut Vec<Message>,
    work: impl Future<Output = Result<T, End>>,
) -> Result<T, End> {
    tokio::pin!(work);
    loop {
        tokio::select! {
            // Poll the socket first, so that no work starts for a drone that is gone.
            biased;
            frame = stream.next(), if early.len() < EARLY_FRAMES_MAX => match frame {
                Some(Ok(Message::Close(_)) | Err(_)) | None => return Err(End::Gone),
                Some(Ok(frame)) => early.push(frame),
            },
            done = &mut work => return done,
        }
    }
}

fn remaining(end: Instant) -> Duration {
    end.saturating_duration_since(Instant::now())
}

/// Registers a drone. Returns its session and the frames that have come before the session began.
pub async fn register(
    app: &App,
    origin: Origin,
    stream: &mut SplitStream<WebSocket>,
    out: &mpsc::Sender<Message>,
) -> Result<(Session, Vec<Message>), End> {
    let allowed = |handshake: &DroneHandshake| match &origin.only_name {
        Some(only) if *only != handshake.name => {
            Err(FieldError::new("name", format!("must be {only:?}, for which the access token was issued")))
        }
        _ => check(handshake),
    };
    let mut handshake: DroneHandshake = handshake::receive(app, stream, allowed).await?;
    let (own_leases, parts) = (handshake.own_leases, handshake.parts);
    let takes_exec = handshake.exec && handshake.exec_options;
    let addresses_of = handshake.addresses.then(|| origin.cluster.clone());
    let program = ProbingProgram {
        kind: ProgramKind::Drone,
        cluster: origin.cluster.clone(),
        name: handshake.name.clone(),
        out: handshake.reach.then(|| out.downgrade()),
    };
    let Origin { asks_ports_at, is_admin, .. } = origin;
    // Make the drone list its backends again. That delays its spawns until it knows which ports to avoid.
    if asks_ports_at.is_some() {
        handshake.backends_digest = None;
    }
    // Until it applies the cluster's first entry, a replica may read a format level below the minimum.
    let format_level = app.store.local().view.format_level()?.max(FORMAT_LEVEL_MIN);
    let condition = Condition::new(handshake.condition.clone());
    // Redirect the drone at once if this replica lags, instead of letting the registration time out.
    if app.proposals.proposer.behind_for() > BEHIND_MAX {
        return Err(End::try_other_controller("this controller lags behind the cluster"));
    }
    let end = Instant::now() + REGISTER_DEADLINE;
    tracing::Span::current().record("name", &handshake.name);
    let name = handshake.name.clone();
    let incarnation = handshake.incarnation.clone().unwrap_or_else(ids::session);
    let data_id = handshake.data_id.clone();
    let is_plane = data_id.is_none();
    let session = ids::session();
    // Add the session to the local registry before the commit, so that relayed requests can find it.
    let live = app.sessions.enter(&session);
    let mut early = Vec::new();
    let registered = async {
        // End the drone's old session first, since its pending messages are void after this registration.
        if let Some((_, old)) = app.store.local().view.drone_by_name(&origin.cluster, &name)?
            && earlier(Some(&old), &incarnation, app.store.id()) == PriorSession::Own
        {
            app.sessions.end(&old.session.id).await;
        }
        let (id, index) = propose(app, origin, handshake, incarnation.clone(), &session, end).await?;
        // Wait until this replica has applied the registration, so that no older session can look newer.
        app.store.wait_applied(index, remaining(end)).await.map_err(End::try_other_controller)?;
        Ok(id)
    };
    let id = while_open(stream, &mut early, registered).await?;
    tracing::Span::current().record("drone_id", id.0);
    let cluster = app.store.local().view.cluster()?;
    let cluster = cluster.ok_or_else(|| End::try_other_controller("the cluster is not formed here"))?;
    let lease = cluster.lease;
    // Subscribe before the first read of the due actions, so that none is missed.
    let subscription = app.wakeups.subscribe(Topic::Drone(id));
    let record = app.store.local().view.drone(id)?;
    let resumed = !is_plane && record.is_some_and(|it| it.session.id == session && it.session.is_listed);
    let list =
        if is_plane || resumed { BackendList::not_needed() } else { BackendList::awaited(asks_ports_at) };
    let answer = ControllerHandshake { resumed, ..handshake::answer(app)? };
    out.try_send(json_frame(&answer)?).map_err(|_| End::Gone)?;
    tracing::info!(session, resumed, "drone session started");
    let clock = app.clocks.enter(&session, &name);
    let mut drone = Drone {
        app: app.clone(),
        id,
        session,
        incarnation,
        data_id,
        is_admin,
        lease,
        ceiling_ms: cluster.ceiling_ms(),
        format_level,
        takes_parts: own_leases,
        takes_exec,
        prober: app.probers.enter(program),
        outbox: DroneOutbox::new(out.clone(), parts),
    };
    let mut addresses = addresses_of.map(|cluster| app.addresses.subscribe(cluster));
    // Send the cluster's machine and proxy IPs first, since no isolated backend may start without them.
    if let Some(addresses) = &mut addresses {
        let first = tokio::time::timeout(BEHIND_MAX, addresses.next()).await;
        drone.send(
            &first.map_err(|_| End::try_other_controller("the cluster's addresses cannot be read here"))?,
        )?;
    }
    Ok((Session::new(drone, live, subscription, clock, list, condition, addresses), early))
}

/// Proposes the registration, with the deadline `end`. Returns the drone's id and the entry's log index.
///
/// A timed-out proposal may still commit, and replace a newer session at another controller. The drone then
/// gets `CLOSE_NAME_TAKEN`, and registers again. Nothing is lost, since unacknowledged messages are resent.
async fn propose(
    app: &App,
    origin: Origin,
    handshake: DroneHandshake,
    incarnation: String,
    session: &str,
    end: Instant,
) -> Result<(DroneId, u64), End> {
    let mut register = RegisterDrone {
        cluster: origin.cluster,
        name: handshake.name,
        pool: origin.pool,
        incarnation,
        data_id: handshake.data_id,
        address: origin.address,
        session: session.to_owned(),
        controller: app.store.id(),
        take_over: false,
        offer: handshake.offer,
        version: handshake.version.version,
        git_hash: handshake.version.git_hash,
        own_leases: handshake.own_leases,
        digest: if handshake.own_leases { handshake.backends_digest } else { None },
        condition: handshake.condition.unwrap_or_default(),
    };
    // Never retry a registration. A late duplicate could make this session current again after a newer drone
    // process has registered. Stale reports from this session could then free a running backend's key.
    let propose =
        |register| app.proposals.proposer.propose(Command::RegisterDrone(register), None, remaining(end));
    let check_owner = |register: &RegisterDrone| match is_owned_elsewhere(&app.store.local().view, register)?
    {
        true => Err(End::name_taken(OWNED_ELSEWHERE)),
        false => Ok(()),
    };
    // Refuse a name that another data directory owns. Read locally: a linearizable read could time out.
    check_owner(&register)?;
    let mut answer = propose(register.clone()).await.map_err(End::try_other_controller)?;
    if answer.outcome == Outcome::Refused(Refusal::NameTaken) {
        // Catch up to the entry that refused the name. A stale record could let us evict a live drone.
        app.store.wait_applied(answer.index, remaining(end)).await.map_err(End::try_other_controller)?;
        check_owner(&register)?;
        let (id, old) = app.store.local().view.drone_by_name(&register.cluster, &register.name)?.unzip();
        register.take_over = match (earlier(old.as_ref(), &register.incarnation, app.store.id()), &old) {
            (_, None) => false,
            // A restarted drone reclaims its name at once, since waiting would let its short leases expire.
            (PriorSession::Elsewhere, Some(old)) => {
                old.data_id == register.data_id && id.is_some_and(|id| app.closed_sessions.contains(id))
            }
            (PriorSession::Own, _) => true,
            (PriorSession::Here, Some(old)) => !app.sessions.answers(&old.session.id).await,
        };
        if register.take_over {
            answer = propose(register).await.map_err(End::try_other_controller)?;
        }
    }
    match answer.outcome.reply() {
        Ok(Ok(Registered { drone_id })) => Ok((drone_id, answer.index)),
        Ok(Err(refusal @ Refusal::NameTaken)) => Err(End::name_taken(refusal)),
        Ok(Err(refusal @ Refusal::DeclaredLost)) => Err(End::declared_lost(refusal)),
        Ok(Err(refusal)) => Err(End::try_other_controller(refusal)),
        Err(UnexpectedOutcome(other)) => {
            tracing::error!(?other, "unexpected outcome of a registration");
            Err(End::try_other_controller("the registration failed"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_records;
    use serde_json::json;

    fn ping() -> Result<Message, axum::Error> {
        Ok(Message::Ping(Vec::new().into()))
    }

    #[tokio::test]
    async fn nothing_is_proposed_for_a_drone_that_is_gone() {
        let close = Ok(Message::Close(None));
        for frames in [vec![], vec![ping(), close], vec![Err(axum::Error::new("broken"))]] {
            let mut proposed = false;
            let work = async {
                proposed = true;
                Ok(())
            };
            let ended = while_open(&mut futures::stream::iter(frames), &mut Vec::new(), work).await;
            assert_eq!((ended, proposed), (Err(End::Gone), false));
        }
        // Gone while the registration looks for a leader.
        let mut stream = Box::pin(futures::stream::once(async {
            tokio::task::yield_now().await;
            Ok(Message::Close(None))
        }));
        let work = std::future::pending::<Result<(), End>>();
        assert_eq!(while_open(&mut stream, &mut Vec::new(), work).await, Err(End::Gone));
    }

    #[tokio::test]
    async fn early_frames_are_kept_up_to_a_bound() {
        let mut early = Vec::new();
        let mut stream = futures::stream::repeat_with(ping);
        assert_eq!(while_open(&mut stream, &mut early, async { Ok(5) }).await, Ok(5));
        assert_eq!(early.len(), EARLY_FRAMES_MAX);
    }

    fn read(text: &str) -> Result<DroneHandshake, String> {
        handshake::read(text, check)
    }

    fn text(change: serde_json::Value) -> String {
        let mut handshake = json!({"version": {"version": "1", "git_hash": "a"}, "name": "dr-a"});
        for (key, value) in change.as_object().unwrap() {
            handshake[key] = value.clone();
        }
        handshake.to_string()
    }

    #[test]
    fn a_plane_handshake_is_read_and_each_wrong_field_is_named() {
        assert_eq!(read(&text(json!({"other": 1}))).unwrap().incarnation, None);
        for (change, named) in [
            (json!({"name": "a"}), "name"),
            (json!({"name": "dr-A"}), "name"),
            (json!({"incarnation": ""}), "incarnation"),
            (json!({"incarnation": "x".repeat(129), "data_id": "m"}), "incarnation"),
            (json!({"incarnation": "i"}), "data_id"),
            (json!({"data_id": "m"}), "incarnation"),
            (json!({"incarnation": "i", "data_id": ""}), "data_id"),
            (json!({"name": format!("dr-{}", "a".repeat(handshake::BYTES_MAX))}), "the handshake is"),
            (json!({"version": {"version": "\n", "git_hash": ""}}), "version.version"),
            (json!({"version": 5}), "not a handshake"),
            (json!({"labels": {"": "x"}}), "labels"),
            (json!({"condition": {"problem": "x".repeat(513)}}), "condition.problem"),
            (json!({"max_backends": -1}), "not a handshake"),
        ] {
            let reason = read(&text(change)).unwrap_err();
            assert!(reason.starts_with(named), "{reason}");
        }
        assert!(read("{").unwrap_err().starts_with("not a handshake"));
    }

    fn drone(incarnation: &str) -> DroneRecord {
        DroneRecord { incarnation: incarnation.into(), ..test_records::drone() }
    }

    #[test]
    fn heartbeats_decide_only_on_another_incarnation_elsewhere() {
        let drone = drone("one");
        assert_eq!(earlier(None, "one", 1), PriorSession::Own);
        assert_eq!(earlier(Some(&drone), "one", 2), PriorSession::Own);
        assert_eq!(earlier(Some(&drone), "two", 1), PriorSession::Here);
        assert_eq!(earlier(Some(&drone), "two", 2), PriorSession::Elsewhere);
    }

    #[test]
    fn a_plane_drone_replaces_only_another_plane_drone() {
        let (old, new) = (ids::session(), ids::session());
        for controller in [1, 2] {
            assert_eq!(earlier(Some(&drone(&old)), &new, controller), PriorSession::Own);
            assert_ne!(earlier(Some(&drone("one")), &new, controller), PriorSession::Own);
            assert_ne!(earlier(Some(&drone(&old)), "two", controller), PriorSession::Own);
        }
    }
}
