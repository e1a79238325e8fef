//! Admits a replica's own and forwarded proposals to their [lanes](crate::raft::lanes).
//!
//! A proposal first reserves memory, or is refused at once. Then it waits for a slot in its lane's window.
//! Raft's own messages and the leader's internal proposals (one of each kind at a time) bypass both.

use crate::api::LeaderInfo;
use crate::pace::Pace;
use crate::raft::lanes::{Budget, Lane, Slot, WINDOWS_KIB};
use crate::raft::proposal_queue::is_gathering;
use crate::transport::wire::ProposeRefusal;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The memory limit of each lane's pending proposals. Copies of them can make actual use four times as high.
const MEMORY_KIB: [u32; 5] = [32 << 10, 8 << 10, 32 << 10, 8 << 10, 48 << 10];

type Leader = watch::Receiver<Option<LeaderInfo>>;

pub struct InFlight {
    memory: Budget,
    /// Counts pending proposals: each holds one clone of this `Arc`.
    count: Arc<()>,
    /// Limits, per lane, the bytes of unapplied proposals that this replica has appended as the leader.
    appended: Budget,
    /// Limits, per lane, the bytes forwarded to the leader, so that one lane cannot flood their connection.
    forwarded: Budget,
    own_requests: Pace,
    /// Limits the rate of proposals that peers forward. Like local ones, they create work for this leader's
    /// connections to drones.
    requests_of_peers: Pace,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InFlightNow {
    pub proposals: usize,
    /// The proposals' total size, with each rounded up to a KiB.
    pub bytes: usize,
}

/// A proposal's memory reservation, which is released on drop.
pub struct Admitted<'a> {
    in_flight: &'a InFlight,
    pace: &'a Pace,
    pub lane: Lane,
    bytes: usize,
    _memory: (Slot, Arc<()>),
}

impl Default for InFlight {
    fn default() -> Self {
        let [memory, appended, forwarded] = [MEMORY_KIB, WINDOWS_KIB, WINDOWS_KIB].map(Budget::new);
        let [own_requests, requests_of_peers] = [(); 2].map(|()| Pace::of_this_runtime());
        Self { memory, count: Arc::default(), appended, forwarded, own_requests, requests_of_peers }
    }
}

impl InFlight {
    /// Reserves memory for a proposal of `bytes`. Returns `None` if its lane's budget is used up.
    pub fn enter(&self, lane: Lane, bytes: usize) -> Option<Admitted<'_>> {
        let _memory = (self.memory.try_take(lane, bytes)?, self.count.clone());
        Some(Admitted { in_flight: self, pace: &self.own_requests, lane, bytes, _memory })
    }

    /// Like [`Self::enter`], for a proposal that a peer has forwarded.
    pub fn enter_from_peer(&self, lane: Lane, bytes: usize) -> Option<Admitted<'_>> {
        Some(Admitted { pace: &self.requests_of_peers, ..self.enter(lane, bytes)? })
    }

    pub fn now(&self) -> InFlightNow {
        InFlightNow { proposals: Arc::strong_count(&self.count) - 1, bytes: self.memory.taken_bytes() }
    }
}

impl Admitted<'_> {
    /// Waits for a slot to send the proposal from member `from` to the leader `to`. Returns the slot and the
    /// rest of `deadline`. An error means that nothing was proposed.
    ///
    /// Waits at most half of `deadline`. Without that limit, every proposal of a long queue would enter the
    /// log just before it times out, and be retried.
    pub async fn slot(
        &self,
        (from, to): (u64, u64),
        leader: Leader,
        deadline: Duration,
    ) -> Result<(Slot, Duration), ProposeRefusal> {
        let began = tokio::time::Instant::now();
        let windows = if from == to { &self.in_flight.appended } else { &self.in_flight.forwarded };
        let taken = async {
            // Do not throttle a proposal inside a batch: the batch was throttled already, and must not split.
            if from == to && self.lane == Lane::Requests && !is_gathering() {
                self.pace.begin().await;
            }
            windows.take(self.lane, self.bytes).await
        };
        let slot = tokio::select! {
            biased;
            slot = taken => slot,
            () = replaced(leader, to) => return Err(ProposeRefusal::NotLeader),
            () = tokio::time::sleep(deadline / 2) => None,
        };
        Ok((slot.ok_or(ProposeRefusal::Overloaded)?, deadline.saturating_sub(began.elapsed())))
    }
}

/// Completes when member `id` is no longer known as the leader.
pub async fn replaced(mut leader: Leader, id: u64) {
    let _ = leader.wait_for(|leader| leader.as_ref().is_none_or(|leader| leader.id != id)).await;
}

/// Runs a request that is forwarded to the leader. Keeps `slot`, its share of the limit on forwarded bytes,
/// even if the caller is cancelled, since the leader still has the proposal. Frees the slot early if that
/// leader is `replaced`, so that requests to a silent leader do not block requests to the next one.
pub async fn forward<T: Send + 'static>(
    slot: Slot,
    replaced: impl Future<Output = ()> + Send + 'static,
    request: impl Future<Output = T> + Send + 'static,
) -> Result<T, ProposeRefusal> {
    let task = tokio::spawn(async move {
        let mut request = std::pin::pin!(request);
        tokio::select! {
            reply = &mut request => return reply,
            () = replaced => drop(slot),
        }
        request.await
    });
    task.await.map_err(|error| ProposeRefusal::Unknown(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::PROPOSAL_BYTES_MAX;
    use futures::FutureExt;
    use std::future::pending;
    use tokio::sync::oneshot;

    /// Longer than any test.
    const NEVER: Duration = Duration::from_secs(3600);
    const LANES: [Lane; 5] = [Lane::Renewals, Lane::Lists, Lane::Reports, Lane::LockRenewals, Lane::Requests];

    fn led_by(id: u64) -> Option<LeaderInfo> {
        Some(LeaderInfo { id, url: Default::default() })
    }

    #[tokio::test]
    async fn proposals_in_flight_are_bounded_in_number_and_in_bytes() {
        for (bytes, proposals) in [(100, 128 << 10), (PROPOSAL_BYTES_MAX, 32)] {
            let in_flight = InFlight::default();
            let fill = |lane| std::iter::from_fn(|| in_flight.enter(lane, bytes)).collect::<Vec<_>>();
            let admitted = LANES.map(fill);
            assert!(admitted.iter().all(|lane| !lane.is_empty()), "a full lane leaves room in the others");
            assert_eq!(in_flight.now(), InFlightNow { proposals, bytes: 128 << 20 });
            drop(admitted);
            assert_eq!(in_flight.now(), InFlightNow { proposals: 0, bytes: 0 });
        }
    }

    #[tokio::test]
    async fn a_proposal_waits_for_its_own_lane_only() {
        let (in_flight, leader) = (InFlight::default(), watch::Sender::new(led_by(1)));
        let mut full = Vec::new();
        for way in [(1, 1), (2, 1)] {
            for lane in LANES.into_iter().rev() {
                let large = in_flight.enter(lane, PROPOSAL_BYTES_MAX).unwrap();
                full.push(large.slot(way, leader.subscribe(), NEVER).now_or_never().unwrap().unwrap());
                let small = in_flight.enter(lane, 1).unwrap();
                let refused = small.slot(way, leader.subscribe(), Duration::ZERO).await;
                assert_eq!(refused.unwrap_err(), ProposeRefusal::Overloaded, "it is certainly not done");
            }
        }
    }

    #[tokio::test]
    async fn a_proposal_does_not_wait_for_the_window_of_a_former_leader() {
        let (in_flight, leader) = (InFlight::default(), watch::Sender::new(led_by(1)));
        let large = in_flight.enter(Lane::Requests, PROPOSAL_BYTES_MAX).unwrap();
        let _stuck = large.slot((1, 1), leader.subscribe(), NEVER).await.unwrap();
        let mut waiting = large.slot((1, 1), leader.subscribe(), NEVER).boxed();
        assert!((&mut waiting).now_or_never().is_none());
        leader.send_replace(led_by(2));
        assert_eq!(waiting.await.unwrap_err(), ProposeRefusal::NotLeader);
        assert!(large.slot((1, 2), leader.subscribe(), NEVER).await.is_ok());
    }

    #[tokio::test]
    async fn a_forwarded_proposal_keeps_its_slot_when_its_caller_hangs_up() {
        let (windows, leader) = (Budget::new([1; 5]), watch::Sender::new(led_by(1)));
        let slot = windows.try_take(Lane::Requests, 1).unwrap();
        let (answer, answered) = oneshot::channel::<()>();
        assert!(forward(slot, pending(), answered).now_or_never().is_none());
        tokio::task::yield_now().await;
        assert!(windows.try_take(Lane::Requests, 1).is_none());
        answer.send(()).unwrap();
        let slot = windows.take(Lane::Requests, 1).await.unwrap();

        assert!(forward(slot, replaced(leader.subscribe(), 1), pending::<()>()).now_or_never().is_none());
        leader.send_replace(None);
        assert!(windows.take(Lane::Requests, 1).await.is_some());
    }
}
