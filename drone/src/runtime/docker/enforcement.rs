//! Checks that the engine has applied a container's resource limits.
//!
//! An engine drops the limits that the kernel cannot enforce, and creates the container anyway. Docker warns
//! only in free text and Podman not at all, so the drone compares the container with its request.

use bollard::models::HostConfig;
use holdfast_api::FieldError;
use holdfast_guard::SWAP_NOT_COUNTED;
use std::fmt::Display;

const MEMORY: &str = "executable.resource_limits.memory_limit_bytes";
const CPU_PERCENT: &str = "executable.resource_limits.cpu_period_percent";
const CPU_PERIOD: &str = "executable.resource_limits.cpu_period";
const PROCESSES: &str = "the limit of --isolate-backends on processes";

pub(super) fn refusal(limit: &'static str, why: impl Display) -> FieldError {
    FieldError::new(limit, format!("cannot be enforced on this drone: {why}"))
}

/// Fails if `applied` lacks a limit of `asked`. The process limit is required only if `is_isolated`.
pub(super) fn check(
    asked: &HostConfig,
    applied: &HostConfig,
    is_isolated: bool,
    has_swap: bool,
) -> Result<(), FieldError> {
    let discarded = |controller| {
        format!("its engine has discarded it; the engine needs the cgroup controller `{controller}`")
    };
    for (limit, asked, applied, why) in [
        (MEMORY, asked.memory, applied.memory, discarded("memory")),
        (MEMORY, asked.memory_swap.filter(|_| has_swap), applied.memory_swap, SWAP_NOT_COUNTED.to_owned()),
        (CPU_PERCENT, asked.cpu_quota, applied.cpu_quota, discarded("cpu")),
        (CPU_PERIOD, asked.cpu_period, applied.cpu_period, discarded("cpu")),
        (PROCESSES, asked.pids_limit.filter(|_| is_isolated), applied.pids_limit, discarded("pids")),
    ] {
        if asked.is_some() && asked != applied {
            return Err(refusal(limit, why));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swap_counts_only_where_there_is_some_and_processes_only_with_isolation() {
        let asked = HostConfig {
            memory: Some(7),
            memory_swap: Some(7),
            pids_limit: Some(9),
            ..HostConfig::default()
        };
        let applied = HostConfig { memory_swap: Some(-1), pids_limit: None, ..asked.clone() };
        assert_eq!(check(&asked, &asked, true, true), Ok(()));
        assert_eq!(check(&asked, &applied, false, false), Ok(()));
        assert_eq!(check(&asked, &applied, false, true), Err(refusal(MEMORY, SWAP_NOT_COUNTED)));
        assert_eq!(check(&asked, &applied, true, false).unwrap_err().field, PROCESSES);
    }
}
