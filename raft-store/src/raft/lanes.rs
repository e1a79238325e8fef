//! Proposals are divided into lanes, so that a proposal waits only for others of its own lane.
//!
//! Each lane has a *window*: the bytes that may be in the leader's log but not yet applied. A flood can thus
//! put at most one window ahead of a renewal, and no lane starves. Slow commits throttle a lane, but do not
//! by themselves refuse proposals.

use holdfast_state::alarms::AlarmCommand;
use holdfast_state::drones::FromDrone;
use holdfast_state::log::Command;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A class of proposals with its own queue and limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// Renewals, heartbeats and registrations of drones, and the few commands of proxies and operators.
    Renewals,
    /// A drone's reports that affect scheduling: the list of its backends, and that it is stopping.
    Lists,
    /// States and activity of backends, acknowledgements of actions, and changes of keys' files.
    Reports,
    /// Renewals of locks. Clients can flood this lane, so it is separate from drones' renewals.
    LockRenewals,
    /// Clients' requests, such as acquisitions, locks, starts, and changes of templates, alarms and machines.
    Requests,
}

/// Each lane's limit on proposals that are in the log but not applied. The drones' lane (the first) must fit
/// one second of renewals for a million keys. All other lanes, when full, must apply in well under a second.
pub const WINDOWS_KIB: [u32; 5] = [1024, 64, 128, 256, 256];
/// Lock renewals above this size (hundreds of locks) must not use the connection that drones' renewals use.
const SMALL_ROUND_BYTES_MAX: usize = 8 * 1024;

impl Lane {
    /// Returns the lane of `command`. A batch that mixes lanes gets the lowest-numbered one.
    pub fn of(command: &Command) -> Self {
        match command {
            Command::Acquire(_)
            | Command::Start(_)
            | Command::PutTemplate { .. }
            | Command::TryTemplate { .. }
            | Command::RollBack { .. }
            | Command::RollBackSparingKeys { .. }
            | Command::UnpinKey { .. }
            | Command::Keep { .. }
            | Command::RevokeKeyTokens { issuer: Some(_), .. }
            | Command::Alarm(
                AlarmCommand::Wake { .. }
                | AlarmCommand::Cancel { .. }
                | AlarmCommand::ByHolder { .. }
                | AlarmCommand::MarkRead { .. },
            )
            | Command::Lock(_)
            | Command::Claim { .. }
            | Command::ClaimManaged { .. }
            | Command::StopLock(_)
            | Command::Withdraw { .. }
            | Command::Unlock(_)
            | Command::GiveBackLock(_)
            | Command::Machine(_)
            | Command::KeySettings(_)
            | Command::Backup { .. }
            | Command::Tls(_)
            | Command::Terminate { .. } => Self::Requests,
            Command::Files(_)
            | Command::Copies(_)
            | Command::Addresses { .. }
            | Command::Alarm(AlarmCommand::Settle { .. }) => Self::Reports,
            Command::RenewLock(_) | Command::RenewLocks { .. } => Self::LockRenewals,
            Command::Batch(commands) => commands.iter().map(Self::of_drone).min().unwrap_or(Self::Reports),
            _ => Self::Renewals,
        }
    }

    /// Returns whether a proposal of `bytes` must stay off the connection that drones' renewals use.
    pub fn is_bulky(self, bytes: usize) -> bool {
        match self {
            Self::Renewals => false,
            Self::LockRenewals => bytes > SMALL_ROUND_BYTES_MAX,
            Self::Lists | Self::Reports | Self::Requests => true,
        }
    }

    pub fn of_drone(command: &FromDrone) -> Self {
        match command {
            FromDrone::Renew(_) | FromDrone::RenewAndJoin(_) | FromDrone::RenewRound { .. } => Self::Renewals,
            FromDrone::Listed(_) | FromDrone::Stopping { .. } => Self::Lists,
            FromDrone::ReportStates(_) | FromDrone::AckActions { .. } | FromDrone::Activity { .. } => {
                Self::Reports
            }
        }
    }
}

/// A proposal's share of a [`Budget`], which is released on drop.
pub type Slot = OwnedSemaphorePermit;

/// A semaphore of KiB for each lane. A proposal takes at least 1 KiB, and at most its whole lane.
pub struct Budget([(Arc<Semaphore>, u32); 5]);

impl Budget {
    pub fn new(kib: [u32; 5]) -> Self {
        Self(kib.map(|kib| (Arc::new(Semaphore::new(kib as usize)), kib)))
    }

    fn part(&self, lane: Lane, bytes: usize) -> (Arc<Semaphore>, u32) {
        let (free, all) = &self.0[lane as usize];
        (free.clone(), u32::try_from(bytes.div_ceil(1024)).unwrap_or(*all).clamp(1, *all))
    }

    pub fn try_take(&self, lane: Lane, bytes: usize) -> Option<Slot> {
        let (free, kib) = self.part(lane, bytes);
        free.try_acquire_many_owned(kib).ok()
    }

    /// Waits until `lane` has room for `bytes`, in FIFO order.
    pub async fn take(&self, lane: Lane, bytes: usize) -> Option<Slot> {
        let (free, kib) = self.part(lane, bytes);
        free.acquire_many_owned(kib).await.ok()
    }

    pub fn taken_bytes(&self) -> usize {
        self.0.iter().map(|(free, all)| (*all as usize).saturating_sub(free.available_permits()) * 1024).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use holdfast_keys::{Lock, LockToken};
    use holdfast_state::drones::{Listed, Renew};
    use holdfast_types::{DroneId, FencingToken, KeyConfig, TerminationKind, TerminationReason};

    #[test]
    fn nothing_that_a_client_proposes_shares_the_lane_of_renewals() {
        let (key, held) = (
            KeyConfig::default(),
            LockToken { namespace: "".into(), name: "k".into(), token: FencingToken(1) },
        );
        let (kind, reason) = (TerminationKind::Soft, TerminationReason::External);
        for command in [
            Command::Acquire(Box::default()),
            Command::Lock(Lock { key, holder: "h".into(), expiry_ms: None }),
            Command::Unlock(held.clone()),
            Command::Alarm(AlarmCommand::Cancel { namespace: "".into(), name: "k".into(), templates: None }),
            Command::Terminate { backend_id: "b".into(), kind, reason },
            Command::RevokeKeyTokens {
                namespace: "".into(),
                name: "k".into(),
                user: None,
                issuer: Some("ab12".into()),
                closes: true,
            },
        ] {
            assert_eq!(Lane::of(&command), Lane::Requests, "{command:?}");
        }
        assert_eq!(Lane::of(&Command::RenewLock(held)), Lane::LockRenewals);
        assert_eq!(Lane::of(&Command::Heartbeats(Vec::new())), Lane::Renewals);
        assert_eq!(Lane::of(&Command::RevokeAccessToken { name: "flood".into() }), Lane::Renewals);
    }

    #[test]
    fn a_mixed_batch_takes_the_lane_of_its_most_pressing_command() {
        let ack = FromDrone::AckActions { drone_id: DroneId(1), session: "s".into(), action_ids: Vec::new() };
        let mut batch = vec![ack];
        assert_eq!(Lane::of(&Command::Batch(batch.clone())), Lane::Reports);
        batch.push(FromDrone::Listed(Listed::default()));
        assert_eq!(Lane::of(&Command::Batch(batch.clone())), Lane::Lists);
        batch.push(FromDrone::Renew(Renew { drone_id: DroneId(1), keys: Vec::new() }));
        assert_eq!(Lane::of(&Command::Batch(batch)), Lane::Renewals);
    }

    #[test]
    fn small_proposals_do_not_overtake_one_that_is_larger_than_the_window() {
        let windows = Budget::new(WINDOWS_KIB);
        let first = windows.try_take(Lane::Requests, 0).unwrap();
        let mut large = windows.take(Lane::Requests, 4 << 20).boxed();
        assert!((&mut large).now_or_never().is_none());
        assert!(windows.try_take(Lane::Requests, 1).is_none());
        drop(first);
        let _large = large.now_or_never().unwrap().unwrap();
        assert_eq!(windows.taken_bytes(), 256 << 10);
    }
}
