//! Converts the engine's resource statistics of a container to Plane's `BackendMetrics`.

use super::engine::Engine;
use crate::runtime::agent_link::AgentLink;
use bollard::Docker;
use bollard::models::ContainerStatsResponse;
use bollard::query_parameters::StatsOptionsBuilder;
use futures::StreamExt;
use holdfast_api::http::BackendMetrics;
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};

const METRICS_INTERVAL: Duration = Duration::from_secs(30);
const METRICS_FIRST: Duration = Duration::from_secs(5);
/// Limit on concurrent statistics requests, over all containers.
pub(super) const REQUESTS_MAX: usize = 4;
/// Timeout for one statistics request. After a failure, the next attempt waits for the usual interval.
const REQUEST_MAX: Duration = Duration::from_secs(10);

/// The CPU counters of the previous sample, in nanoseconds.
#[derive(Debug, Clone, Copy, Default)]
struct Counters {
    used: u64,
    system: u64,
}

/// Reports a container's resource usage periodically while it runs. Never returns.
pub(super) async fn report_usage(
    engine: &Engine,
    permits: &Semaphore,
    (backend, container): (&str, &str),
    mut is_running: watch::Receiver<bool>,
    agent: &AgentLink,
) -> ! {
    // The first sample is only the baseline for the CPU counters.
    let mut last = None;
    loop {
        if is_running.wait_for(|is_running| *is_running).await.is_err() {
            std::future::pending::<!>().await;
        }
        let next = sleep(if last.is_none() { METRICS_FIRST } else { METRICS_INTERVAL });
        if let Some(docker) = engine.client()
            && let Some(stats) = ask(&docker, permits, container).await
            && *is_running.borrow()
            && let Some((metrics, counters)) = metrics(backend, &stats, last.unwrap_or_default())
            && last.replace(counters).is_some()
        {
            agent.offer_metrics(metrics);
        }
        next.await;
    }
}

async fn ask(docker: &Docker, permits: &Semaphore, container: &str) -> Option<ContainerStatsResponse> {
    let _permit = permits.acquire().await.ok()?;
    // Request a single sample, so that the engine does not wait a second for another.
    let options = StatsOptionsBuilder::new().stream(false).one_shot(true).build();
    let mut answers = docker.stats(container, Some(options));
    timeout(REQUEST_MAX, answers.next()).await.ok()??.ok()
}

/// Returns the message and the counters for the next call, or `None` if the container has ended.
fn metrics(
    backend: &str,
    stats: &ContainerStatsResponse,
    last: Counters,
) -> Option<(BackendMetrics, Counters)> {
    let memory = stats.memory_stats.as_ref()?;
    let usage = memory.usage?;
    let details = memory.stats.clone().unwrap_or_default();
    // cgroup v1 includes child cgroups only in the `total_` figures.
    let figure = |name: &str| details.get(&format!("total_{name}")).or_else(|| details.get(name)).copied();
    let sum = |names: &[&str]| names.iter().filter_map(|name| figure(name)).fold(0, u64::saturating_add);
    let total = if figure("anon").is_some() {
        sum(&["anon", "file", "kernel_stack", "sock", "slab"])
    } else {
        sum(&["rss", "cache"])
    };
    let cpu = stats.cpu_stats.as_ref()?;
    let now = Counters {
        used: cpu.cpu_usage.as_ref()?.total_usage?,
        system: cpu.system_cpu_usage.unwrap_or_default(),
    };
    let metrics = BackendMetrics {
        backend_id: backend.to_owned(),
        mem_used: usage.saturating_sub(figure("inactive_file").unwrap_or_default()),
        mem_total: total,
        mem_active: sum(&["active_anon", "active_file"]),
        mem_inactive: sum(&["inactive_anon", "inactive_file"]),
        mem_unevictable: sum(&["unevictable"]),
        mem_limit: memory.limit.unwrap_or_default(),
        cpu_used: now.used.saturating_sub(last.used),
        sys_cpu: now.system.saturating_sub(last.system),
    };
    Some((metrics, now))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn stats(memory: serde_json::Value) -> ContainerStatsResponse {
        let cpu = json!({"cpu_usage": {"total_usage": 1_500}, "system_cpu_usage": 90_000});
        serde_json::from_value(json!({"memory_stats": memory, "cpu_stats": cpu})).unwrap()
    }

    #[test]
    fn both_versions_of_control_groups_are_read() {
        let v1 = stats(json!({"usage": 1_000, "limit": 9_000, "stats": {
            "inactive_file": 1, "total_inactive_file": 100, "total_active_file": 20, "total_active_anon": 300,
            "total_inactive_anon": 50, "total_unevictable": 7, "total_rss": 350, "total_cache": 120,
        }}));
        let last = Counters { used: 1_000, system: 80_000 };
        let (metrics_v1, now) = metrics("ba", &v1, last).unwrap();
        let expected = BackendMetrics {
            backend_id: "ba".to_owned(),
            mem_used: 900,
            mem_total: 470,
            mem_active: 320,
            mem_inactive: 150,
            mem_unevictable: 7,
            mem_limit: 9_000,
            cpu_used: 500,
            sys_cpu: 10_000,
        };
        assert_eq!(metrics_v1, expected);
        assert_eq!((now.used, now.system), (1_500, 90_000));
        let v2 = stats(json!({"usage": 1_000, "limit": 9_000, "stats": {
            "inactive_file": 100, "active_file": 20, "active_anon": 300, "inactive_anon": 50, "unevictable": 7,
            "anon": 350, "file": 100, "kernel_stack": 10, "sock": 5, "slab": 5,
        }}));
        assert_eq!(metrics("ba", &v2, last).unwrap().0, expected);
    }

    #[test]
    fn a_container_that_has_ended_has_no_metrics() {
        assert!(metrics("ba", &stats(json!({})), Counters::default()).is_none());
    }
}
