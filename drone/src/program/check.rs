//! `holdfast-drone check`: what a drone can guarantee on this machine, as JSON for `holdfast doctor`.

use crate::disk::data_id::{Machine, boot_id};
use crate::isolation::{check_firewall, check_isolation_defaults};
use crate::program::run::{ENGINE_KILLS_LOSS, SHARED_USER_LOSS};
use holdfast_guard::open_files::{BACKENDS_MAX, OpenFiles};
use holdfast_guard::{probe, processes};
use serde::Serialize;
use std::io::Write;
use std::process::ExitCode;

pub const CHECK_ARGUMENT: &str = "check";

/// The result of checking one guarantee, for a drone started by this user on this machine.
#[derive(Debug, Serialize)]
struct Finding {
    what: &'static str,
    is_good: bool,
    says: String,
}

pub fn check() -> ExitCode {
    let findings = [hidden_files(), containers(), isolation(), reboots(), open_files()];
    let findings = Vec::from_iter(findings.into_iter().chain(firewall()));
    let printed = serde_json::to_string(&findings)
        .map_err(std::io::Error::other)
        .and_then(|json| writeln!(std::io::stdout(), "{json}"));
    if printed.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn finding(what: &'static str, problem: Option<String>, good: &str) -> Finding {
    Finding { what, is_good: problem.is_none(), says: problem.unwrap_or_else(|| good.to_owned()) }
}

/// Tests, on a temporary directory, whether a drone here could hide its data directory from backends.
pub(crate) fn probe_isolation() -> std::io::Result<()> {
    let hidden = std::env::temp_dir().join(format!("holdfast-check-{}", std::process::id()));
    let shown = hidden.join("shown");
    let tried = std::fs::create_dir_all(&shown).and_then(|()| probe(&hidden, &shown));
    // Ignore errors: a leftover empty directory is harmless.
    let _ = std::fs::remove_dir_all(&hidden);
    tried
}

fn isolation() -> Finding {
    let problem = check_isolation_defaults().err().map(|refusal| refusal.to_string());
    finding("isolation", problem, "--isolate-backends works on this machine")
}

/// Returns a finding if a firewall blocks backends. Ignores errors, which the isolation check reports.
fn firewall() -> Option<Finding> {
    Some(Finding { what: "firewall", is_good: false, says: check_firewall().ok()?? })
}

fn hidden_files() -> Finding {
    let problem = probe_isolation().err().map(|error| {
        format!("({error}) run the drone as root with CAP_SYS_ADMIN; with --shared-user instead, {SHARED_USER_LOSS}")
    });
    finding("processes", problem, "backends can access neither the drone's files nor each other's")
}

fn containers() -> Finding {
    let may_kill = processes::may_signal_all().unwrap_or(false);
    let problem = (!may_kill).then(|| {
        format!("run the drone as root or with CAP_KILL; with --engine-kills instead, {ENGINE_KILLS_LOSS}")
    });
    finding("containers", problem, "they are killed at their deadlines even if the container engine hangs")
}

fn reboots() -> Finding {
    let is_certain = boot_id().is_ok_and(|boot_id| Machine::read(&boot_id).is_certain());
    let problem = (!is_certain).then(|| {
        "this machine can't be identified reliably (/etc/machine-id and the firmware's product UUID must be readable, and \
         the drone must not run in a container), so after a reboot the keys of its backends stay held until they expire"
            .to_owned()
    });
    finding(
        "reboots",
        problem,
        "after a reboot, the keys of its backends are freed as soon as the drone is back",
    )
}

fn open_files() -> Finding {
    let limit = OpenFiles::raise().map(|(_, after)| after);
    let problem = match &limit {
        Ok(limit) if limit.backends() >= BACKENDS_MAX => None,
        Ok(limit) => {
            Some(format!("{} are enough for {} backends: raise LimitNOFILE=", limit.soft, limit.backends()))
        }
        Err(error) => Some(format!("the limit can't be read: {error}")),
    };
    finding("open files", problem, "enough for 20,000 backends")
}
