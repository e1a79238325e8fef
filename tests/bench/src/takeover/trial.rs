//! One run: a holder, a waiter, a fault, and what their commands wrote after it.

use crate::beats::{Beats, Life, SILENT_MS, sleep_until_ms};
use crate::load::float;
use crate::problem::{During, Result, problem};
use holdfast_tests::harness::boot_ms;
use holdfast_tests::hosts::Network;
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};

/// Time for which a holder runs before the earliest fault, in milliseconds. The waiter starts to wait meanwhile.
pub const SETTLE_MS: u64 = 2_000;

/// What happens to the holder.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    /// `kill -9` of the wrapper alone.
    Kill,
    /// SIGSTOP of the wrapper alone.
    Stop,
    /// No packet reaches or leaves its host.
    CutOff,
    /// Its host is cut off, and every process on it is killed.
    PowerOff,
}

impl Fault {
    pub const ALL: [Self; 4] = [Self::Kill, Self::Stop, Self::CutOff, Self::PowerOff];

    pub fn label(self) -> &'static str {
        match self {
            Self::Kill => "wrapper is killed",
            Self::Stop => "wrapper is stopped",
            Self::CutOff => "host is cut off",
            Self::PowerOff => "host loses power",
        }
    }
}

/// What followed a fault. Times are seconds since the fault.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Takeover {
    /// The last line of the holder's command.
    pub holder_s: f64,
    /// The start of the successor's command, if it has started.
    pub successor_s: Option<f64>,
    /// For how long both ran.
    pub overlap_s: f64,
    /// Whether both still ran at the end of the run.
    pub overlap_lasts: bool,
    /// The end of the run.
    pub watched_s: f64,
}

impl Takeover {
    /// Judges the commands of one key. It is an error if the holder was not alone and running at the fault.
    pub fn of(lives: &[Life], fault_ms: u64, end_ms: u64) -> Result<Self> {
        let (holder, successor) = (lives.first().during("no command has run")?, lives.get(1));
        if holder.last_ms + SILENT_MS < fault_ms || successor.is_some_and(|life| life.first_ms < fault_ms) {
            return problem(format!("the holder lost its key before the fault at {fault_ms} ms: {lives:?}"));
        }
        let since = |from_ms: u64, at_ms: u64| float(at_ms.saturating_sub(from_ms)) / 1e3;
        let both = successor.map(|life| (life.first_ms, life.last_ms.min(holder.last_ms)));
        Ok(Self {
            holder_s: since(fault_ms, holder.last_ms),
            successor_s: successor.map(|life| since(fault_ms, life.first_ms)),
            overlap_s: both.map_or(0.0, |(from_ms, to_ms)| since(from_ms, to_ms)),
            overlap_lasts: both
                .is_some_and(|(from_ms, to_ms)| from_ms < to_ms && to_ms + SILENT_MS >= end_ms),
            watched_s: since(fault_ms, end_ms),
        })
    }
}

/// The plan of a run.
pub struct Trial<'a> {
    pub net: &'a Network,
    pub beats: Beats,
    /// The command line of holder and waiter, up to the command.
    pub wrapper: Vec<String>,
    /// The holder's host, on which nothing else runs.
    pub holder_at: usize,
    pub waiter_at: usize,
    pub fault: Fault,
    /// Delay of the fault, which places it within the interval of renewals.
    pub phase_ms: u64,
    pub watch_ms: u64,
}

impl Trial<'_> {
    /// Makes the run. A command that outlives its wrapper ends with the network.
    pub async fn run(self) -> Result<Takeover> {
        let holder = self.beats.wrap(self.net, self.holder_at, &self.wrapper)?;
        let started_ms = self.beats.started().await.during(holder.log_tail())?;
        let mut waiter = self.beats.wrap(self.net, self.waiter_at, &self.wrapper)?;
        sleep_until_ms(started_ms + SETTLE_MS + self.phase_ms).await;
        let fault_ms = boot_ms();
        match self.fault {
            Fault::Kill => holder.signal(Signal::SIGKILL)?,
            Fault::Stop => holder.signal(Signal::SIGSTOP)?,
            Fault::CutOff => self.net.cut_off(self.holder_at),
            Fault::PowerOff => self.net.power_off(self.holder_at),
        }
        sleep_until_ms(fault_ms + self.watch_ms).await;
        waiter.check().during(format!("the waiter for {}", self.beats.key))?;
        Takeover::of(&self.beats.lives(), fault_ms, boot_ms()).during(&self.beats.key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judge(lives: &[(u64, u64)]) -> Result<(Option<f64>, f64, bool)> {
        let lives: Vec<Life> = lives.iter().map(|&(first_ms, last_ms)| Life { first_ms, last_ms }).collect();
        Takeover::of(&lives, 5_000, 80_000).map(|one| (one.successor_s, one.overlap_s, one.overlap_lasts))
    }

    #[test]
    fn overlap_is_the_time_in_which_both_commands_wrote() {
        assert_eq!(judge(&[(0, 9_000), (11_000, 80_000)]).unwrap(), (Some(6.0), 0.0, false));
        assert_eq!(judge(&[(0, 13_000), (11_000, 80_000)]).unwrap(), (Some(6.0), 2.0, false));
        assert_eq!(judge(&[(0, 80_000), (15_000, 80_000)]).unwrap(), (Some(10.0), 65.0, true));
        assert_eq!(judge(&[(0, 80_000)]).unwrap(), (None, 0.0, false));
    }

    #[test]
    fn a_holder_that_was_lost_before_the_fault_is_no_result() {
        assert!(judge(&[(0, 1_000)]).is_err());
        assert!(judge(&[(0, 6_000), (4_000, 80_000)]).is_err());
    }
}
