use super::terminal::{self, RawMode};
use crate::commands::connect::spawn_args::name_and_value;
use crate::common::format::{cause, clean, key};
use crate::common::interrupt::{Signals, listen_for};
use crate::common::{CliError, KeyArgs, Out, failed};
use crate::rollout::POLL;
use holdfast_api::exec::{ABANDONED_AFTER, ExecExit, ExecOutput, ExecRequest};
use holdfast_api::http::ConnectRequest;
use holdfast_api::{ApiErrorKind, BackendStatus, KeyConfig};
use holdfast_client::{Client, Execution};
use holdfast_settings::duration_ms;
use std::io::{self, ErrorKind, IsTerminal, Read, Write};
use std::ops::ControlFlow;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::runtime::Handle;
use tokio::signal::unix::SignalKind;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

/// Timeout for closing a remote command. If closing fails, the command is later ended as abandoned.
const CLOSE_MAX: Duration = Duration::from_secs(3);
/// How long to wait for the key of a dead drone to expire. This covers the default ttl.
const LOST_DRONE_WAIT: Duration = Duration::from_secs(75);
const ENDING_BACKEND_WAIT: Duration = Duration::from_secs(2);
/// Size of the read-ahead buffer for standard input, which batches small writes into large requests.
const READ_AHEAD_BYTES: usize = 2 * holdfast_api::bulk::PAYLOAD_BYTES_MAX;
const PIECE_BYTES: usize = 64 * 1024;
/// Delay before forwarding the end of input. Ctrl-C also kills the program that writes to stdin, and the
/// signal may be noticed after the EOF.
const SIGNAL_WAIT: Duration = Duration::from_millis(20);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
It waits until the backend is ready. The exit code is the command's, and it comes once the key's files are saved.
The key stays awake meanwhile.

Examples:
  holdfast keys exec acme --template app -- ./manage.py migrate
  holdfast keys exec acme -it -- sh")]
pub(crate) struct ExecArgs {
    #[command(flatten)]
    key: KeyArgs,
    /// Start the key from this template if it sleeps, and wait until it is ready
    #[arg(long, value_name = "NAME")]
    template: Option<String>,
    /// Tag with which the key is acquired
    #[arg(long, default_value = "", hide_default_value = true, requires = "template")]
    tag: String,
    /// Forward standard input to the command; by default its input is empty
    #[arg(long, short)]
    interactive: bool,
    /// Give the command a terminal
    #[arg(long, short)]
    tty: bool,
    /// Working directory of the command; a relative path starts at the backend's working directory
    #[arg(long, value_name = "DIR")]
    cwd: Option<String>,
    /// Environment variable of the command; may be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = name_and_value)]
    env: Vec<(String, String)>,
    /// End the command after this long, with exit code 124; --timeout limits only requests to controllers
    #[arg(long = "time-limit", value_name = "DURATION", value_parser = duration_ms("time-limit", 1..=u64::MAX))]
    time_limit_ms: Option<u64>,
    /// The program and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

async fn wake(client: &Client, config: KeyConfig, template: &str) -> Result<(), CliError> {
    let named = key(&config.namespace, &config.name);
    let request = ConnectRequest::default().with_key(config).with_template(template);
    let id = client.connect_key(&request).await?.backend_id;
    // This loop needs no timeout, because the backend's ready timeout bounds it.
    while let Some(backend) = client.get_backend(&id).await? {
        match backend.status {
            BackendStatus::Terminated => {
                return Err(failed!("{named} does not start: {}", cause(&backend)));
            }
            BackendStatus::Ready => break,
            _ => sleep(POLL / 4).await,
        }
    }
    Ok(())
}

/// Starts the command. If a signal arrives first, closes any half-started command and returns the signal.
///
/// With a template, retries while the key is held by a dead drone or by a backend that is just exiting.
async fn start(
    client: &Client,
    config: KeyConfig,
    template: Option<&str>,
    request: &ExecRequest,
    ends: &mut Signals,
) -> Result<ControlFlow<i32, Execution>, CliError> {
    let began = Instant::now();
    loop {
        if let Some(template) = template {
            tokio::select! {
                woken = wake(client, config.clone(), template) => woken?,
                signal = ends.next() => return Ok(ControlFlow::Break(signal)),
            }
        }
        let mut starting = Box::pin(client.exec(request));
        let error = tokio::select! {
            started = &mut starting => match started {
                Ok(execution) => return Ok(ControlFlow::Continue(execution)),
                Err(error) => error,
            },
            signal = ends.next() => {
                let _ = timeout(CLOSE_MAX, async { starting.await?.close().await }).await;
                return Ok(ControlFlow::Break(signal));
            }
        };
        let retry_timeout = match error.kind() {
            Some(ApiErrorKind::Overloaded) => LOST_DRONE_WAIT,
            Some(ApiErrorKind::NotFound) => ENDING_BACKEND_WAIT,
            _ => Duration::ZERO,
        };
        if template.is_none() || began.elapsed() >= retry_timeout {
            return Err(error.into());
        }
        sleep(2 * POLL).await;
    }
}

/// Copies standard input into `to`, blocking until the input ends.
fn read_input(mut to: DuplexStream) -> io::Result<()> {
    let mut buffer = vec![0; PIECE_BYTES];
    loop {
        match io::stdin().read(&mut buffer) {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Ok(0) => return Ok(()),
            read => Handle::current().block_on(to.write_all(&buffer[..read?]))?,
        }
    }
}

/// Forwards standard input to the command. Returns only on failure, and then without sending EOF, so that the
/// command never mistakes truncated input for complete input.
async fn pass_input(execution: &Execution, is_interactive: bool) -> CliError {
    if is_interactive {
        let was_terminal = io::stdin().is_terminal();
        let (to, mut ahead) = duplex(READ_AHEAD_BYTES);
        let reading = spawn_blocking(move || read_input(to));
        let unreadable = |error: io::Error| CliError::io("reading standard input", error);
        let pass = async {
            let mut buffer = vec![0; READ_AHEAD_BYTES];
            while let len @ 1.. = ahead.read(&mut buffer).await.map_err(unreadable)? {
                if !execution.write(&buffer[..len]).await? {
                    return Ok(());
                }
            }
            reading.await.map_err(io::Error::other).flatten().map_err(unreadable)?;
            sleep(SIGNAL_WAIT).await;
            // Tell a hangup from EOF: a terminal that has hung up reads as EOF, but fails `is_terminal`.
            if was_terminal && !io::stdin().is_terminal() {
                return Err(failed!("the terminal has hung up"));
            }
            Ok(execution.end_input().await?)
        };
        if let Err(error) = pass.await {
            return error;
        }
    }
    std::future::pending().await
}

/// Forwards terminal resizes, and sends keep-alives so that the command survives a blocked stdout.
async fn attend(execution: &Execution, mut resizes: Signals) -> ! {
    loop {
        let _ = match timeout(ABANDONED_AFTER / 4, resizes.next()).await {
            Ok(_) => execution.resize(terminal::size()).await,
            Err(_) => execution.keep_alive().await,
        };
    }
}

async fn print(output: ExecOutput) -> Result<(), CliError> {
    let write = move || {
        io::stdout().write_all(&output.stdout)?;
        io::stdout().flush()?;
        io::stderr().write_all(&output.stderr)
    };
    let written = spawn_blocking(write).await.map_err(io::Error::other).flatten();
    written.map_err(|error| CliError::io("writing the command's output", error))
}

async fn pass_output(execution: &Execution) -> Result<ExecExit, CliError> {
    let mut output = execution.read().await?;
    loop {
        if let Some(exit) = output.exit.take() {
            return print(output).await.map(|()| exit);
        }
        // Defer a read error, so that the earlier output is fully printed before the error is reported.
        let next = async { Ok::<_, CliError>(execution.read().await) };
        let ((), next) = tokio::try_join!(print(output), next)?;
        output = next?;
    }
}

pub(crate) async fn run(client: &Client, args: ExecArgs, out: &Out) -> Result<ExitCode, CliError> {
    let ExecArgs { key: KeyArgs { name, namespace }, interactive, tty, .. } = args;
    let mut request =
        ExecRequest::new(&name, args.command).with_namespace(&namespace).with_stdin(interactive);
    request.terminal = tty.then(terminal::size);
    request.cwd = args.cwd;
    request.env = args.env.into_iter().collect();
    request.timeout_ms = args.time_limit_ms;
    let resizes = listen_for([SignalKind::window_change()])?;
    let mut ends = listen_for([
        SignalKind::interrupt(),
        SignalKind::quit(),
        SignalKind::terminate(),
        SignalKind::hangup(),
    ])?;
    let config = KeyConfig { name, namespace, tag: args.tag };
    let execution = match start(client, config, args.template.as_deref(), &request, &mut ends).await? {
        ControlFlow::Continue(execution) => execution,
        ControlFlow::Break(signal) => return Ok(ExitCode::from(128 + signal as u8)),
    };
    let raw_mode = (interactive && tty).then(RawMode::enter);
    let ended = tokio::select! {
        // Poll for signals first: a signal may also end the input, and the signal is what must be reported.
        biased;
        signal = ends.next() => Ok(ExecExit { code: Some(128 + signal), problem: None, timed_out: false }),
        exit = pass_output(&execution) => exit,
        error = pass_input(&execution, interactive) => Err(error),
        never = attend(&execution, resizes) => match never {},
    };
    drop(raw_mode);
    let _ = timeout(CLOSE_MAX, execution.close()).await;
    match ended? {
        ExecExit { code: Some(code), problem, timed_out } if code != 0 || problem.is_none() => {
            if timed_out {
                out.note("the command has reached its --time-limit, and was ended");
            }
            problem.inspect(|problem| out.note(&clean(problem)));
            Ok(ExitCode::from(code as u8))
        }
        ExecExit { problem, .. } => Err(CliError::Failed(clean(&problem.unwrap_or_default()))),
    }
}
