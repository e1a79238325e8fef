//! Distinguishes a signal sent only to `holdfast run` from one that also reached its command, through their
//! process group or from a service manager that signals every process.
//!
//! The kernel does not report who else received a signal. So an idle `cat` with all signals blocked, the
//! witness, runs beside the command, and `/proc` shows its pending signals. It is a different program so that
//! a signal to every `holdfast` process misses it, just as it misses the command.
//!
//! A sender may signal the witness later than this process. A signal is therefore forwarded only once its
//! sender is asleep, or after [`SENDER_TIMEOUT`]. A sender that has exited or has a new child gets the full
//! timeout, because a script may run another `kill` next.

use super::signals::last_sender;
use holdfast_guard::processes::{is_idle, pending_signals};
use nix::sys::signal::{SigSet, Signal};
use std::collections::VecDeque;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, sleep_until};

/// Longest expected delay between a sender's signalling this process and signalling the witness process.
const SENDER_TIMEOUT: Duration = Duration::from_millis(100);
/// How long to block after a signal, so that its sender, if preempted, can finish signalling. This is a
/// thread sleep because Tokio's timers are too coarse.
const SENDER_GRACE: Duration = Duration::from_micros(100);
const SENDER_CHECK_EVERY: Duration = Duration::from_millis(1);

pub(super) struct Witness {
    /// The witness `cat`, which exits when its input closes. If `None`, every signal is forwarded.
    process: Option<Child>,
    /// Signals that earlier witness processes received, not yet matched with a signal to this process.
    received: SigSet,
    /// Signals to this process that may need forwarding, without duplicates, each with its deadline.
    undecided: VecDeque<(Signal, Instant)>,
}

fn spawn() -> Option<Child> {
    ["/bin/cat", "cat"].into_iter().find_map(|program| {
        let mut cat = Command::new(program);
        cat.env_clear().stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        // SAFETY: the closure makes only one system call between fork and exec.
        unsafe { cat.pre_exec(|| Ok(SigSet::all().thread_block()?)) };
        cat.spawn().ok()
    })
}

impl Witness {
    pub(super) fn start() -> Self {
        Self { process: spawn(), received: SigSet::empty(), undecided: VecDeque::new() }
    }

    pub(super) fn pid(&self) -> Option<i32> {
        self.process.as_ref()?.id().map(u32::cast_signed)
    }

    fn pending(&self) -> SigSet {
        self.pid().and_then(|pid| pending_signals(pid).ok()).unwrap_or_else(SigSet::empty)
    }

    /// Respawns the witness, the idle `cat` that shows which signals reach the command, if it was signalled
    /// before the command started (as by `pkill cat`). That signal would seem to have reached the command.
    pub(super) fn reset(&mut self) {
        if self.pending().iter().next().is_some() {
            self.process = spawn();
        }
    }

    /// Queues a signal that this process received, for [`Self::missed`] to decide whether to forward.
    pub(super) fn check(&mut self, signal: i32) {
        if let Ok(signal) = Signal::try_from(signal)
            && self.undecided.iter().all(|(other, _)| *other != signal)
        {
            self.undecided.push_back((signal, Instant::now() + SENDER_TIMEOUT));
            std::thread::sleep(SENDER_GRACE);
        }
    }

    /// Waits for a queued signal that the command did not receive itself. Cancel-safe.
    pub(super) async fn missed(&mut self) -> Signal {
        while let Some(&(signal, at)) = self.undecided.front() {
            while Instant::now() < at {
                // Check the sender first: if it is idle, all its signals have reached the witness process.
                let is_sender_done = is_idle(last_sender(signal as i32), SENDER_TIMEOUT);
                if self.received.contains(signal) || self.pending().contains(signal) {
                    // The command got the signal too, so do not forward it. Wait out duplicates: timeout(1)
                    // signals first its child and then the whole process group.
                    sleep_until(at).await;
                } else if is_sender_done {
                    self.undecided.pop_front();
                    return signal;
                } else {
                    sleep(SENDER_CHECK_EVERY).await;
                }
            }
            self.undecided.pop_front();
            // Respawn the witness `cat` to clear its pending signals, which cannot be cleared from outside.
            let next = spawn();
            self.received.extend(&self.pending());
            self.process = next;
            if !self.received.contains(signal) {
                return signal;
            }
            self.received.remove(signal);
        }
        std::future::pending().await
    }
}
