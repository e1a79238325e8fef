//! Reads from drones: a key's output of the last week, a backend's last readiness or liveness check, and the
//! large files that slow down saving a backend's directory.

use crate::client::{Client, OutputStream, key_query};
use crate::error::ClientError;
use crate::transport::Call;
use holdfast_api::output::{KeyOutput, KeyOutputs, LastProbe, SlowFiles};

/// Timeout of one attempt. It exceeds the 10 s that the controller waits for the drones.
const ATTEMPT_MS: u64 = 15_000;

impl Client {
    /// Lists a key's backends whose output can be read, including backends that the cluster has forgotten.
    pub async fn key_outputs(&self, name: &str, namespace: &str) -> Result<KeyOutputs, ClientError> {
        let query = key_query(name, namespace);
        let call = Call { attempt_ms: ATTEMPT_MS, query, ..self.get(["ctrl", "key", "outputs"]) };
        self.transport.run(&call, self.options()).await?.json()
    }

    /// Gets the last `tail` lines of a backend that [`Self::key_outputs`] has listed for this key.
    pub async fn key_output(
        &self,
        name: &str,
        namespace: &str,
        listed: &KeyOutput,
        tail: usize,
    ) -> Result<OutputStream, ClientError> {
        let Some(archive) = listed.archive else { return self.logs(&listed.backend, tail, false).await };
        let mut query = key_query(name, namespace);
        query.extend([
            ("archive", archive.to_string()),
            ("fencing_token", listed.fencing_token.to_string()),
            ("tail", tail.to_string()),
        ]);
        self.open_output(Call { query, ..self.get(["ctrl", "key", "output"]) }).await
    }

    /// Gets the result of a running backend's last readiness or liveness probe, in human-readable form.
    pub async fn last_probe(&self, backend: &str) -> Result<Option<String>, ClientError> {
        let response: LastProbe = self.fetch(["ctrl", "b", backend, "probe"], Vec::new()).await?;
        Ok(response.last_probe)
    }

    /// Names the large files that a running backend's last save had to read, in human-readable form.
    pub async fn slow_files(&self, backend: &str) -> Result<Option<String>, ClientError> {
        let response: SlowFiles = self.fetch(["ctrl", "b", backend, "slow-files"], Vec::new()).await?;
        Ok(response.slow_files)
    }
}
