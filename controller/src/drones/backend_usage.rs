//! Backends' last reported resource usage. It is only in the memory of the controller with the session.

use holdfast_api::http::BackendMetrics;
use holdfast_api::limits::BACKENDS_LISTED_MAX;
use holdfast_api::names::check_name;
use parking_lot::Mutex;
use serde_json::Value;
use std::collections::HashMap;
use std::sync::Arc;

/// By the session that sent them, and by backend.
type Figures = HashMap<String, HashMap<String, BackendMetrics>>;

/// The last figures of each backend. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct BackendUsage(Arc<Mutex<Figures>>);

impl BackendUsage {
    /// `session` is that of the backend's drone: what other drones say of it does not count.
    pub fn of(&self, session: &str, backend: &str) -> Option<BackendMetrics> {
        self.0.lock().get(session)?.get(backend).cloned()
    }

    /// The part of one session, whose figures are forgotten with it.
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
    /// Keeps a drone's message, unless it is not understood; for at most [`BACKENDS_LISTED_MAX`] backends.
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

    /// The backend has ended.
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
