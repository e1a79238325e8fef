//! Tracks which cluster a client talks to, and detects when another has replaced it. Does no IO.

use std::collections::HashMap;
use std::hash::{Hash, Hasher};
use std::sync::{Arc, OnceLock};

/// How long after another cluster first responds a client may conclude that its own was replaced, and fail
/// its calls. The delay keeps one wrong server behind a load balancer from causing that.
const REPLACED_AFTER_MS: u64 = 2_000;

/// A handle to one cluster, whose id may not be known yet. Equality is by identity, not by id.
#[derive(Debug, Clone, Default)]
pub struct ClusterRef(Arc<OnceLock<String>>);

impl ClusterRef {
    pub(crate) fn named(id: &str) -> Self {
        Self(Arc::new(OnceLock::from(id.to_owned())))
    }

    /// Returns the cluster's id, once a response has named it.
    pub fn id(&self) -> Option<&str> {
        self.0.get().map(String::as_str)
    }

    /// Returns whether `id` is this cluster's id. The first id seen is adopted.
    pub fn accepts(&self, id: &str) -> bool {
        self.0.get_or_init(|| id.to_owned()) == id
    }
}

impl PartialEq for ClusterRef {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for ClusterRef {}

impl Hash for ClusterRef {
    fn hash<H: Hasher>(&self, state: &mut H) {
        Arc::as_ptr(&self.0).hash(state);
    }
}

/// The evidence that a client's cluster was replaced: what each URL answered since that cluster last did.
#[derive(Debug, Default)]
pub(crate) struct Absence {
    /// For each URL, the id of the other cluster that responded, or `None` if nothing responded.
    found: HashMap<String, Option<String>>,
    first_other_ms: Option<u64>,
}

impl Absence {
    pub(crate) fn found_nothing(&mut self, url: &str) {
        self.found.insert(url.to_owned(), None);
    }

    pub(crate) fn found_other(&mut self, url: &str, id: &str, now_ms: u64) {
        self.found.insert(url.to_owned(), Some(id.to_owned()));
        self.first_other_ms.get_or_insert(now_ms);
    }

    pub(crate) fn has_found_other(&self) -> bool {
        self.first_other_ms.is_some()
    }

    /// Returns whether cluster `id` has replaced ours: it responds at all `configured` URLs, and our own
    /// cluster responds at none of the `known` ones.
    pub(crate) fn is_replaced_by(
        &self,
        id: &str,
        configured: &[String],
        known: &[String],
        now_ms: u64,
    ) -> bool {
        self.first_other_ms.is_some_and(|first_ms| now_ms >= first_ms + REPLACED_AFTER_MS)
            && configured.iter().all(|url| self.found.get(url).is_some_and(|it| it.as_deref() == Some(id)))
            && known.iter().all(|url| self.found.contains_key(url))
    }
}
