//! `holdfast run`: holds a key while a command runs on this machine, and ends the command if the key is lost.
//!
//! ```text
//!   controllers ◀─renew─ lease ──deadlines──▶ decisions ──Update──▶ guard ──▶ command
//!                                    signals ─────▲  ▲──Report─────────┘
//! ```
//!
//! The guard, the same one that drones use, enforces the deadlines even if this process is killed or stopped.

mod decisions;
mod guarded;
mod release;
pub(crate) mod signals;
pub(crate) mod wait;
mod witness;

use crate::common::format::key;
use crate::common::interrupt::Signals;
use crate::common::{CliError, Out, failed, usage};
use clap::{Args, ValueEnum};
use decisions::{Decisions, Event, RunAction, code_of, is_stop};
use guarded::{Guarded, UnarmedGuard};
use holdfast_api::ApiErrorKind;
use holdfast_api::lock::{AcquireLock, ReleaseLock};
use holdfast_client::{Client, ClientError, Lease, Lost};
use holdfast_guard::{Arm, Containment, Job, Method, Update, boot_ms};
use holdfast_settings::duration_ms;
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use release::{release, release_after_outage};
use signals::{catch_forwarded, reraise_signal};
use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use wait::KeyWaitArgs;
use witness::Witness;

/// Longest sleep between clock readings. Timers stop while the machine is suspended, but the lease does not.
const SLEEP_MS_MAX: i64 = 1_000;
/// Timeout for a killed guard to exit, and then again for the processes that it left behind.
const KILLED_MAX: Duration = Duration::from_secs(5);
/// Minimum time that this process, as PID 1, waits for a dead guard's leftover processes.
const INIT_KILLED_MS_MIN: i64 = 100;

#[derive(Debug, Args)]
#[command(after_help = "\
The command finds the key's name in SESSION_BACKEND_KEY and its fencing token in SESSION_BACKEND_FENCING_TOKEN. It is ended if
the key is stopped or cannot be renewed: by SIGTERM, and by SIGKILL at the lease's hard deadline, even if `holdfast run` was killed.

Exit codes: that of the command, or 128 + the signal that ended it; never 0 if the command was ended because the key was lost.
If the command was not started: 1 if another holds the key or something has failed, 2 wrong use, 3 no controller reachable,
126 it cannot be executed, 127 it was not found.

Examples:
  holdfast run nightly -- ./backup.sh              # fails if the key is held
  holdfast run nightly --wait 1m -- ./backup.sh    # fails if it is still held after a minute
  holdfast run leader --wait -- ./worker           # waits for its turn")]
pub(crate) struct RunArgs {
    /// Name of the key
    #[arg(long = "key", value_name = "KEY")]
    name: String,
    /// Namespace of the key
    #[arg(long, default_value = "", hide_default_value = true)]
    namespace: String,
    /// Tag of the key, shown in listings
    #[arg(long, default_value = "", hide_default_value = true)]
    tag: String,
    /// Holder name shown in listings and watches, such as a leader's address; by default this host and process
    #[arg(long)]
    holder: Option<String>,
    /// How long the key stays held if this machine dies; by default 60s, or the cluster's --lease expiry. The
    /// command survives a cluster outage of half as long; below 6s, a change of leader may end the command
    #[arg(long = "ttl", value_name = "DURATION", value_parser = duration_ms("ttl", 0..=u64::MAX))]
    ttl_ms: Option<u64>,
    #[command(flatten)]
    wait: KeyWaitArgs,
    /// If another holds the key, print nothing and exit with this code instead of 1
    #[arg(long, value_name = "CODE")]
    conflict_exit_code: Option<u8>,
    /// Hold the key for at least this long, so that a short job does not run again on a machine that starts it a little later
    #[arg(long = "min-hold", value_name = "DURATION", default_value = "0s", value_parser = duration_ms("min-hold", 0..=u64::MAX))]
    min_hold_ms: u64,
    /// How long processes that the command leaves behind may run, under the key, before they are killed. After
    /// a SIGTERM, all but daemons get up to 90s even if this is shorter
    #[arg(long = "grace", value_name = "DURATION", default_value = "2s", value_parser = duration_ms("grace", 0..=u64::MAX))]
    grace_ms: u64,
    /// How to make sure that no process of the command outlives the key; by default the first of these that works
    #[arg(long, value_name = "METHOD", conflicts_with = "unguarded")]
    containment: Option<Contain>,
    /// Never use ptrace, and start the command even if nothing else can contain it: some of its processes may then outlive the
    /// key if the guard is killed
    #[arg(long)]
    unguarded: bool,
    /// Command to run while the key is held
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// The values of `--containment`, in the order in which they are tried.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Contain {
    Init,
    Cgroup,
    PidNamespace,
    Ptrace,
    UserNamespace,
}

fn is_init() -> bool {
    std::process::id() == 1
}

impl RunArgs {
    fn methods(&self) -> Vec<Method> {
        let wanted =
            Contain::value_variants().iter().filter(|one| self.containment.is_none_or(|only| only == **one));
        let method = |one: &Contain| match one {
            Contain::Init => is_init().then_some(Method::Init),
            Contain::Cgroup => Some(Method::Cgroup),
            Contain::PidNamespace => Some(Method::PidNamespace),
            Contain::Ptrace => (!self.unguarded).then_some(Method::Ptrace),
            Contain::UserNamespace => Some(Method::UserNamespace),
        };
        wanted.filter_map(method).collect()
    }

    fn start_command(&self, guard: UnarmedGuard, arm: Arm, witness: Option<i32>) -> io::Result<Guarded> {
        let guard = guard.or_new(&self.name)?;
        let streams = guard.streams;
        let command = self.command.clone();
        let job = Some(Job { command, methods: self.methods(), grace_ms: self.grace_ms, streams, witness });
        Guarded::start(guard, &Arm { job, ..arm })
    }

    fn arm(&self, token: u64, decisions: &Decisions) -> Arm {
        let env = [
            ("SESSION_BACKEND_KEY", self.name.clone()),
            ("SESSION_BACKEND_FENCING_TOKEN", token.to_string()),
        ];
        Arm {
            command: self.command.iter().take(1).map(|name| name.to_string_lossy().into_owned()).collect(),
            env: env.map(|(name, value)| (name.to_owned(), value)).into(),
            cwd: PathBuf::from("."),
            containment: if self.unguarded { Containment::Wanted } else { Containment::Required },
            update: Update { kill_ms: Some(decisions.kill_ms(boot_ms())), ..decisions.told() },
            ..Arm::default()
        }
    }
}

pub(crate) async fn run(client: &Client, args: RunArgs, out: &Out) -> Result<ExitCode, CliError> {
    if args.containment == Some(Contain::Init) && !is_init() {
        return Err(usage!("--containment init needs `holdfast run` to be PID 1 of a container"));
    }
    let mut signals = catch_forwarded()?;
    let guard = UnarmedGuard::start(&args.name).map_err(guard_not_started)?;
    let witness = Witness::start();
    // A signal cancels the acquisition, which then releases the key if it was acquired meanwhile.
    let acquired = tokio::select! {
        biased;
        signal = signals.next() => Err(signal),
        lease = acquire(client, &args) => Ok(lease),
        never = args.wait.report(client, &args.namespace, &args.name, out) => match never {},
    };
    let lease = match (acquired, args.conflict_exit_code) {
        (Err(signal), _) => {
            client.finish_withdrawals().await;
            return Ok(reraise_signal(signal));
        }
        (Ok(Err(error)), Some(code)) if error.kind() == Some(ApiErrorKind::KeyHeld) => return Ok(code.into()),
        (Ok(lease), _) => lease?,
    };
    let hold_until = boot_ms().saturating_add_unsigned(args.min_hold_ms);
    let mut decisions = Decisions::new(*lease.states().borrow());
    let held = hold(&args, guard, witness, &lease, &mut decisions, &mut signals).await;
    let shown = key(&args.namespace, &args.name);
    let has_lapsed = decisions.lost == Some(Lost::Deadline) && !lease.was_stopped();
    match decisions.lost {
        Some(Lost::Deadline) if lease.was_stopped() => {
            out.note(&format!("holdfast: {shown} was stopped, so the command was ended"));
        }
        Some(Lost::Deadline) => {
            out.note(&format!("holdfast: {shown} could not be renewed in time, so the command was ended"));
        }
        Some(Lost::NotHolder) => {
            out.note(&format!("holdfast: {shown} was released or has expired, so the command was ended"));
        }
        None => {}
    }
    if matches!(held, Ok(Left::Unkillable)) {
        return Err(failed!(
            "a process of the command does not end after SIGKILL, so {shown} is not released; it is renewed no more and expires"
        ));
    }
    let mut fatal_signal = decisions.fatal_signal();
    // Skip `--min-hold` if the command could not be executed, so that another machine can run it.
    let has_run =
        held.is_ok() && decisions.not_started.is_none() && !matches!(decisions.exit_code(), 126 | 127);
    if has_run && fatal_signal.is_none() && !decisions.is_stopped() {
        fatal_signal = keep(&lease, hold_until, &mut signals).await;
    }
    let lock = ReleaseLock {
        name: args.name.clone(),
        namespace: args.namespace.clone(),
        token: lease.token(),
        lost: has_lapsed,
    };
    let client = &lease.client().clone();
    drop(lease);
    let may_wait = fatal_signal.is_none() && !decisions.is_stopped();
    let mut released = match decisions.lost {
        Some(Lost::NotHolder) => Ok(()),
        Some(Lost::Deadline) if has_lapsed && may_wait => Err("it could not be renewed".to_owned()),
        _ => release(client, &lock).await,
    };
    if released.is_err() && may_wait {
        out.note(&format!("holdfast: waiting for the cluster, to release {shown}"));
        tokio::select! {
            result = release_after_outage(client, &lock) => released = result,
            signal = next_stop(&mut signals) => fatal_signal = Some(signal),
        }
    }
    if let Err(problem) = released {
        out.note(&format!("holdfast: {shown} was not released and stays held until it expires: {problem}"));
    }
    held?;
    let exit_code = decisions.exit_code();
    match (decisions.not_started, decisions.uncontained) {
        (Some(_), Some(problem)) if !args.unguarded => Err(failed!(
            "not started, because nothing here can hold all processes of the command together: {problem}. Run it as root, allow \
             ptrace or user namespaces, let the service manager hand over a control group (systemd: Delegate=yes), or give --unguarded"
        )),
        (Some(problem), _) => Err(failed!("not started: {problem}")),
        (None, _) => Ok(fatal_signal.map_or(ExitCode::from(exit_code), reraise_signal)),
    }
}

fn guard_not_started(error: io::Error) -> CliError {
    CliError::io("starting the guard of the command", error)
}

/// Returns the default holder name, `host:pid`, for a process on this machine.
pub(crate) fn holder(process: Pid) -> String {
    let host = nix::unistd::gethostname().map(|name| name.to_string_lossy().into_owned());
    format!("{}:{process}", host.as_deref().unwrap_or("unknown"))
}

async fn acquire(client: &Client, args: &RunArgs) -> Result<Lease, ClientError> {
    let request = AcquireLock {
        name: args.name.clone(),
        namespace: args.namespace.clone(),
        tag: args.tag.clone(),
        holder: args.holder.clone().unwrap_or_else(|| holder(Pid::this())),
        ttl_ms: args.ttl_ms,
        wait_ms: Some(args.wait.ms()),
    };
    Lease::acquire(client, &request).await
}

/// Holds the key until this `CLOCK_BOOTTIME` time, unless it is lost. Returns any signal that interrupts.
async fn keep(lease: &Lease, until_boot_ms: i64, signals: &mut Signals) -> Option<i32> {
    while boot_ms() < until_boot_ms {
        tokio::select! {
            () = sleep_until(Some(until_boot_ms)) => {}
            _ = lease.lost() => break,
            signal = next_stop(signals) => return Some(signal),
        }
    }
    None
}

async fn next_stop(signals: &mut Signals) -> i32 {
    loop {
        let signal = signals.next().await;
        if is_stop(signal) {
            return signal;
        }
    }
}

/// Whether any of the command's processes remain after it was ended.
enum Left {
    Nothing,
    Unkillable,
}

/// Runs the command under its guard until all its processes have exited or have proved unkillable.
async fn hold(
    args: &RunArgs,
    guard: UnarmedGuard,
    mut witness: Witness,
    lease: &Lease,
    decisions: &mut Decisions,
    signals: &mut Signals,
) -> Result<Left, CliError> {
    let mut states = lease.states();
    let mut is_renewed = true;
    witness.reset();
    let arm = args.arm(lease.token(), decisions);
    let mut guarded = args.start_command(guard, arm, witness.pid()).map_err(guard_not_started)?;
    while !decisions.gone {
        let step = match decisions.due(boot_ms()) {
            Some(step) => Some(step),
            None => {
                let event = tokio::select! {
                    // Poll signals first. If we saw the command's exit before the signal that caused it, we
                    // would take the signal as a request to kill the leftover processes at once.
                    biased;
                    signal = signals.next() => Event::Signal(signal),
                    event = guarded.next() => if let Some(event) = event { event } else { break },
                    changed = states.changed(), if is_renewed => {
                        is_renewed = changed.is_ok();
                        Event::Lease(*states.borrow_and_update())
                    }
                    signal = witness.missed() => {
                        guarded.forward(decisions.main, signal);
                        continue;
                    }
                    () = sleep_until(decisions.next_wake()) => continue,
                };
                decisions.on(event, boot_ms())
            }
        };
        match step {
            Some(RunAction::Tell(update)) => guarded.tell(update),
            Some(RunAction::Forward(signal)) => {
                guarded.note(signal);
                witness.check(signal);
            }
            Some(RunAction::KillGuard) => {
                guarded.kill();
                let last_reports = async {
                    while let Some(event) = guarded.next().await {
                        decisions.on(event, boot_ms());
                    }
                };
                let _ = timeout(KILLED_MAX, last_reports).await;
                break;
            }
            None => {}
        }
    }
    if decisions.gone {
        // The guard has no work left, so kill it instead of delaying the release until it exits.
        guarded.kill();
        return Ok(Left::Nothing);
    }
    // As PID 1, stop waiting at the hard deadline: when PID 1 exits, the kernel kills all other processes.
    let until_deadline_ms = decisions.told().hard_boot_ms - boot_ms();
    let left_ms = if is_init() { until_deadline_ms.max(INIT_KILLED_MS_MIN) } else { i64::MAX };
    let kill_timeout = KILLED_MAX.min(Duration::from_millis(left_ms.unsigned_abs()));
    let Ok(main) = timeout(kill_timeout, guarded.kill_leftovers()).await else {
        return Ok(Left::Unkillable);
    };
    if let Some(status) = guarded.crash() {
        let is_filtered = status.signal() == Some(Signal::SIGSYS as i32);
        let hint = if is_filtered { "; a seccomp filter forbids a system call that it needs" } else { "" };
        let problem = format!("the guard of the command has failed ({status}){hint}");
        if decisions.main.is_none() {
            return Err(CliError::Failed(problem));
        }
        holdfast_logging::line(&format!("holdfast: {problem}, so the command was ended"));
    }
    let exited = main.and_then(|status| status.code()).map(|code| u8::try_from(code).unwrap_or(u8::MAX));
    // With no exit status, assume SIGKILL, since the guard's death kills the command.
    let signal = main.and_then(|status| status.signal()).unwrap_or(Signal::SIGKILL as i32);
    decisions.code.get_or_insert(exited.unwrap_or_else(|| code_of(signal)));
    Ok(Left::Nothing)
}

/// Sleeps until the `CLOCK_BOOTTIME` time `at_boot_ms`, but at most `SLEEP_MS_MAX`; forever if `None`.
async fn sleep_until(at_boot_ms: Option<i64>) {
    let Some(at_boot_ms) = at_boot_ms else { return std::future::pending().await };
    let left_ms = (at_boot_ms - boot_ms()).clamp(0, SLEEP_MS_MAX);
    sleep(Duration::from_millis(left_ms.unsigned_abs())).await;
}
