//! A [`Behaviour`] on a socket of its own, for little CPU: one task, and one flush for the responses to all frames that have
//! arrived. Its pings and timeouts are those of a real drone.

use super::behaviour::Behaviour;
use super::frames::{Frames, SimError};
use super::identity::Identity;
use futures::FutureExt;
use std::ops::{Deref, DerefMut};
use std::time::{Duration, Instant};
use tokio::time::{Interval, MissedTickBehavior, interval, sleep_until, timeout_at};
use tokio_tungstenite::tungstenite::Message;

/// Interval of the heartbeats: a real drone's under the default lease.
const HEARTBEAT_EVERY: Duration = Duration::from_millis(1_500);
/// Interval of the pings: a real drone's.
const PING_EVERY: Duration = Duration::from_secs(1);
/// Longest time for the connection and the answer to the handshake: a real drone's.
const HANDSHAKE_MAX: Duration = Duration::from_millis(6_500);
/// A real drone leaves a controller that sends nothing for so long.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// Largest number of frames that one turn handles.
const FRAMES_PER_TURN: usize = 256;

/// The session of a simulated drone. It makes progress only during [`Self::turn`].
pub struct LeanDrone {
    frames: Frames,
    behaviour: Behaviour,
    heartbeat: Interval,
    ping: Interval,
    /// When the last frame arrived.
    heard: Instant,
    /// The lease's time until a renewal.
    pub(super) renew_after: Duration,
}

impl Deref for LeanDrone {
    type Target = Behaviour;

    fn deref(&self) -> &Behaviour {
        &self.behaviour
    }
}

impl DerefMut for LeanDrone {
    fn deref_mut(&mut self) -> &mut Behaviour {
        &mut self.behaviour
    }
}

fn ticks(every: Duration) -> Interval {
    let mut ticks = interval(every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

impl LeanDrone {
    /// Opens a session. If that succeeds it takes the state in `kept`, which [`Self::close`] returns.
    pub async fn connect(url: &str, identity: &Identity, kept: &mut Behaviour) -> Result<Self, SimError> {
        let (mut frames, handshake) =
            Frames::register(url, identity, Some(kept.digest), HANDSHAKE_MAX).await?;
        frames.set_nodelay()?;
        kept.begin_session(&handshake);
        frames.send_all(kept.take_outgoing()).await?;
        Ok(Self {
            frames,
            behaviour: std::mem::take(kept),
            heartbeat: ticks(HEARTBEAT_EVERY),
            ping: ticks(PING_EVERY),
            heard: Instant::now(),
            renew_after: Duration::from_millis(handshake.lease.unwrap_or_default().renew_ms),
        })
    }

    /// Breaks the connection.
    pub fn close(self) -> Behaviour {
        self.behaviour
    }

    pub(super) fn set_heartbeat(&mut self, every: Duration) {
        self.heartbeat = ticks(every);
    }

    /// Waits for a frame, the next heartbeat or `end`, handles all frames that have arrived, and sends what is due. Returns the
    /// number of granted renewals. The session is unusable if the future is dropped before it has ended.
    pub async fn turn(&mut self, end: Option<Instant>) -> Result<u64, SimError> {
        let renewed_before = self.counts.renewed;
        let end = end.into_iter().chain(self.reports_due()).min();
        tokio::select! {
            frame = timeout_at((self.heard + SILENCE_MAX).into(), self.frames.next()) => {
                self.heard = Instant::now();
                self.handle(frame.map_err(|_| SimError::Timeout("frame"))??)?;
                for _ in 0..FRAMES_PER_TURN {
                    let Some(frame) = self.frames.next().now_or_never() else { break };
                    self.handle(frame?)?;
                }
            }
            _ = self.heartbeat.tick() => self.behaviour.queue_heartbeat(),
            _ = self.ping.tick() => self.frames.send(Message::Ping(Vec::new().into())).await?,
            () = sleep_until(end.unwrap_or_else(Instant::now).into()), if end.is_some() => {}
        }
        self.flush().await?;
        Ok(self.counts.renewed - renewed_before)
    }

    fn handle(&mut self, frame: Message) -> Result<(), SimError> {
        if let Message::Text(text) = frame { self.behaviour.receive(&text) } else { Ok(()) }
    }

    pub(super) async fn flush(&mut self) -> Result<(), SimError> {
        self.frames.send_all(self.behaviour.take_outgoing()).await
    }

    /// Sends the renewal of one key in its own frame. [`Self::turn`] receives the response.
    pub async fn ask_one(&mut self, backend: &str, token: u64) -> Result<(), SimError> {
        self.queue_renewal(backend, token);
        self.flush().await
    }

    /// Sends the renewals of many keys in one frame.
    pub async fn ask_many(&mut self, keys: &[(String, u64)]) -> Result<(), SimError> {
        self.queue_renewals(keys);
        self.flush().await
    }
}
