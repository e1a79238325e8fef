//! Throttles the starts of backends, by namespace.

use super::agent_link::AgentLink;
use super::{BackendSpec, Runtime};
use holdfast_agent::Observation;
use holdfast_files::{Load, ThrottlePermit};
use std::sync::Arc;

/// Runs a backend once its namespace gets a permit from the drone's limit on concurrent starts. The permit is
/// released when the backend has started, or after a short time.
pub(crate) async fn run_throttled(runtime: Arc<dyn Runtime>, spec: BackendSpec, agent: AgentLink) {
    let mut permit = tokio::select! {
        biased;
        permit = ThrottlePermit::take(&spec.key.namespace, Load::Start) => Some(permit),
        () = agent.end_requested() => return agent.tell(Observation::Gone).await,
        never = agent.acknowledge_renewals() => match never {},
    };
    let (relayed, forward) = agent.relay(|| drop(permit.take()));
    tokio::join!(runtime.run(spec, relayed), forward);
}
