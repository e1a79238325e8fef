//! `holdfast run`: holds a key while a command runs on this machine, and ends the command if the key is lost.
//!
//! ```text
//!   controllers ◀─renew─ lease ──deadlines──▶ decisions ──Update──▶ guard ──▶ command
//!                                    signals ─────▲  ▲──Report─────────┘
//! ```
//!
//! The guard holds the deadlines even if this process is killed or stopped. It is that of a drone's backends.

mod decisions;
mod guarded;
mod signals;

use crate::error::CliError;
use crate::format::key;
use crate::output::Out;
use clap::Args;
use decisions::{Decisions, Event, Step, code_of};
use guarded::Guarded;
use holdfast_client::api::ApiErrorKind;
use holdfast_client::api::limits::WAIT_MS_MAX;
use holdfast_client::api::lock::AcquireLock;
use holdfast_client::{Client, ClientError, Lease, Lost, RequestOptions};
use holdfast_guard::{Arm, Containment, Update, boot_ms};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use signals::Signals;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Longest sleep without a look at the clock, in milliseconds: timers stand still while the machine is suspended, and the lease
/// does not.
const SLEEP_MS_MAX: i64 = 1_000;
/// Longest wait for the release of the key after the command has ended. Without the release the key expires.
const RELEASE_MAX: Duration = Duration::from_secs(5);
/// Longest wait for the death of a guard that was killed, and again for that of what it has left.
const KILLED_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
#[command(after_help = "\
The command finds the key's name in SESSION_BACKEND_KEY and its fencing token in SESSION_BACKEND_FENCING_TOKEN. It is ended if
the key cannot be renewed: by SIGTERM, and by SIGKILL at the lease's hard deadline, even if `holdfast run` was killed.

Exit codes: that of the command, or 128 + the signal that ended it; never 0 if the command was ended because the key was lost.
If the command was not started: 1 if another holds the key or something has failed, 2 wrong use, 3 no controller reachable.

Examples:
  holdfast run --key nightly -- ./backup.sh          # fails if the key is held
  holdfast run --key leader --wait -- ./worker       # waits for its turn")]
pub(crate) struct RunArgs {
    /// Name of the key
    #[arg(long = "key", value_name = "NAME")]
    name: String,
    /// Namespace of the key
    #[arg(long, default_value = "", hide_default_value = true)]
    namespace: String,
    /// Tag of the key, which is shown
    #[arg(long, default_value = "", hide_default_value = true)]
    tag: String,
    /// Wait while another holds the key, however long
    #[arg(long)]
    wait: bool,
    /// Also start the command where neither a PID namespace nor a control group can hold all of its processes: some of them may
    /// then outlive the key if the guard is killed
    #[arg(long)]
    unguarded: bool,
    /// Command to run while the key is held
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

impl RunArgs {
    fn arm(&self, token: u64, decisions: &Decisions) -> Arm {
        let env = [
            ("SESSION_BACKEND_KEY", self.name.clone()),
            ("SESSION_BACKEND_FENCING_TOKEN", token.to_string()),
        ];
        Arm {
            command: self.command.clone(),
            env: env.map(|(name, value)| (name.to_owned(), value)).into(),
            cwd: PathBuf::from("."),
            user: None,
            log: None,
            containment: if self.unguarded { Containment::Wanted } else { Containment::Required },
            hide: None,
            open_files: None,
            limits: None,
            container: None,
            update: Update { kill_ms: Some(decisions.kill_ms(boot_ms())), ..decisions.first() },
        }
    }
}

pub(crate) async fn run(client: &Client, args: RunArgs, out: &Out) -> Result<ExitCode, CliError> {
    let mut signals = Signals::new().map_err(|error| CliError::io("listening for signals", error))?;
    let lease = tokio::select! {
        lease = acquire(client, &args) => lease?,
        signal = signals.next() => return Ok(ExitCode::from(code_of(signal))),
    };
    let mut decisions = Decisions::new(*lease.states().borrow());
    let held = hold(&args, &lease, &mut decisions, &mut signals).await;
    let shown = key(&args.namespace, &args.name);
    match decisions.lost {
        Some(Lost::Deadline) => {
            out.note(&format!("holdfast: {shown} could not be renewed in time, so the command was ended"));
        }
        Some(Lost::NotHolder) => {
            out.note(&format!("holdfast: {shown} was released or has expired, so the command was ended"));
        }
        None => {}
    }
    if matches!(held, Ok(Left::Unkillable)) {
        return Err(CliError::Failed(format!(
            "a process of the command does not end after SIGKILL, so {shown} is not released; it is renewed no more and expires"
        )));
    }
    if decisions.lost != Some(Lost::NotHolder) {
        let problem = match timeout(RELEASE_MAX, lease.release()).await {
            Ok(Ok(_)) => None,
            Ok(Err(error)) => Some(error.to_string()),
            Err(_) => Some("no controller answers".to_owned()),
        };
        if let Some(problem) = problem {
            out.note(&format!(
                "holdfast: {shown} was not released and stays held until it expires: {problem}"
            ));
        }
    }
    held?;
    let exit_code = decisions.exit_code();
    match (decisions.not_started, decisions.uncontained) {
        (Some(_), Some(problem)) if !args.unguarded => Err(CliError::Failed(format!(
            "not started, because nothing here can hold all processes of the command together: {problem}. Run it as root, allow \
             user namespaces, let the service manager hand over a control group (systemd: Delegate=yes), or give --unguarded"
        ))),
        (Some(problem), _) => Err(CliError::Failed(format!("not started: {problem}"))),
        (None, _) => Ok(ExitCode::from(exit_code)),
    }
}

/// Acquires the key.
async fn acquire(client: &Client, args: &RunArgs) -> Result<Lease, ClientError> {
    let request = AcquireLock {
        name: args.name.clone(),
        namespace: args.namespace.clone(),
        tag: args.tag.clone(),
        holder: crate::lock::holder(Pid::this()),
        ttl_ms: None,
        wait_ms: args.wait.then_some(WAIT_MS_MAX),
    };
    if !args.wait {
        return Lease::acquire(client, &request).await;
    }
    // One who waits for hours should survive a restart of all controllers.
    let all_unreachable_ms = client.options().deadline_ms;
    let client = client.with_options(RequestOptions { all_unreachable_ms, ..client.options().clone() });
    loop {
        match Lease::acquire(&client, &request).await {
            Err(error) if error.kind() == Some(ApiErrorKind::KeyHeld) => {}
            // It was acquired, and had expired when the answer came.
            Err(error) if error.kind() == Some(ApiErrorKind::NotHolder) => {}
            // If it was acquired all the same, it expires.
            Err(ClientError::OutcomeUnknown { .. }) => {}
            acquired => return acquired,
        }
    }
}

/// What is left of the command.
enum Left {
    Nothing,
    Unkillable,
}

/// Runs the command until nothing of it is left that can be ended.
async fn hold(
    args: &RunArgs,
    lease: &Lease,
    decisions: &mut Decisions,
    signals: &mut Signals,
) -> Result<Left, CliError> {
    let mut states = lease.states();
    let mut is_renewed = true;
    let mut guarded = Guarded::start(&args.name, &args.arm(lease.token(), decisions))
        .map_err(|error| CliError::io("starting the guard of the command", error))?;
    while !decisions.gone {
        let step = match decisions.due(boot_ms()) {
            Some(step) => Some(step),
            None => {
                let event = tokio::select! {
                    event = guarded.next() => match event {
                        Some(event) => event,
                        None => break,
                    },
                    changed = states.changed(), if is_renewed => {
                        is_renewed = changed.is_ok();
                        Event::Lease(*states.borrow_and_update())
                    }
                    signal = signals.next() => Event::Signal(signal),
                    () = sleep_until(decisions.next_wake()) => continue,
                };
                decisions.on(event, boot_ms())
            }
        };
        match step {
            Some(Step::Tell(update)) => guarded.tell(update),
            Some(Step::Forward { group, signal }) => forward(group, signal),
            Some(Step::KillGuard) => {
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
        let _ = timeout(KILLED_MAX, guarded.finish()).await;
        return Ok(Left::Nothing);
    }
    let Ok(main) = timeout(KILLED_MAX, guarded.end_left()).await else { return Ok(Left::Unkillable) };
    let code = match main.map(|status| (status.code(), status.signal())) {
        Some((Some(code), _)) => u8::try_from(code).unwrap_or(u8::MAX),
        Some((_, Some(signal))) => code_of(signal),
        // The death of its guard kills it.
        _ => code_of(Signal::SIGKILL as i32),
    };
    decisions.code.get_or_insert(code);
    Ok(Left::Nothing)
}

/// Sends a signal to the command and to what it has started in its process group, as a terminal does.
fn forward(group: i32, signal: i32) {
    if let Ok(signal) = Signal::try_from(signal) {
        // It fails only if the command has ended, or runs as another user by now.
        let _ = nix::sys::signal::killpg(Pid::from_raw(group), signal);
    }
}

/// Sleeps until a moment of `CLOCK_BOOTTIME`, or less; forever without one.
async fn sleep_until(at_boot_ms: Option<i64>) {
    let Some(at_boot_ms) = at_boot_ms else { return std::future::pending().await };
    let left_ms = (at_boot_ms - boot_ms()).clamp(0, SLEEP_MS_MAX);
    sleep(Duration::from_millis(left_ms.unsigned_abs())).await;
}
