//! The command that runs under a key in `bench takeover`, and what its output proves.
//!
//! Each command appends the time of its start and the present time to the file of its key. All hosts are network namespaces of
//! one machine, so all commands read the same `CLOCK_BOOTTIME`.

use crate::child::Server;
use crate::problem::{During, Result, problem};
use holdfast_tests::harness::{SHORT, boot_ms, command};
use holdfast_tests::hosts::Network;
use nix::sys::signal::Signal;
use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Time between two lines of a command.
const BEAT_EVERY: Duration = Duration::from_millis(50);
/// A command that has written nothing for so long has ended, in milliseconds.
pub const SILENT_MS: u64 = 1_000;

/// Writes lines until a signal ends the process. SIGTERM does so at once.
pub fn beat(path: &Path) -> Result<()> {
    let first_ms = boot_ms();
    let mut file = OpenOptions::new().create(true).append(true).open(path).during(path.display())?;
    loop {
        file.write_all(format!("{first_ms} {}\n", boot_ms()).as_bytes()).during(path.display())?;
        std::thread::sleep(BEAT_EVERY);
    }
}

/// Sleeps until `CLOCK_BOOTTIME` reads `at_ms`.
pub async fn sleep_until_ms(at_ms: u64) {
    sleep(Duration::from_millis(at_ms.saturating_sub(boot_ms()))).await;
}

/// Returns the middle of part number `run` of an interval that is cut into `runs` equal parts.
pub fn phase_ms(interval_ms: u64, run: u16, runs: u16) -> u64 {
    interval_ms * (2 * u64::from(run) + 1) / (2 * u64::from(runs))
}

/// Makes a command for a host, with none of the caller's settings and proxies.
pub fn command_at(net: &Network, host: usize, program: &Path) -> std::process::Command {
    let mut command = command(program, Some(&net.namespace(host)));
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    command
}

/// The time in which one command ran.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Life {
    pub first_ms: u64,
    pub last_ms: u64,
}

fn lives(text: &str) -> Vec<Life> {
    let parse = |line: &str| {
        let (first, now) = line.strip_suffix('\n')?.split_once(' ')?;
        Some((first.parse::<u64>().ok()?, now.parse::<u64>().ok()?))
    };
    let mut last = BTreeMap::new();
    last.extend(text.split_inclusive('\n').filter_map(parse));
    last.into_iter().map(|(first_ms, last_ms)| Life { first_ms, last_ms }).collect()
}

/// The file of one key.
pub struct Beats {
    pub key: String,
    path: PathBuf,
}

impl Beats {
    /// Names the file of a key. `dir` should be in memory, so that no sync of a server delays a line.
    pub fn new(dir: &Path, key: String) -> Self {
        Self { path: dir.join(&key), key }
    }

    /// Returns the command that writes to this file.
    pub fn command(&self) -> Result<[String; 3]> {
        let this = std::env::current_exe().during("the path of this program")?;
        Ok([this.display().to_string(), "beat".to_owned(), self.path.display().to_string()])
    }

    /// Starts that command on a host under a wrapper, which is a program and its arguments.
    pub fn wrap(&self, net: &Network, host: usize, wrapper: &[String]) -> Result<Server> {
        let (program, args) = wrapper.split_first().during("an empty wrapper")?;
        let mut command = command_at(net, host, Path::new(program));
        command.args(args).args(self.command()?);
        Server::start(command, self.path.with_extension(format!("{host}.log")), Signal::SIGKILL)
    }

    /// Returns the commands that have run, in the order of their starts.
    pub fn lives(&self) -> Vec<Life> {
        lives(&std::fs::read_to_string(&self.path).unwrap_or_default())
    }

    /// Waits for the first command, and returns the time of its start.
    pub async fn started(&self) -> Result<u64> {
        let end = Instant::now() + SHORT;
        while Instant::now() < end {
            if let Some(life) = self.lives().first() {
                return Ok(life.first_ms);
            }
            sleep(BEAT_EVERY).await;
        }
        problem(format!("no command of the key {} has started within {SHORT:?}", self.key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interleaved_lines_are_two_lives_and_half_a_line_is_none() {
        let expected = [Life { first_ms: 10, last_ms: 110 }, Life { first_ms: 70, last_ms: 120 }];
        assert_eq!(lives("10 10\n10 60\n70 70\n10 110\n70 120\n10 1"), expected);
    }

    #[test]
    fn phases_cover_the_interval() {
        assert_eq!([0, 1, 19].map(|run| phase_ms(1_000, run, 20)), [25, 75, 975]);
    }
}
