//! Throttles the starts of backends, by namespace.

use super::watcher::{acknowledge_renewals, end_requested, tell};
use super::{BackendSpec, Runtime};
use holdfast_agent::{Desired, DroneClock, Observation};
use holdfast_files::{Load, ThrottlePermit};
use std::sync::Arc;
use tokio::sync::{mpsc, watch};

/// Like [`Runtime::run`], but first waits its turn among concurrent starts. No start keeps its turn long.
pub(crate) async fn run_throttled(
    runtime: Arc<dyn Runtime>,
    clock: DroneClock,
    spec: BackendSpec,
    desired: watch::Receiver<Desired>,
    observations: mpsc::Sender<Observation>,
) {
    let mut permit = tokio::select! {
        biased;
        permit = ThrottlePermit::take(&spec.key.namespace, Load::Start) => Some(permit),
        () = end_requested(desired.clone()) => return tell(&observations, Observation::Gone).await,
        never = acknowledge_renewals(desired.clone(), clock, &observations) => match never {},
    };
    let (sender, mut observed) = mpsc::channel(observations.max_capacity());
    let pass_on = async {
        while let Some(observation) = observed.recv().await {
            let is_last = matches!(observation, Observation::Gone | Observation::MayBeLeft);
            permit.take_if(|_| observation == Observation::Started);
            tell(&observations, observation).await;
            if is_last {
                break;
            }
        }
    };
    tokio::join!(runtime.run(spec, desired, sender), pass_on);
}
