//! Backends' last reported resource usage, kept only in the memory of their drone's controller.

use holdfast_api::http::BackendMetrics;
use holdfast_api::limits::BACKENDS_LISTED_MAX;
use holdfast_api::names::check_name;
use parking_lot::Mutex;
use serde_json::Value;
use std::collections::HashMap;
use std::sync::Arc;

/// Metrics by session and backend id.
type Figures = HashMap<String, HashMap<String, BackendMetrics>>;

#[derive(Debug, Clone, Default)]
pub struct BackendUsage(Arc<Mutex<Figures>>);

impl BackendUsage {
    /// Returns the metrics that `session` reported for `backend`. Pass the session of the backend's drone.
    pub fn of(&self, session: &str, backend: &str) -> Option<BackendMetrics> {
        self.0.lock().get(session)?.get(backend).cloned()
    }

    /// Returns a handle for the metrics of `session`. Dropping the handle removes them.
    pub fn enter(&self, session: &str) -> SessionUsage {
        SessionUsage { all: self.clone(), session: session.to_owned() }
    }
}

#[derive(Debug)]
pub struct SessionUsage {
    all: BackendUsage,
    session: String,
}

impl SessionUsage {
    /// Stores a backend's metrics. Ignores invalid ones, and backends beyond [`BACKENDS_LISTED_MAX`].
    pub fn record(&self, metrics: Value) {
        let Ok(metrics) = serde_json::from_value::<BackendMetrics>(metrics) else { return };
        let id = &metrics.backend_id;
        if check_name("backend_id", id).is_err() {
            return;
        }
        let mut all = self.all.0.lock();
        let own = all.entry(self.session.clone()).or_default();
        if own.len() < BACKENDS_LISTED_MAX || own.contains_key(id) {
            own.insert(id.clone(), metrics);
        }
    }

    pub fn forget(&self, backend: &str) {
        if let Some(own) = self.all.0.lock().get_mut(&self.session) {
            own.remove(backend);
        }
    }
}

impl Drop for SessionUsage {
    fn drop(&mut self) {
        self.all.0.lock().remove(&self.session);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_last_figures_are_kept_until_the_backend_or_the_session_ends() {
        let usage = BackendUsage::default();
        let session = usage.enter("s");
        let figures =
            |id: &str, bytes: u64| json!({"backend_id": id, "mem_used": bytes, "cpu_used": 5, "new": 1});
        for (id, bytes) in [("a", 1), ("a", 2), ("b", 3)] {
            session.record(figures(id, bytes));
        }
        session.record(json!({"mem_used": "x"}));
        session.record(figures(&"x".repeat(100_000), 4));
        assert_eq!(usage.0.lock()["s"].len(), 2, "ids are bounded");
        assert_eq!(usage.of("s", "a").map(|metrics| metrics.mem_used), Some(2));
        session.forget("a");
        assert_eq!((usage.of("s", "a"), usage.of("s", "b").is_some()), (None, true));
        drop(session);
        assert!(usage.0.lock().is_empty());
    }
}
