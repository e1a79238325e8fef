//! openraft's asynchronous runtime in virtual time: one thread, tasks in the order in which they were woken, timers in
//! the order of their deadlines.
//!
//! Every task belongs to a *process*, which the task that spawns it hands on. A process has a clock of its own, which
//! can run too fast or too slow; it can be paused, as by SIGSTOP; and killing it drops all its tasks at once, wherever
//! they stand, as `kill -9` does.

mod clock;
mod executor;
mod instant;
mod sleep;
mod task;
mod watch;

pub use clock::{Clock, EXACT_PPM};
pub use executor::{
    Process, advance_to, boot_ms, digest, enter, is_idle, kill, mix, new_process, next_timer, now_ns, pause,
    random, reset, resume, run_ready, set_clock, spawn_in,
};
pub use instant::SimInstant;
pub use sleep::{Elapsed, Sleep, Timeout};
pub use task::{JoinError, JoinHandle};
pub use watch::{SimWatch, SimWatchSender};

use openraft::OptionalSend;
use openraft::async_runtime::{AsyncRuntime, Instant};
use openraft_rt_tokio::{TokioMpsc, TokioMutex, TokioOneshot};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// See the module.
#[derive(Debug)]
pub struct SimRuntime;

impl AsyncRuntime for SimRuntime {
    type JoinError = JoinError;
    type JoinHandle<T: OptionalSend + 'static> = JoinHandle<T>;
    type Sleep = Sleep;
    type Instant = SimInstant;
    type TimeoutError = Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = Timeout<T>;
    type ThreadLocalRng = SmallRng;
    type Mpsc = TokioMpsc;
    type Watch = SimWatch;
    type Oneshot = TokioOneshot;
    type Mutex<T: OptionalSend + 'static> = TokioMutex<T>;

    fn spawn<T>(future: T) -> JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        let (task, handle) = task::split(future);
        executor::spawn(task);
        handle
    }

    fn sleep(duration: Duration) -> Sleep {
        Self::sleep_until(SimInstant::now() + duration)
    }

    fn sleep_until(deadline: SimInstant) -> Sleep {
        Sleep::until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Timeout<F> {
        Timeout::new(future, Self::sleep(duration))
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: SimInstant, future: F) -> Timeout<F> {
        Timeout::new(future, Self::sleep_until(deadline))
    }

    fn is_panic(_error: &JoinError) -> bool {
        // A panic ends the whole simulation.
        false
    }

    fn thread_rng() -> SmallRng {
        SmallRng::seed_from_u64(random())
    }

    fn new(_threads: usize) -> Self {
        reset(0);
        Self
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        let mut future = pin!(future);
        loop {
            if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                return output;
            }
            if is_idle() {
                let next_ns = next_timer().expect("nothing will ever happen");
                advance_to(next_ns);
            }
            run_ready();
        }
    }
}
