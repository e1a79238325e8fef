//! Copies many keys from one store to another, for `files backup`, `move` and `take-over --from`.

use super::source::SourceKey;
use crate::common::format::{count, key};
use crate::common::{CliError, failed, progress};
use futures::{StreamExt, stream};
use holdfast_files::Store;

const KEYS_AT_ONCE: usize = 8;
const NAMED_MAX: usize = 20;

#[derive(Debug, Default)]
pub(super) struct Failures(Vec<String>);

impl Failures {
    pub(super) fn add(&mut self, namespace: &str, name: &str, why: &str) {
        self.0.push(format!("\n- {}: {why}", key(namespace, name)));
    }

    /// Fails if any key has failed. `what` begins the message, as in "cannot copy".
    pub(super) fn check(mut self, what: &str, advice: &str) -> Result<(), CliError> {
        if self.0.is_empty() {
            return Ok(());
        }
        self.0.sort_unstable();
        let keys = count(self.0.len() as u64, "key");
        if self.0.len() > NAMED_MAX {
            let more = format!("\n- and {} more", self.0.len() - NAMED_MAX);
            self.0.truncate(NAMED_MAX);
            self.0.push(more);
        }
        Err(failed!("{what} {keys}:{}\n{advice}", self.0.concat()))
    }
}

/// Runs `copy` for several keys at a time, under the progress label `doing`. A failure stops no other key.
pub(super) async fn each_key<'a, T, F: Future<Output = Result<T, CliError>>>(
    doing: &str,
    keys: &'a [SourceKey],
    copy: impl Fn(&'a SourceKey) -> F,
) -> (Vec<(&'a SourceKey, T)>, Failures) {
    let bar = progress::keys(doing, keys.len() as u64);
    let copies = keys.iter().map(|key| {
        let copied = copy(key);
        async move { (key, copied.await) }
    });
    let mut copies = stream::iter(copies).buffer_unordered(KEYS_AT_ONCE);
    let mut done = Vec::new();
    let mut failures = Failures::default();
    while let Some((key, copied)) = copies.next().await {
        match copied {
            Ok(copied) => done.push((key, copied)),
            Err(error) => failures.add(&key.namespace, &key.name, &error.to_string()),
        }
        bar.inc(1);
    }
    (done, failures)
}

/// Writes the owner records (cluster id, epoch) that `target` lacks. This creates a missing `file://` store.
pub(super) async fn copy_claims(claims: &[(String, u64)], target: &Store) -> Result<(), CliError> {
    let present = target.claims().await?;
    for (cluster_id, epoch) in claims.iter().filter(|claim| !present.contains(claim)) {
        target.claim(cluster_id, *epoch).await?;
    }
    Ok(())
}
