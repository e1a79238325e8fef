use super::records::{KeyRules, StartQueue};
use crate::templates::TemplateReads;
use easy_ext::ext;
use holdfast_tables::{ReadState, StateError, Table, View, damaged, key_of, row_keys};
use holdfast_types::{KeyConfig, KeyName};

#[ext(KeptReads)]
pub impl<R: ReadState> View<R> {
    fn key_rules(&self, key: KeyName) -> Result<KeyRules, StateError> {
        Ok(self.read(Table::KeyRules, &row_keys::key(key))?.unwrap_or_default())
    }

    /// Returns up to `limit` kept or suspended keys. `after` is the row key of the previous page's last key.
    fn keys_with_rules(&self, after: &[u8], limit: usize) -> Result<Vec<(KeyConfig, KeyRules)>, StateError> {
        let start = row_keys::after(after.to_vec());
        let mut found: Vec<(KeyConfig, KeyRules)> =
            self.records(Table::KeyRules, &start, None, limit, key_of)?;
        for (key, rules) in &mut found {
            key.tag = rules.keep.as_ref().map(|keep| keep.tag.clone()).unwrap_or_default();
        }
        Ok(found)
    }

    fn queued_templates(&self, queue: StartQueue) -> Result<Vec<String>, StateError> {
        let (mut found, mut start) = (Vec::new(), Vec::new());
        while let Some((entry, _)) = self.0.scan(queue.table(), &start, None, 1)?.pop() {
            let (template, _) = split_due_start(&entry)?;
            start = [template.as_bytes(), &[1]].concat();
            found.push(template.to_owned());
        }
        Ok(found)
    }

    /// Counts, up to `limit`, the free and unsuspended keys that an operator keeps with `template`. Keys that
    /// wait for the template's next version do not count.
    fn count_queued_keys(&self, template: &str, limit: usize) -> Result<usize, StateError> {
        let end = queue_end(self, template)?;
        Ok(self.0.scan(Table::DueStarts, &row_keys::pair(template, ""), Some(&end), limit)?.len())
    }

    /// Returns up to `limit` keys of `template` that are due to start. `version` is its current version.
    fn due_keys(
        &self,
        queue: StartQueue,
        template: &str,
        version: u64,
        now_ms: u64,
        limit: usize,
    ) -> Result<Vec<KeyConfig>, StateError> {
        let end = row_keys::due_start(template, version, now_ms.saturating_add(1), &[])
            .min(queue_end(self, template)?);
        let mut found = Vec::new();
        for (entry, _) in self.0.scan(queue.table(), &row_keys::pair(template, ""), Some(&end), limit)? {
            let (_, key) = split_due_start(&entry)?;
            // Skip a key that an entry has stopped keeping since the scan.
            if let Some(keep) = self.key_rules(key)?.keep {
                found.push(key.with_tag(keep.tag));
            }
        }
        Ok(found)
    }
}

fn split_due_start(entry: &[u8]) -> Result<(&str, KeyName<'_>), StateError> {
    row_keys::split_due_start(entry).ok_or_else(|| damaged("an entry of due_starts"))
}

/// Returns the row key that ends a template's queued starts, excluding those that await its next version.
fn queue_end(view: &View<impl ReadState>, template: &str) -> Result<Vec<u8>, StateError> {
    let next = view.template(template)?.map_or(u64::MAX, |current| current.version.saturating_add(1));
    Ok(row_keys::due_start(template, next, 0, &[]))
}
