//! Benchmarks of Holdfast beside etcd, ZooKeeper and Consul. `bench --help` lists the commands.
//!
//! This crate is unpublished test code, and its items may change.
//!
//! What each row means, and why it is fair, is said where it is measured ([`holdfast`], [`etcd`], [`zookeeper`])
//! and in `tests/bench/README.md`.

mod beats;
mod chart;
mod child;
mod compare;
mod disk;
mod etcd;
mod failover;
mod holdfast;
mod load;
mod place;
mod plot;
mod problem;
mod report;
mod results;
mod summary;
mod takeover;
mod usage;
mod zookeeper;

use clap::Parser;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use problem::{During, Result};
use std::process::ExitCode;

#[derive(Debug, Parser)]
#[command(
    name = "bench",
    about = "Benchmarks of Holdfast; see tests/bench/README.md",
    args_override_self = true
)]
enum Command {
    /// Measure Holdfast, etcd and ZooKeeper in turn.
    Compare(compare::Options),
    /// Lose the leader in five ways and time the pause of writes, also of etcd.
    Failover(failover::Options),
    /// Fail the holder of a lock in four ways; time the overlap and the successor, also of etcd and Consul.
    Takeover(takeover::Options),
    /// Append the time to a file until a signal arrives. The command that `takeover` runs under a key.
    #[command(hide = true)]
    Beat { file: std::path::PathBuf },
}

/// Allows as many open files as the hard limit does: a thousand drones are a thousand sockets here and in a controller,
/// which inherits the limit.
fn raise_open_files() {
    // If this fails, the run says which socket could not be opened.
    if let Ok((_, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard, hard);
    }
}

fn run(command: Command) -> Result<()> {
    // One thread for the load, because the cores are the servers'.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().during("the runtime")?;
    runtime.block_on(async {
        match command {
            Command::Compare(options) => compare::run(&options).await,
            Command::Failover(options) => failover::run(&options).await,
            Command::Takeover(options) => takeover::run(&options).await,
            Command::Beat { file } => beats::beat(&file),
        }
    })
}

fn main() -> ExitCode {
    raise_open_files();
    match run(Command::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(problem) => {
            eprintln!("bench: {problem}");
            ExitCode::FAILURE
        }
    }
}
