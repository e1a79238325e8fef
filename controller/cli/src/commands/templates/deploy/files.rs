//! Tracks the saves of the key on which a deploy tests a new version. If that version never becomes ready,
//! the cluster restores the key's files. For other failures, the deploy names the save from before the test.

use crate::common::format::{named, shell_word};
use crate::common::saves::described;
use crate::rollout::{POLL, RETRY, Restarter};
use holdfast_api::files::{FilesInfo, FilesState, Save, SaveId, SaveKind};
use holdfast_api::http::BackendInfo;
use holdfast_api::{BackendStatus, KeyConfig};
use holdfast_client::{Client, ClientError};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long to wait for a key's old backend to end and save its files before the key tries a new version.
const SAVE_WAIT: Duration = Duration::from_secs(120);
/// Timeout for the file restore after a trial. It slightly exceeds the cluster's own timeout for that.
const RESTORE_WAIT: Duration = Duration::from_secs(130);

pub(super) struct TrialFiles {
    key: KeyConfig,
    pub(super) version: u64,
    /// The key's saves seen so far, remembered because a crash loop can push them out of the key's history.
    saves: BTreeMap<SaveId, Save>,
    /// The most recently returned advice, kept to avoid repeating it.
    advised: Option<String>,
}

impl TrialFiles {
    pub(super) fn new(key: KeyConfig, version: u64) -> Self {
        Self { key, version, saves: BTreeMap::new(), advised: None }
    }

    /// Records the key's last save. Returns `None` if it has no files, and ignores errors likewise.
    async fn poll(&mut self, client: &Client) -> Option<FilesInfo> {
        let info = client.files(&self.key.name, &self.key.namespace).await.ok()?;
        self.saves.extend(info.head.map(|head| (head.id, head)));
        Some(info)
    }

    pub(super) async fn problem(&mut self, client: &Client) -> Option<String> {
        self.poll(client).await?.problem
    }

    /// Waits until the key has a backend again, which takes longer while its files are being restored.
    pub(super) async fn wait_for_restore(&mut self, restarter: &Restarter<'_>) -> Result<(), ClientError> {
        let began = Instant::now();
        while began.elapsed() < RESTORE_WAIT
            && self.poll(&restarter.client).await.is_some()
            && restarter.connect(&self.key).await?.is_err()
        {
            tokio::time::sleep(RETRY).await;
        }
        Ok(())
    }

    /// Waits for the terminated backend `old` to make its final save, and records that save for `advice`.
    pub(super) async fn wait_for_save(&mut self, client: &Client, old: &str) {
        let began = Instant::now();
        while began.elapsed() < SAVE_WAIT
            && matches!(
                self.poll(client).await.map(|info| info.state),
                Some(FilesState::Running | FilesState::Saving)
            )
            && !client
                .get_key(&self.key.name, &self.key.namespace)
                .await
                .is_ok_and(|held| held.backend != old)
        {
            tokio::time::sleep(POLL).await;
        }
    }

    /// Describes the state of the files, and how to restore those from before the trial. Returns `None` if
    /// the key has no files, has not run the version, or the advice is unchanged.
    pub(super) async fn advice(&mut self, restarter: &Restarter<'_>) -> Option<String> {
        self.poll(&restarter.client).await?;
        let kept = restarter.client.files_history(&self.key.name, &self.key.namespace).await;
        self.saves.extend(kept.unwrap_or_default().into_iter().map(|save| (save.id, save)));
        let advice = self.text(&restarter.backends(Some(&self.key)).await.ok()?)?;
        self.advised.replace(advice.clone()).is_none_or(|earlier| earlier != advice).then_some(advice)
    }

    fn text(&self, backends: &[BackendInfo]) -> Option<String> {
        let KeyConfig { name, namespace, .. } = &self.key;
        let tried = backends.iter().filter(|it| it.template_version == Some(self.version));
        let first_token = tried.clone().map(|it| it.fencing_token).min()?;
        let works = tried.clone().any(|it| it.status == BackendStatus::Ready);
        let last_token = tried.map(|it| it.fencing_token).max()?;
        let old_token = backends.iter().map(|it| it.fencing_token).filter(|token| *token < first_token).max();
        let why = if works {
            "It works with that version, so it needs no restore unless its data is wrong."
        } else {
            "Only a start that never becomes ready is undone."
        };
        let kept = format!(
            "No files are restored: {} keeps what version {} has written. {why}",
            named(&self.key),
            self.version
        );
        let Some(save) = self.saves.values().rfind(|save| save.id.generation.token < first_token) else {
            return Some(format!("{kept} No save from before the trial is known."));
        };
        let is_undo = |it: &Save| {
            it.kind == SaveKind::Restore
                && it.id.generation.token > last_token
                && it.as_of_ms == save.as_of_ms
        };
        if self.saves.values().any(is_undo) {
            return Some(format!(
                "The files of {} are restored to their save from before the trial, {}. `holdfast files history` lists what version {} \
                 has written.",
                named(&self.key),
                described(save),
                self.version
            ));
        }
        let token = save.id.generation.token;
        let lacks = match old_token {
            Some(old) if token < old || (token == old && save.kind != SaveKind::End) => {
                " It lacks anything written after that time: the version started before the previous backend's final save."
            }
            _ => "",
        };
        let mut key = shell_word(name);
        if !namespace.is_empty() {
            key += &format!(" --namespace {}", shell_word(namespace));
        }
        Some(format!(
            "{kept}\nIts last save from before that version is {}.{lacks}\n\
             A restore discards all later changes, acknowledged writes included; `holdfast files export` copies them first. \
             To restore it while the store still has it:\n  \
             holdfast files restore {key} --save {} --restart",
            described(save),
            save.id
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Backends 10 and 40 run version 1. Backends 20 and 30 try version 2.
    fn advice(saved_tokens: &[u64], kind: SaveKind) -> String {
        let backends = [(10, 1), (20, 2), (30, 2), (40, 1)].map(|(token, version)| {
            let backend = json!({"id": "ba", "key": {"name": "k", "namespace": "n"}, "cluster": "c", "drone": "dr-a",
                "status": "terminated", "fencing_token": token, "created_at": 0, "status_at": 0, "template_version": version});
            serde_json::from_value::<BackendInfo>(backend).unwrap()
        });
        let mut files = TrialFiles::new(backends[0].key.clone(), 2);
        for token in saved_tokens {
            let id = format!("1-{token}-7").parse().unwrap();
            files.saves.insert(id, Save { id, kind, as_of_ms: 0, bytes: 1, files: 1 });
        }
        files.text(&backends).unwrap()
    }

    #[test]
    fn the_files_count_as_restored_only_after_the_last_start_of_the_trial() {
        assert!(advice(&[10, 21, 31], SaveKind::Restore).starts_with("The files of "));
        assert!(advice(&[10, 21, 30], SaveKind::Restore).starts_with("No files are restored"));
    }

    #[test]
    fn the_save_from_before_the_first_start_of_the_trial_is_named() {
        let whole = advice(&[5, 10, 20, 30], SaveKind::End);
        assert!(whole.ends_with("holdfast files restore k --namespace n --save 1-10-7 --restart"), "{whole}");
        assert!(!whole.contains("It lacks"), "{whole}");
        let aborted = advice(&[5, 20], SaveKind::End);
        assert!(aborted.contains("--save 1-5-7 ") && aborted.contains("It lacks"), "{aborted}");
        let running = advice(&[10, 20], SaveKind::Running);
        assert!(running.contains("--save 1-10-7 ") && running.contains("It lacks"), "{running}");
        assert!(advice(&[20], SaveKind::End).ends_with("No save from before the trial is known."));
    }
}
