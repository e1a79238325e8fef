//! Which cluster a client talks to, and when another one has replaced it. No IO in here.

use std::collections::HashMap;
use std::hash::{Hash, Hasher};
use std::sync::{Arc, OnceLock};

/// How long only another cluster must have responded before a client's calls fail, in milliseconds. Otherwise
/// one wrong server behind a load balancer would be enough.
const REPLACED_AFTER_MS: u64 = 2_000;

/// One cluster, whose id may not be known yet. Only clones are equal.
#[derive(Debug, Clone, Default)]
pub struct ClusterRef(Arc<OnceLock<String>>);

impl ClusterRef {
    pub(crate) fn named(id: &str) -> Self {
        Self(Arc::new(OnceLock::from(id.to_owned())))
    }

    /// The id, once a response has had one.
    pub fn id(&self) -> Option<&str> {
        self.0.get().map(String::as_str)
    }

    /// Whether a response with this id is from this cluster. The first id is taken as its own.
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

/// What has happened at each URL since the client's own cluster last responded.
#[derive(Debug, Default)]
pub(crate) struct Absence {
    /// The other cluster that responded there, or `None` if nothing did.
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

    /// Whether the cluster `id` has all configured URLs, and the client's own is at none that it knows.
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
