//! The drone's Prometheus metrics.

use crate::channels::event::Event;
use crate::files::FilesKeeper;
use holdfast_agent::Load;
use holdfast_api::{BackendStatus, DroneCondition};
use holdfast_metrics::Report;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot, watch};
use tracing::{info, warn};

/// Serves `/metrics` and `/ready`. A failure to bind is only logged, so that backends keep running.
pub async fn serve(
    address: SocketAddr,
    events: mpsc::Sender<Event>,
    condition: watch::Receiver<DroneCondition>,
    files: Option<Arc<FilesKeeper>>,
) {
    match TcpListener::bind(address).await {
        Ok(listener) => {
            info!(%address, "serves metrics");
            holdfast_metrics::serve(listener, || report(events.clone(), condition.clone(), files.clone()))
                .await;
        }
        Err(error) => warn!("cannot serve metrics: --metrics-listen {address}: {error}"),
    }
}

/// Collects the metrics from the event loop. Reports not ready if the loop has exited.
async fn report(
    events: mpsc::Sender<Event>,
    condition: watch::Receiver<DroneCondition>,
    files: Option<Arc<FilesKeeper>>,
) -> Report {
    let (answer, load) = oneshot::channel();
    let _ = events.send(Event::Measure(answer)).await;
    let mut metrics = Registry::with_prefix("holdfast_drone");
    let Ok(Load { is_connected, backends, lease_left_ms }) = load.await else {
        return Report { metrics, is_ready: false };
    };
    let help = "Whether there is a session with a controller";
    metrics.register("connected", help, ConstGauge::new(i64::from(is_connected)));
    let DroneCondition { problem, is_short_of_memory, files: store, .. } = condition.borrow().clone();
    if let Some((files, store)) = files.zip(store) {
        files.measure(&mut metrics, &store);
    }
    let help = "Whether the drone cannot write to its disks or reach its container engine";
    metrics.register("checks_failing", help, ConstGauge::new(i64::from(problem.is_some())));
    let help = "Whether the drone measures that its memory is running out";
    metrics.register("short_of_memory", help, ConstGauge::new(i64::from(is_short_of_memory)));
    let family = Family::<[(&str, &str); 1], Gauge>::default();
    for status in BackendStatus::ALL {
        let count = backends.get(&status).copied().unwrap_or(0);
        family.get_or_create(&[("status", status.as_str())]).set(count);
    }
    metrics.register("backends", "Backends of this drone that are not over", family);
    if let Some(left_ms) = lease_left_ms {
        let left = Duration::from_millis(u64::try_from(left_ms).unwrap_or(0));
        let help = "Time until the first backend is ended if no key is renewed any more";
        metrics.register("lease_left_seconds", help, ConstGauge::new(left.as_secs_f64()));
    }
    Report { metrics, is_ready: is_connected }
}
