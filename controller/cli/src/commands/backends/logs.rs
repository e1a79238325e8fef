use super::escapes::EscapeFilter;
use crate::common::format::{clean, duration, outcome};
use crate::common::listing::newest_backends;
use crate::common::{CliError, KeyArgs, Out, adjusted, failed};
use clap::Args;
use holdfast_api::http::BackendInfo;
use holdfast_api::output::{KeyOutput, TAIL_MAX};
use holdfast_api::{ApiErrorKind, BackendStatus};
use holdfast_client::{BackendQuery, Client, ClientError, OutputStream};
use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::time::Duration;

pub(crate) const LOG_LINES_DEFAULT: usize = 100;
const POLL: Duration = Duration::from_millis(500);
/// Short timeout for reading a drone's logs, used if the drone failed before or the key may have left it.
const DRONE_DEADLINE_MS: u64 = 2_000;

#[derive(Debug, Args)]
pub(crate) struct LogsArgs {
    /// Id of the backend
    pub(crate) id: String,
    /// Number of lines to print from the end of the existing output
    #[arg(long, value_name = "LINES", default_value_t = LOG_LINES_DEFAULT)]
    pub(crate) tail: usize,
    /// Keep printing new output until the backend terminates
    #[arg(long, short)]
    pub(crate) follow: bool,
}

pub(crate) async fn run(client: &Client, args: LogsArgs, out: &Out) -> Result<(), CliError> {
    let mut output = client.logs(&args.id, args.tail, args.follow).await;
    if args.follow && output.as_ref().is_err_and(|error| error.kind() == Some(ApiErrorKind::NotFound)) {
        // If the backend started while this command waited, all its output is new, so ignore `--tail`.
        let tail = if wait_for_start(client, &args.id, out).await? { TAIL_MAX } else { args.tail };
        output = client.logs(&args.id, tail, true).await;
    }
    if output.as_ref().is_err_and(|error| error.kind() == Some(ApiErrorKind::NotFound))
        && let Ok(status) = client.key_status(&args.id, "").await
        && status.backends.first().is_some_and(|last| last.id != args.id)
    {
        return Err(failed!(
            "{} is a key, and this command takes the id of a backend. Use `holdfast keys logs`",
            clean(&args.id)
        ));
    }
    print(output, out).await
}

/// Waits without a timeout until a backend has started or ended. Returns whether it had to wait.
async fn wait_for_start(client: &Client, id: &str, out: &Out) -> Result<bool, CliError> {
    let mut has_waited = false;
    while let Some(backend) = client.get_backend(id).await?.filter(|backend| !has_started(backend)) {
        if !std::mem::replace(&mut has_waited, true) {
            announce(&backend, out);
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(has_waited)
}

pub(crate) async fn of_key(
    client: &Client,
    of: &KeyArgs,
    tail: usize,
    follow: bool,
    out: &Out,
) -> Result<(), CliError> {
    let status = client.key_status(&of.name, &of.namespace).await?;
    let last = status.backends.iter().find(|backend| has_started(backend));
    let reason = status.reason.as_deref().map_or_else(|| "held by a program".to_owned(), clean);
    let none = format!("no started backend of {of} is on record; the key is {reason}");
    match last {
        Some(last) if follow => follow_key(client, of, last.fencing_token, tail, out).await,
        Some(last) => {
            announce(last, out);
            let printed = print(client.logs(&last.id, tail, false).await, out).await;
            // Fall back to the archive, since a busy drone may already have dropped the output.
            if printed.as_ref().is_err_and(|error| !matches!(error, CliError::Io { .. }))
                && last.status == BackendStatus::Terminated
                && let Some(listed) = list_outputs(client, of, out).await.unwrap_or_default().pop()
                && listed.archive.is_some()
                && listed.fencing_token == last.fencing_token
            {
                return print_listed(client, of, &listed, tail, out).await;
            }
            printed
        }
        None if follow => {
            out.note(&format!("[holdfast: {none}]"));
            follow_key(client, of, 0, TAIL_MAX, out).await
        }
        None => match list_outputs(client, of, out).await?.pop() {
            Some(last) => print_listed(client, of, &last, tail, out).await,
            None => Err(CliError::Failed(none)),
        },
    }
}

/// Prints the output of a key's backends that ran within `since_ms`, continuing past unreadable ones.
pub(crate) async fn since(
    client: &Client,
    of: &KeyArgs,
    since_ms: u64,
    tail: usize,
    out: &Out,
) -> Result<(), CliError> {
    let mut outputs = list_outputs(client, of, out).await?;
    outputs.retain(|listed| listed.ended_ago_ms.is_none_or(|ms| ms <= since_ms));
    if outputs.is_empty() {
        return Err(failed!("found no output of {of} within {}", duration(since_ms)));
    }
    let mut result = Ok(());
    // Once a drone has failed, use a short timeout for it, to avoid a long wait for each of its backends.
    let hurried = adjusted(client, |it| it.deadline_ms = DRONE_DEADLINE_MS);
    let mut failed_drones = BTreeSet::new();
    for listed in &outputs {
        let client = if failed_drones.contains(&listed.drone) { &hurried } else { client };
        match print_listed(client, of, listed, tail, out).await {
            Ok(()) => {}
            Err(error @ CliError::Io { .. }) => return Err(error),
            Err(error) => {
                out.note(&clean(&format!("[holdfast: {error}]")));
                failed_drones.insert(&listed.drone);
                result = Err(failed!("the output is incomplete"));
            }
        }
    }
    result
}

async fn list_outputs(client: &Client, of: &KeyArgs, out: &Out) -> Result<Vec<KeyOutput>, ClientError> {
    let listed = client.key_outputs(&of.name, &of.namespace).await?;
    if listed.unsearched_drones > 0 {
        let count = listed.unsearched_drones;
        out.note(&format!(
            "[holdfast: {count} of the drones could not be searched, so output may be missing]"
        ));
    }
    Ok(listed.outputs)
}

async fn print_listed(
    client: &Client,
    of: &KeyArgs,
    listed: &KeyOutput,
    tail: usize,
    out: &Out,
) -> Result<(), CliError> {
    let state =
        listed.ended_ago_ms.map_or_else(|| "running".to_owned(), |ms| format!("ended {} ago", duration(ms)));
    out.note(&clean(&format!("[holdfast: {} on {}, {state}]", listed.backend, listed.drone)));
    match client.key_output(&of.name, &of.namespace, listed, tail).await {
        // `NotFound` for a listed backend only means that it wrote no output.
        Err(ClientError::Refused(error, _))
            if listed.archive.is_none()
                && error.kind == ApiErrorKind::NotFound
                && !is_out_of_reach(&error.message) =>
        {
            Ok(())
        }
        output => print(output, out).await,
    }
}

/// Prints the output of each backend of a key, beginning at the fencing token `from`, until Ctrl-C.
async fn follow_key(
    client: &Client,
    of: &KeyArgs,
    mut from: u64,
    mut tail: usize,
    out: &Out,
) -> Result<(), CliError> {
    let reader = adjusted(client, |it| it.deadline_ms = DRONE_DEADLINE_MS);
    let mut announced = None;
    let mut last_problem = String::new();
    loop {
        if let Some(backend) = next_backend(client, of, from).await?.filter(has_started) {
            if announced.replace(backend.fencing_token) != Some(backend.fencing_token) {
                announce(&backend, out);
            }
            let output = reader.logs(&backend.id, tail, true).await;
            if output.is_ok() {
                // Request no old lines when retrying a broken stream, since they were already printed.
                tail = 0;
            }
            let problem = match print(output, out).await {
                Err(error @ CliError::Io { .. }) => return Err(error),
                printed => printed.err().map(|error| clean(&error.to_string())),
            };
            let is_done = problem.is_none() || backend.status == BackendStatus::Terminated;
            if let Some(problem) = problem.filter(|problem| *problem != last_problem) {
                out.note(&format!("[holdfast: {problem}]"));
                last_problem = problem;
            }
            if is_done {
                (from, tail, last_problem) = (backend.fencing_token + 1, TAIL_MAX, String::new());
                continue;
            }
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Returns the key's oldest backend whose fencing token is at least `from`.
async fn next_backend(client: &Client, of: &KeyArgs, from: u64) -> Result<Option<BackendInfo>, CliError> {
    let mut backends = client.key_status(&of.name, &of.namespace).await?.backends;
    // `key_status` omits older backends. If the one we want may be among them, list all of them (slower).
    if backends.last().is_some_and(|oldest| oldest.fencing_token > from) {
        let mut query = BackendQuery::default();
        (query.key, query.namespace) = (Some(of.name.clone()), Some(of.namespace.clone()));
        backends = newest_backends(client, query).await?;
    }
    Ok(backends.into_iter().rfind(|backend| backend.fencing_token >= from))
}

/// Returns true once `backend` has started. Before that, its drone may have no output to follow.
fn has_started(backend: &BackendInfo) -> bool {
    backend.status >= BackendStatus::Waiting
}

fn announce(backend: &BackendInfo, out: &Out) {
    out.note(&clean(&format!("[holdfast: {} on {}, {}]", backend.id, backend.drone, outcome(backend))));
}

/// Returns true if an error message says that the drone with the output is gone or unresponsive.
fn is_out_of_reach(message: &str) -> bool {
    message.starts_with("the output is on")
}

async fn print(output: Result<OutputStream, ClientError>, out: &Out) -> Result<(), CliError> {
    let mut output = output.map_err(|error| match error {
        // The drone is unreachable. Hide the misleading code `NoLeader`, sent only to make clients retry.
        ClientError::Refused(error, _) if is_out_of_reach(&error.message) => {
            CliError::Failed(clean(&error.message))
        }
        other => other.into(),
    })?;
    // Escape control sequences unless stdout is a file, since a pipe often ends at a terminal too.
    let is_file = std::fs::metadata("/proc/self/fd/1").is_ok_and(|stdout| stdout.is_file());
    let mut filter = EscapeFilter::default();
    let ended = loop {
        match output.next().await {
            Ok(Some(bytes)) if is_file => out.bytes(&bytes)?,
            Ok(Some(bytes)) => out.bytes(&filter.pass(&bytes))?,
            other => break other.map(drop).map_err(incomplete),
        }
    };
    out.bytes(&filter.finish(std::io::stdout().is_terminal()))?;
    ended
}

/// Rewords the error for a truncated response: the backend's output was cut, so no controller is at fault.
fn incomplete(error: ClientError) -> CliError {
    match error {
        ClientError::BadResponse { detail, .. } => CliError::Failed(detail),
        other => other.into(),
    }
}
