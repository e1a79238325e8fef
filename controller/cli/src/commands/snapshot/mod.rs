//! `holdfast snapshot`: saves, inspects and restores backups of the controllers' state.
//!
//! Saving and checking need only the file format. Restoring writes databases, so it runs
//! `holdfast-controller`, which keeps RocksDB out of this program.

pub(crate) mod branches;
pub(crate) mod fetch;
mod retention;

use crate::common::format::{clean, duration, time};
use crate::common::local_files::{parent_dir, partial_file, persist};
use crate::common::{
    CliError, Out, ask_value, confirm, failed, fields, interrupt, progress, sibling_program, usage,
};
use crate::help::RESTORES;
use crate::machine::agent::noted_max_ttl_ms;
use crate::machine::args::DirArgs;
use crate::machine::layout::Layout;
use crate::machine::services::end_with_parent;
use clap::{Args, Subcommand};
use holdfast_api::AccessRole;
use holdfast_api::address::check_host_port;
use holdfast_api::alarms::AlarmTime;
use holdfast_api::lease::parse_duration_ms;
use holdfast_backup::{Summary, inspect};
use holdfast_client::Client;
use holdfast_settings::{checked, number};
use serde_json::json;
use std::fmt::Display;
use std::fs::File;
use std::io::{BufReader, IsTerminal, Read, Seek, Write};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use tempfile::NamedTempFile;

const READ_BYTES: usize = 1 << 20;
const STANDARD_STREAM: &str = "-";
const KEEP: RangeInclusive<usize> = 1..=100_000;
/// Advice to make the restored cluster the owner of its file store, printed unless `holdfast-controller` did.
/// That program omits the advice if the backup predates the cluster's first use of a store.
const TAKE_OVER_STEP: &str = "\
If the drones have a --files-store, run `holdfast files take-over` once they are connected: until then no key with files starts. \
Do not run it on a test cluster that uses the store of a cluster in production.";

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Save a backup of the controllers' state, without the keys' files
    #[command(after_help = "\
Examples:
  holdfast snapshot save cluster.backup
  holdfast snapshot save /var/backups/holdfast")]
    Save {
        /// File to write, or - for standard output; an existing file is replaced only after the new backup is complete and
        /// verified. For a timer, name a directory, which keeps the newest 48 backups and one a day for a week
        file: PathBuf,
        /// Keep only this many of the cluster's newest backups in the directory FILE
        #[arg(long, value_name = "BACKUPS", value_parser = number("keep", KEEP))]
        keep: Option<usize>,
    },
    /// Get the newest backup that `holdfast files backup --with-controllers` has put into a store; this needs
    /// no cluster
    Fetch {
        /// The store, s3://BUCKET/PREFIX with the AWS_* variables, or file:///PATH
        url: String,
        /// File to write, which only its owner can read; an existing file is replaced only after the backup
        /// is verified
        #[arg(long, short, value_name = "FILE")]
        output: PathBuf,
        /// Get the newest backup that was made by this time, in RFC 3339 with an offset, such as
        /// 2027-01-31T12:00:00Z
        #[arg(long = "at", value_name = "TIME", value_parser = |at: &str| AlarmTime::at(at).resolve(0))]
        at_ms: Option<u64>,
    },
    /// Verify a backup and show what it contains
    Inspect {
        /// The backup, or - for standard input
        file: PathBuf,
    },
    /// Restore one controller by hand: make the data directory of a new cluster's first member from a backup
    Restore(RestoreArgs),
}

#[derive(Debug, Default, Args)]
#[command(after_help = format!("\
After this command, start a controller with that directory, and add the other controllers with `holdfast cluster add`.

With --auth tokens, provide a file with the new cluster's first access token: old admin tokens are not restored.
The command lists the tokens that it keeps, and asks.

Example:
  holdfast snapshot restore backup --data-dir /var/lib/holdfast/controller-1 --advertise-peer 10.0.0.1:7201 \\
      --quarantine 60s --bootstrap-token-file /etc/holdfast/bootstrap-token

{RESTORES}"))]
pub(crate) struct RestoreArgs {
    /// The backup, - for standard input, or the data directory of a stopped controller of format 0
    pub(crate) file: PathBuf,
    /// Data directory to create; it must be missing or empty
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: PathBuf,
    /// Peer address at which members added later reach the new member
    #[arg(long, value_name = "HOST:PORT", value_parser = checked("advertise-peer", check_host_port))]
    pub(crate) advertise_peer: Option<String>,
    /// Id of the member, for a backup of version 0.1
    #[arg(long, hide = true)]
    pub(crate) id: Option<String>,
    /// All members as they are passed to their controllers, for a backup of version 0.1
    #[arg(long, hide = true)]
    pub(crate) initial_cluster: Option<String>,
    /// Issue only fencing tokens above this one; needed if a wall clock was wrong at this restore or an earlier one
    #[arg(long, value_name = "TOKEN")]
    pub(crate) above_token: Option<u64>,
    /// How long the new cluster grants no key after its start, so that the old cluster's holders end first.
    /// Give the old cluster's last --max-ttl; by default the value recorded on a controller's machine that
    /// `holdfast init` or `holdfast join` set up, or else the command asks
    #[arg(long, value_name = "DURATION")]
    pub(crate) quarantine: Option<String>,
    /// Lease durations of the new cluster, as for `cluster init`; by default those of the backup
    #[arg(long, value_name = "DURATIONS")]
    pub(crate) lease: Option<String>,
    /// Longest ttl of a key in the new cluster; by default that of the backup
    #[arg(long, value_name = "DURATION")]
    pub(crate) max_ttl: Option<String>,
    /// File with a new admin token for the new cluster, such as the output of `openssl rand -hex 32`
    #[arg(long, value_name = "FILE")]
    pub(crate) bootstrap_token_file: Option<PathBuf>,
    /// Keep admin tokens, although some may have been revoked after the backup was made
    #[arg(long)]
    pub(crate) keep_admin_tokens: bool,
    /// Keep the backup's access tokens without asking, although some may have been revoked after it was made
    #[arg(long)]
    pub(crate) yes: bool,
}

pub(crate) async fn run(
    client: impl FnOnce() -> Result<Client, CliError>,
    command: SnapshotCommand,
    out: &Out,
) -> Result<(), CliError> {
    match command {
        SnapshotCommand::Save { file, keep } if is_standard_stream(&file) => {
            check_stdout(keep, out)?;
            save_to_stdout(&client()?, out).await
        }
        SnapshotCommand::Save { file, keep } => save(&client()?, &file, keep, out).await,
        SnapshotCommand::Fetch { url, output, at_ms } => fetch::run(&url, at_ms, &output, out).await,
        SnapshotCommand::Inspect { file } => {
            let summary = match is_standard_stream(&file) {
                true => check_source("standard input", stdin()?, None)?,
                false => check(&file)?,
            };
            out.result(&summary, &shown(&summary))
        }
        SnapshotCommand::Restore(args) => restore(args, out).await,
    }
}

/// Returns the cluster's longest ttl as recorded on this machine, if `data_dir` is in the machine's data
/// directory. The value in a backup may be stale.
fn known_max_ttl(data_dir: &Path) -> Option<String> {
    let parent = std::path::absolute(data_dir).ok()?.parent()?.to_owned();
    let places = [None, parent.parent().map(Path::to_owned)].into_iter();
    let layout = places.flat_map(|dir| Layout::new(&DirArgs { dir })).find(|layout| layout.data == parent)?;
    noted_max_ttl_ms(&layout).map(|ms| format!("{ms}ms"))
}

fn is_standard_stream(file: &Path) -> bool {
    file.as_os_str() == STANDARD_STREAM
}

fn stdin() -> Result<impl Read, CliError> {
    if std::io::stdin().is_terminal() {
        return Err(usage!("standard input is a terminal: redirect a backup into it"));
    }
    Ok(std::io::stdin())
}

fn check_stdout(keep: Option<usize>, out: &Out) -> Result<(), CliError> {
    let problem = if keep.is_some() {
        "--keep needs a directory, but - is standard output; write ./- for a directory of that name"
    } else if out.json {
        "--json cannot be used with -, because the backup itself goes to standard output"
    } else if std::io::stdout().is_terminal() {
        "standard output is a terminal: redirect it, or name a file (with `kubectl exec` or `docker exec`, omit -t)"
    } else {
        return Ok(());
    };
    Err(CliError::Usage(problem.to_owned()))
}

/// Streams a backup to stdout while verifying it. Only the exit code tells whether it is complete.
async fn save_to_stdout(client: &Client, out: &Out) -> Result<(), CliError> {
    let mut stream = client.snapshot().await?;
    let (copy, mut to_checker) = std::io::pipe().map_err(|error| CliError::io("creating a pipe", error))?;
    let checker = tokio::task::spawn_blocking(move || inspect(BufReader::with_capacity(READ_BYTES, copy)));
    let bar = progress::bytes("saving", None);
    while let Some(bytes) = stream.next().await? {
        // Avoid `CliError::Io`, which would treat a closed pipe as success.
        out.bytes(&bytes).map_err(|error| failed!("the backup is incomplete: {error}"))?;
        bar.inc(bytes.len() as u64);
        // A write fails if the checker has found damage and stopped reading. That is reported below.
        if to_checker.write_all(&bytes).is_err() {
            break;
        }
    }
    drop((bar, to_checker));
    let checked = checker.await.map_err(|error| failed!("checking the backup: {error}"))?;
    let summary = checked.map_err(|error| damaged(stream.url(), error))?;
    out.note(&saved("standard output", &summary));
    Ok(())
}

fn damaged(url: &str, error: impl Display) -> CliError {
    failed!("the backup from {url} is damaged, try again: {error}")
}

fn saved(target: impl Display, summary: &Summary) -> String {
    format!("{target}: {} bytes, {} keys, index {}", summary.bytes, summary.keys_held, summary.index)
}

/// Saves a verified backup atomically. Deletes old backups only once the new one is durable.
async fn save(client: &Client, target: &Path, keep: Option<usize>, out: &Out) -> Result<(), CliError> {
    let is_rotated = keep.is_some() || target.is_dir();
    let dir = if is_rotated { target } else { parent_dir(target) };
    // Refuse devices, pipes and links such as `/dev/stdout`, which the rename would replace.
    let is_special = target.metadata().is_ok_and(|about| !about.is_file() && !about.is_dir());
    if !is_rotated && (is_special || (target.starts_with("/dev") && target.is_symlink())) {
        return Err(usage!("{} is not a regular file; - writes to standard output", target.display()));
    }
    let signals = interrupt::signals()?;
    let failed = |error| CliError::io(format!("writing {}", target.display()), error);
    let mut partial = partial_file(dir).map_err(failed)?;
    let summary = interrupt::abort_on(
        signals,
        download(client, &mut partial, failed),
        "interrupted: no backup was saved",
    )
    .await?;
    let name = retention::name(&summary.cluster_id, summary.made_at);
    let file = if is_rotated { dir.join(&name) } else { target.to_owned() };
    persist(partial, &file).map_err(failed)?;
    if is_rotated {
        let deleted = retention::prune(dir, &name, keep).map_err(|error| {
            CliError::io(format!("{} is saved; deleting older ones", file.display()), error)
        })?;
        for name in deleted {
            out.note(&format!("deleted {name}"));
        }
    }
    let text = saved(file.display(), &summary);
    out.result(&json!({ "file": file.to_string_lossy(), "backup": summary }), &text)
}

/// Saves a verified backup in a private file, which is removed when it is dropped.
pub(crate) async fn save_temporary(client: &Client) -> Result<(NamedTempFile, Summary), CliError> {
    let dir = std::env::temp_dir();
    let failed =
        |error| CliError::io(format!("writing the controllers' backup into {}", dir.display()), error);
    let mut file = tempfile::Builder::new().prefix("holdfast-").tempfile_in(&dir).map_err(failed)?;
    let summary = download(client, &mut file, failed).await?;
    file.rewind().map_err(failed)?;
    Ok((file, summary))
}

async fn download(
    client: &Client,
    partial: &mut NamedTempFile,
    failed: impl Fn(std::io::Error) -> CliError,
) -> Result<Summary, CliError> {
    let bar = progress::bytes("saving", None);
    let mut stream = client.snapshot().await?;
    while let Some(bytes) = stream.next().await? {
        partial.write_all(&bytes).map_err(&failed)?;
        bar.inc(bytes.len() as u64);
    }
    partial.as_file().sync_all().map_err(failed)?;
    drop(bar);
    check(partial.path()).map_err(|error| damaged(stream.url(), error))
}

pub(crate) fn check(file: &Path) -> Result<Summary, CliError> {
    let source =
        File::open(file).map_err(|error| CliError::io(format!("reading {}", file.display()), error))?;
    let bytes = source.metadata().ok().map(|about| about.len());
    check_source(file.display(), source, bytes)
}

fn check_source(name: impl Display, source: impl Read, bytes: Option<u64>) -> Result<Summary, CliError> {
    let bar = progress::bytes("checking", bytes);
    inspect(BufReader::with_capacity(READ_BYTES, bar.wrap_read(source)))
        .map_err(|error| failed!("{name}: {error}"))
}

/// Spools standard input to an anonymous file and checks it, because a restore reads its backup twice. The
/// file is on the file system of `data_dir`, which in a container may be the only writable one.
fn spool_stdin(data_dir: &Path) -> Result<(File, Summary), CliError> {
    let mut source = stdin()?;
    let dir = data_dir.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("."));
    let failed = |error| CliError::io(format!("copying standard input into {}", dir.display()), error);
    let mut copy = tempfile::tempfile_in(dir).map_err(failed)?;
    let bytes = std::io::copy(&mut source, &mut copy).map_err(failed)?;
    copy.rewind().map_err(failed)?;
    let summary = check_source("standard input", &copy, Some(bytes))?;
    Ok((copy, summary))
}

fn shown(summary: &Summary) -> String {
    let members: Vec<String> = summary.members.iter().map(|(id, addr)| format!("{id}={addr}")).collect();
    let fork =
        summary.restored_from.as_ref().map(|from| format!("{} at index {}", from.cluster_id, from.index));
    fields(&[
        ("cluster", summary.cluster_id.clone()),
        ("restored from", fork.unwrap_or_default()),
        ("index", format!("{} (term {})", summary.index, summary.term)),
        ("cluster time", time(summary.cluster_time)),
        ("made at", format!("{} by member {}", time(summary.made_at), summary.member)),
        ("members", members.join(",")),
        ("format level", summary.format_level.to_string()),
        ("lease", summary.lease.to_string()),
        ("expiry", duration(summary.lease.expiry_ms)),
        ("max ttl", duration(summary.max_ttl_ms)),
        ("keys held", summary.keys_held.to_string()),
        ("backends", format!("{} ({} of them live)", summary.backends, summary.backends_live)),
        ("drones", summary.drones.to_string()),
        ("access tokens", token_names(summary, true)),
        ("state checksum", format!("{:016x}", summary.state_checksum)),
        ("size", format!("{} bytes, {} rows", summary.bytes, summary.rows)),
        ("sha256", format!("{} (checked)", summary.sha256)),
    ])
}

fn token_names(summary: &Summary, with_admins: bool) -> String {
    let tokens = summary.access_tokens.iter().filter(|(_, role)| with_admins || **role != AccessRole::Admin);
    clean(&Vec::from_iter(tokens.map(|(name, role)| format!("{name} ({})", role.as_str()))).join(", "))
}

/// Returns a warning that lists the restored access tokens, since the backup lacks later revocations.
pub(crate) fn risk_of_tokens(summary: &Summary, keeps_admins: bool) -> Option<String> {
    let names = token_names(summary, keeps_admins);
    (!names.is_empty()).then(|| {
        format!(
            "These access tokens will be valid, even if they were revoked after {}: {names}.\n\
             Revoke any such token again with `holdfast tokens revoke NAME` as soon as the controller has started.",
            time(summary.as_of)
        )
    })
}

/// Returns the old cluster's longest ttl, for which the new cluster grants no key (`--quarantine`). Uses
/// `given`, else the value recorded on this machine, else asks the operator.
///
/// The backup's own value is only a lower bound, because the longest ttl may have been raised later.
pub(crate) fn longest_ttl(given: Option<&str>, data_dir: &Path, out: &Out) -> Result<String, CliError> {
    if let Some(known) = given.map(str::to_owned).or_else(|| known_max_ttl(data_dir)) {
        return Ok(known);
    }
    let question = "What was the old cluster's longest ttl at its end? No key is acquired for that long, since a holder may \
                    still run. It is 60s unless you chose another at `init`, or raised it with `holdfast cluster max-ttl`.";
    let answer = ask_value(question, "--quarantine DURATION", out)?;
    parse_duration_ms("your answer", &answer).map_err(|error| CliError::Usage(error.to_string()))?;
    Ok(answer)
}

async fn restore(mut args: RestoreArgs, out: &Out) -> Result<(), CliError> {
    // Only a backup file needs `--quarantine`. A data directory must be of version 0.1, whose ttl was fixed.
    if !args.file.is_dir() {
        args.quarantine = Some(longest_ttl(args.quarantine.as_deref(), &args.data_dir, out)?);
    }
    let printed = make_data_dir(args, out).await?;
    out.bytes(&printed)?;
    if String::from_utf8_lossy(&printed).contains("holdfast files take-over") {
        return Ok(());
    }
    if out.json {
        out.note(TAKE_OVER_STEP);
        return Ok(());
    }
    out.text(TAKE_OVER_STEP)
}

/// Runs `holdfast-controller restore`, and returns its standard output, which is JSON with `--json`.
pub(crate) async fn make_data_dir(args: RestoreArgs, out: &Out) -> Result<Vec<u8>, CliError> {
    if args.advertise_peer.is_none() && args.initial_cluster.is_none() {
        return Err(usage!("--advertise-peer HOST:PORT is required"));
    }
    // Verify the backup before starting the controller, so that damage gets this program's error message.
    let (file, input, summary) = if is_standard_stream(&args.file) {
        let (copy, summary) = spool_stdin(&args.data_dir)?;
        // Pass the temporary copy as stdin. Each open of this path reads that copy from its start.
        (Path::new("/proc/self/fd/0"), Stdio::from(copy), Some(summary))
    } else {
        let summary = (!args.file.is_dir()).then(|| check(&args.file)).transpose()?;
        (args.file.as_path(), Stdio::null(), summary)
    };
    if !args.yes
        && let Some(risk) = summary.and_then(|summary| risk_of_tokens(&summary, args.keep_admin_tokens))
    {
        confirm(&risk, "Restore?", "to keep these tokens", out)?;
    }
    let program = sibling_program("holdfast-controller")?;
    let mut command = tokio::process::Command::new(&program);
    command.arg("restore").arg(file).arg("--data-dir").arg(&args.data_dir);
    for (flag, value) in [
        ("--advertise-peer", args.advertise_peer),
        ("--id", args.id),
        ("--initial-cluster", args.initial_cluster),
        ("--above-token", args.above_token.map(|token| token.to_string())),
        ("--quarantine", args.quarantine),
        ("--lease", args.lease),
        ("--max-ttl", args.max_ttl),
    ] {
        command.args(value.map(|value| format!("{flag}={value}")));
    }
    if let Some(file) = &args.bootstrap_token_file {
        command.arg("--bootstrap-token-file").arg(file);
    }
    command.args(args.keep_admin_tokens.then_some("--keep-admin-tokens"));
    command.args(out.json.then_some("--json"));
    end_with_parent(&mut command);
    command.stdin(input).stderr(Stdio::piped()).stdout(Stdio::piped());
    let output = progress::until("restoring", async { command.output().await }).await;
    let output = output.map_err(|error| CliError::io(format!("starting {}", program.display()), error))?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    let said = String::from_utf8_lossy(&output.stderr);
    let problem = said.trim().trim_start_matches("holdfast-controller: ").to_owned();
    match output.status.code() {
        Some(2) => Err(CliError::Usage(problem)),
        _ if problem.is_empty() => Err(failed!("the restore failed with {}", output.status)),
        _ => Err(CliError::Failed(problem)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_names_a_file_that_is_missing_or_no_backup() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("f");
        assert!(check(&file).unwrap_err().to_string().contains(&file.display().to_string()));
        std::fs::write(&file, b"no backup").unwrap();
        let error = check(&file).unwrap_err().to_string();
        assert!(
            error.contains(&file.display().to_string()) && error.contains("not a Holdfast backup"),
            "{error}"
        );
    }
}
