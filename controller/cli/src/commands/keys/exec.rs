//! `holdfast keys exec`.

use super::terminal::{self, RawMode};
use crate::common::format::{cause, clean, key};
use crate::common::interrupt::Signals;
use crate::common::{CliError, KeyArgs, Out};
use crate::rollout::POLL;
use holdfast_api::exec::{ABANDONED_AFTER, CHUNK_BYTES_MAX, ExecExit, ExecRequest};
use holdfast_api::http::ConnectRequest;
use holdfast_api::{ApiErrorKind, BackendStatus, KeyConfig};
use holdfast_client::{Client, Execution};
use std::convert::Infallible;
use std::io::{self, ErrorKind, Read, Write};
use std::process::ExitCode;
use std::time::{Duration, Instant};
use tokio::signal::unix::SignalKind;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

/// A command that is not closed within this time is abandoned later.
const CLOSE_MAX: Duration = Duration::from_secs(3);
/// A key of the default ttl expires within this.
const LOST_DRONE_WAIT: Duration = Duration::from_secs(75);
const ENDING_BACKEND_WAIT: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The exit code is the command's, and it comes once the key's files are saved. The key stays awake meanwhile.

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
    /// Pass standard input on; by default the command's is empty
    #[arg(long, short)]
    interactive: bool,
    /// Give the command a terminal
    #[arg(long, short)]
    tty: bool,
    /// The program and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

async fn wake(client: &Client, config: KeyConfig, template: &str) -> Result<(), CliError> {
    let named = key(&config.namespace, &config.name);
    let request = ConnectRequest::default().with_key(config).with_template(template);
    let id = client.connect_key(&request).await?.backend_id;
    // The backend's ready timeout bounds this.
    while let Some(backend) = client.get_backend(&id).await? {
        match backend.status {
            BackendStatus::Terminated => {
                return Err(CliError::Failed(format!("{named} does not start: {}", cause(&backend))));
            }
            BackendStatus::Ready => break,
            _ => sleep(POLL / 4).await,
        }
    }
    Ok(())
}

/// Waits out a drone that has died with the key, and a backend that ends just then.
async fn wake_and_start(
    client: &Client,
    config: KeyConfig,
    template: &str,
    request: &ExecRequest,
) -> Result<Execution, CliError> {
    let began = Instant::now();
    loop {
        wake(client, config.clone(), template).await?;
        let error = match client.exec(request).await {
            Ok(execution) => return Ok(execution),
            Err(error) => error,
        };
        let patience = match error.kind() {
            Some(ApiErrorKind::Overloaded) => LOST_DRONE_WAIT,
            Some(ApiErrorKind::NotFound) => ENDING_BACKEND_WAIT,
            _ => Duration::ZERO,
        };
        if began.elapsed() >= patience {
            return Err(error.into());
        }
        sleep(2 * POLL).await;
    }
}

/// Returns only a failure: the command must not take a part of its input for the whole.
async fn pass_input(execution: &Execution, is_interactive: bool) -> CliError {
    let (sender, mut pieces) = mpsc::channel(1);
    let read = move || {
        let mut buffer = vec![0; CHUNK_BYTES_MAX];
        loop {
            match io::stdin().read(&mut buffer) {
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Ok(0) => break,
                read => {
                    if sender.blocking_send(read.map(|len| buffer[..len].to_vec())).is_err() {
                        break;
                    }
                }
            }
        }
    };
    if is_interactive {
        spawn_blocking(read);
        let pass = async {
            while let Some(piece) = pieces.recv().await {
                let piece = piece.map_err(|error| CliError::io("reading standard input", error))?;
                if !execution.write(&piece).await? {
                    return Ok(());
                }
            }
            Ok(execution.end_input().await?)
        };
        if let Err(error) = pass.await {
            return error;
        }
    }
    std::future::pending().await
}

/// Passes the terminal's size on, and keeps the command alive while nothing reads this program's output.
async fn attend(execution: &Execution, mut resizes: Signals) -> Infallible {
    loop {
        let _ = match timeout(ABANDONED_AFTER / 4, resizes.next()).await {
            Ok(_) => execution.resize(terminal::size()).await,
            Err(_) => execution.keep_alive().await,
        };
    }
}

async fn pass_output(execution: &Execution) -> Result<ExecExit, CliError> {
    loop {
        let output = execution.read().await?;
        let write = move || {
            io::stdout().write_all(&output.stdout)?;
            io::stdout().flush()?;
            io::stderr().write_all(&output.stderr).map(|()| output.exit)
        };
        let written = spawn_blocking(write).await.map_err(io::Error::other).flatten();
        if let Some(exit) = written.map_err(|error| CliError::io("writing the command's output", error))? {
            return Ok(exit);
        }
    }
}

pub(crate) async fn run(client: &Client, args: ExecArgs, out: &Out) -> Result<ExitCode, CliError> {
    let ExecArgs { key: KeyArgs { name, namespace }, template, tag, interactive, tty, command } = args;
    let mut request = ExecRequest::new(&name, command).with_namespace(&namespace).with_stdin(interactive);
    request.terminal = tty.then(terminal::size);
    let execution = match template {
        Some(template) => {
            wake_and_start(client, KeyConfig { name, namespace, tag }, &template, &request).await?
        }
        None => client.exec(&request).await?,
    };
    let resizes = Signals::catch([SignalKind::window_change()])?;
    let mut ends = Signals::catch([SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()])?;
    let raw_mode = (interactive && tty).then(RawMode::enter);
    let ended = tokio::select! {
        exit = pass_output(&execution) => exit,
        error = pass_input(&execution, interactive) => Err(error),
        signal = ends.next() => Ok(ExecExit { code: Some(128 + signal), problem: None }),
        never = attend(&execution, resizes) => match never {},
    };
    drop(raw_mode);
    let _ = timeout(CLOSE_MAX, execution.close()).await;
    match ended? {
        ExecExit { code: Some(code), problem } if code != 0 || problem.is_none() => {
            problem.inspect(|problem| out.note(&clean(problem)));
            Ok(ExitCode::from(code as u8))
        }
        ExecExit { problem, .. } => Err(CliError::Failed(clean(&problem.unwrap_or_default()))),
    }
}
