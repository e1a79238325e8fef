//! `holdfast`, the command line.
//!
//! This crate is an unpublished part of the programs, and its items may change.
//!
//! ```text
//!   argv, HOLDFAST_*, TOML ──args──▶ command ──holdfast-client──▶ controllers
//!                                      │  │
//!                      dev ────────────┘  └──▶ output: tables or JSON on stdout, everything else on stderr
//!                       │
//!                       └── starts, watches and ends the processes of the other programs
//! ```
//!
//! `commands` has a module for each command. These modules build on `rollout`, which restarts a template's
//! keys, `machine`, which sets up this machine, and `common`.
//!
//! Invariants:
//!
//! 1. With `--json`, stdout holds one JSON document and nothing else; `keys watch` prints one for each event.
//! 2. The exit code is 0 for success, 1 if refused or failed, 2 for misuse, 3 if no controller responds.
//! 3. If the reader of stdout goes away, the command ends silently.
//! 4. `run` and `keys exec` exit with the exit code of the command that they run.
//! 5. No process that `dev` starts outlives it. If `dev` is killed, its controllers are killed too; its
//!    drones get SIGTERM, end their backends, and then end.

mod args;
mod commands;
mod common;
#[cfg(test)]
mod documented;
mod guesses;
mod help;
mod machine;
mod rollout;
mod spellings;

use args::{CONFIG_VARIABLE, Cli, Command};
use commands::keys::args::KeysCommand;
use commands::{
    backends, certs, cluster, connect, dev, doctor, drones, files, hosts, init, join, join_tokens, keys,
    leave, lock, machines, restore, run, snapshot, templates, tokens, upgrade,
};
use common::{CliError, Out};
use holdfast_api::Build;
use holdfast_client::{Client, RequestOptions};
use holdfast_files::{ClusterAccess, Members};
use holdfast_guard::{GUARD_ARGUMENT, Streams};
use std::process::ExitCode;

/// How long to retry if no controller is reachable. Shorter than `--timeout`, since probably none runs.
const ALL_UNREACHABLE_MS: u64 = 3_000;

fn main() -> ExitCode {
    // `holdfast run` supervises its command with a second process of this program, the guard. Check for that
    // mode first, so that the guard stays small and single-threaded.
    if std::env::args_os().nth(1).is_some_and(|argument| argument == GUARD_ARGUMENT) {
        return holdfast_guard::main(Streams::Passed);
    }
    if std::env::args_os().nth(1).is_some_and(|argument| argument == doctor::BACKEND_ARGUMENT) {
        return doctor::serve().unwrap_or_else(|error| CliError::io("serving", error).report());
    }
    Build::set_current(env!("CARGO_PKG_VERSION"), option_env!("HOLDFAST_COMMIT"));
    let cli = match args::read_on_this_machine() {
        Ok(cli) => cli,
        Err(error) => return CliError::from(error).report(),
    };
    holdfast_logging::start(&cli.log, cli.log_format);
    // Use a single thread: the children of `dev` get a signal when the thread that spawned them exits.
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return CliError::io("starting", error).report(),
    };
    let ended = runtime.block_on(run(cli));
    // Do not wait for threads: after an interrupted import or export, one may block on its pipe forever.
    runtime.shutdown_background();
    ended.unwrap_or_else(|error| error.report())
}

async fn run(cli: Cli) -> Result<ExitCode, CliError> {
    let out = Out { json: cli.json };
    let options = RequestOptions {
        deadline_ms: cli.timeout_ms,
        all_unreachable_ms: ALL_UNREACHABLE_MS.min(cli.timeout_ms),
        request_id: cli.request_id,
        ..RequestOptions::default()
    };
    let client = || {
        let tls = cli.access.tls()?;
        let client = match cli.access.token_file() {
            Some(file) => Client::with_token_file(&cli.controller, &tls, file)?,
            None => Client::with_tls(&cli.access.authorise(cli.controller.clone())?, &tls)?,
        };
        Ok::<_, CliError>(client.with_options(options.clone()))
    };
    let access = || {
        let controllers = cli.access.authorise(cli.controller.clone())?;
        Ok::<_, CliError>(ClusterAccess {
            tls: cli.access.tls()?,
            members: Members::new(&controllers),
            near: None,
        })
    };
    match cli.command {
        Command::Init(args) => init::run(args, options, &out).await,
        Command::Join(args) => join::run(args, options, &out).await,
        Command::Leave(args) => leave::run(args, options, &out).await,
        Command::Restore(args) => restore::run(args, options, &out).await,
        Command::Upgrade(args) => upgrade::run(&client()?, args, &out).await,
        Command::Machines(command) => machines::run(client, command, &options, &out).await,
        Command::JoinTokens(command) => join_tokens::run(&client()?, command, &out).await,
        Command::Dev(args) => dev::run(args, &cli.controller, options, &out).await,
        Command::Connect(args) => connect::run(&client()?, *args, &out).await,
        Command::Hosts(command) => hosts::run(&client()?, command, &out).await,
        Command::Keys(KeysCommand::Exec(args)) => return keys::exec::run(&client()?, args, &out).await,
        Command::Keys(KeysCommand::Show(key)) => return keys::show(&client()?, &key, &out).await,
        Command::Keys(command) => keys::run(&client()?, command, &out).await,
        Command::Templates(command) => templates::run(client, &access, command, &out).await,
        Command::Files(command) => files::run(client, &access, command, &out).await.map_err(files::plain),
        Command::Run(args) => return run::run(&client()?, args, &out).await,
        Command::Lock(command) => return lock::run(&client()?, command, &out).await,
        Command::Backends(command) => backends::run(&client()?, command, &out).await,
        Command::Drones(command) => drones::run(&client()?, command, &out).await,
        Command::Cluster(command) => cluster::run(&client()?, &cli.controller, command, &out).await,
        Command::Tokens(command) => tokens::run(&client()?, command, &out).await,
        Command::Snapshot(command) => snapshot::run(client, command, &out).await,
        Command::Certs(args) => certs::run(&args, &out),
        Command::Doctor(args) => {
            doctor::run(&client()?, &cli.controller, cli.access.ca.as_deref(), args, &out).await
        }
        Command::Completions { shell } => {
            let mut script = Vec::new();
            let mut command = holdfast_settings::command::<Cli>(CONFIG_VARIABLE);
            clap_complete::generate(shell, &mut command, "holdfast", &mut script);
            out.bytes(&script)
        }
        Command::ManPages { dir } => {
            let command = spellings::adapt(holdfast_settings::command::<Cli>(CONFIG_VARIABLE), &[]);
            clap_mangen::generate_to(command, &dir)
                .map_err(|error| CliError::io(format!("writing into {}", dir.display()), error))
        }
    }?;
    Ok(ExitCode::SUCCESS)
}
