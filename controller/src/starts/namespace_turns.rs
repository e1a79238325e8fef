//! Lets namespaces take turns among the keys that wait to be started from one template.
//!
//! Such a queue is sorted by time, so one namespace can fill its front. The leader therefore also walks
//! through the rest, a little in each pass, and remembers a few keys of each namespace that it finds.

use holdfast_api::KeyConfig;
use holdfast_state::kept::{KeptReads, StartQueue};
use holdfast_tables::{ReadState, StateError, View, row_keys};
use holdfast_types::KeyName;
use rand::RngExt;
use rand::seq::{IteratorRandom, SliceRandom};
use std::collections::BTreeMap;

const WALKED_MAX: usize = 4_096;
const NAMESPACES_MAX: usize = 4_096;
const KEYS_PER_NAMESPACE_MAX: usize = 8;
/// How many namespaces each pass picks at random from those whose keys wait further back in the queue.
const DRAWN_MAX: usize = 16;

/// Selects the due keys of one template in one queue.
pub struct DueRange<'a> {
    pub queue: StartQueue,
    pub template: &'a str,
    pub version: u64,
    pub now_ms: u64,
}

#[derive(Debug, Default)]
pub struct NamespaceTurns {
    cursor: Vec<u8>,
    /// Remembered queue entries, by namespace. They may have left the queue since.
    found: BTreeMap<String, Vec<Vec<u8>>>,
}

impl NamespaceTurns {
    /// Returns up to `limit` due keys, round-robin by namespace, from the `front` and `rest` of a queue.
    pub fn mix<R: ReadState>(
        &mut self,
        view: &View<R>,
        rest: Option<DueRange<'_>>,
        front: Vec<KeyConfig>,
        limit: usize,
        rng: &mut impl RngExt,
    ) -> Result<Vec<KeyConfig>, StateError> {
        let mut by_namespace = BTreeMap::<String, Vec<KeyConfig>>::new();
        for key in front {
            by_namespace.entry(key.namespace.clone()).or_default().push(key);
        }
        if let Some(range) = rest {
            self.walk(view, &range)?;
            let behind = self.found.keys().filter(|namespace| !by_namespace.contains_key(*namespace));
            for namespace in behind.cloned().sample(rng, DRAWN_MAX) {
                let keys = self.still_due(view, range.queue, &namespace)?;
                by_namespace.insert(namespace, keys);
            }
        }
        let mut lists: Vec<_> = by_namespace.into_values().map(Vec::into_iter).collect();
        lists.shuffle(rng);
        let mut mixed = Vec::new();
        while !lists.is_empty() {
            lists.retain_mut(|keys| keys.next().map(|key| mixed.push(key)).is_some());
        }
        mixed.truncate(limit);
        Ok(mixed)
    }

    fn walk<R: ReadState>(&mut self, view: &View<R>, range: &DueRange<'_>) -> Result<(), StateError> {
        let start = std::mem::take(&mut self.cursor).max(row_keys::pair(range.template, ""));
        let end = row_keys::due_start(range.template, range.version, range.now_ms.saturating_add(1), &[]);
        if start >= end {
            return Ok(());
        }
        let mut entries = view.0.scan(range.queue.table(), &start, Some(&end), WALKED_MAX + 1)?;
        if entries.len() > WALKED_MAX {
            self.cursor = entries.pop().unwrap_or_default().0;
        }
        for (entry, _) in &entries {
            let Some((_, KeyName { namespace, .. })) = row_keys::split_due_start(entry) else { continue };
            if let Some(known) = self.found.get_mut(namespace) {
                if known.len() < KEYS_PER_NAMESPACE_MAX && !known.contains(entry) {
                    known.push(entry.clone());
                }
            } else if self.found.len() < NAMESPACES_MAX {
                self.found.insert(namespace.to_owned(), vec![entry.clone()]);
            }
        }
        Ok(())
    }

    /// Forgets the entries of a namespace that have left the queue, and returns the keys of the others.
    fn still_due<R: ReadState>(
        &mut self,
        view: &View<R>,
        queue: StartQueue,
        namespace: &str,
    ) -> Result<Vec<KeyConfig>, StateError> {
        let mut due = Vec::new();
        for entry in self.found.remove(namespace).unwrap_or_default() {
            if let Some((_, key)) = row_keys::split_due_start(&entry)
                && view.0.get(queue.table(), &entry)?.is_some()
                && let Some(keep) = view.key_rules(key)?.keep
            {
                due.push(key.with_tag(keep.tag));
                self.found.entry(namespace.to_owned()).or_default().push(entry);
            }
        }
        Ok(due)
    }
}
