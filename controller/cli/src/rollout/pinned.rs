//! Reports and unpins pinned keys: keys with files that keep a version other than the current one.

use super::decisions::{TemplateKey, key_id};
use super::{Restarted, Restarter};
use crate::common::format::{cause, clean, named};
use crate::common::saves::described;
use holdfast_api::KeyConfig;
use holdfast_api::files::{PinnedKey, Save};
use holdfast_api::template_versions::{TemplateHistory, UnpinRequest, watch_ms};
use holdfast_api::templates::TemplateConfig;
use holdfast_client::ClientError;

const DETAILED_MAX: usize = 5;

impl Restarter<'_> {
    pub(crate) async fn pin_of(&self, key: &KeyConfig) -> Result<Option<PinnedKey>, ClientError> {
        Ok(self.client.key_status(&key.name, &key.namespace).await?.pinned)
    }

    /// Returns a line for each pinned key, with the output of its first failure, to append to a message.
    pub(crate) async fn pinned_report(&self) -> String {
        let Ok(history) = self.client.template_versions(self.name).await else { return String::new() };
        let mut text = String::new();
        for (at, pinned) in history.pinned_keys.iter().enumerate() {
            text += &format!("\n{} {}", named(&pinned.key), clean(&pinned.describe()));
            if let Some(id) = pinned.backend.as_ref().filter(|_| at < DETAILED_MAX) {
                text += &self.output(id).await;
            }
        }
        if !text.is_empty() {
            let keys = if history.pinned_keys.len() == 1 { "that key" } else { "these keys" };
            let has_failed = history.pinned_keys.iter().any(|it| it.failed_version.is_some());
            let when = if has_failed { "Once the cause is fixed, " } else { "" };
            text += &format!(
                "\n{when}`holdfast templates retry {}` tries the current version, {}, on {keys}.",
                self.name, history.current
            );
        }
        text
    }

    /// Prints which saves of `keys` the current version can read, before the keys go back to that version.
    pub(crate) async fn explain_saves(&self, history: &TemplateHistory, keys: &[&KeyConfig]) {
        let mut has_files = false;
        for key in keys.iter().take(DETAILED_MAX) {
            if let Some(text) = self.saves_by_version(history, key).await {
                has_files = true;
                self.out.note(&text);
            }
        }
        if has_files {
            self.out.note(
                "Going back changes no files. `holdfast files history KEY` shows the version of each save, and \
                 `holdfast files restore KEY --save SAVE --restart` goes back to one, which discards all writes after its time.",
            );
        }
    }

    async fn saves_by_version(&self, history: &TemplateHistory, key: &KeyConfig) -> Option<String> {
        let is_target =
            |version: &u64| history.spawn_config(*version) == history.spawn_config(history.current);
        let info = self.client.files(&key.name, &key.namespace).await.ok()?;
        let last = info.versions.iter().rfind(|it| it.served)?.version.filter(|it| !is_target(it))?;
        let saves = self.client.files_history(&key.name, &key.namespace).await.unwrap_or_default();
        let earlier = Vec::from_iter(saves.iter().filter_map(|save| {
            let period = info.version_of(save.id).filter(|it| it.served)?;
            period.version.filter(is_target).map(|version| (version, save))
        }));
        Some(format!("The files of {} belong to version {last}. {}", named(key), last_saves(&earlier)))
    }

    /// Tries the current version on each of `keys`, which were left on another. Returns a line per failure.
    pub(crate) async fn unpin_all(
        &self,
        history: &TemplateHistory,
        keys: &[PinnedKey],
    ) -> Result<Vec<String>, ClientError> {
        let ahead = keys.iter().filter(|it| it.ahead).map(|it| &it.key);
        self.explain_saves(history, &Vec::from_iter(ahead)).await;
        let version = history.current;
        let live = TemplateConfig::of_shown(history.spawn_config(version)).spawn.live;
        let mut failures = Vec::new();
        for PinnedKey { key, .. } in keys {
            let named = named(key);
            self.client.unpin_key(self.name, &UnpinRequest::new(key.clone())).await?;
            let known =
                self.survey(Some(key), &[]).await?.into_iter().find(|it| key_id(&it.key) == key_id(key));
            let known = match known {
                Some(known) => known,
                None if self.is_suspended(key).await => {
                    self.out.note(&format!(
                        "{named} is suspended, and tries version {version} at its next start"
                    ));
                    continue;
                }
                None => TemplateKey { key: key.clone(), ..TemplateKey::default() },
            };
            self.out.note(&format!("trying version {version} of {} on {named}", self.name));
            match self.restart(&known, watch_ms(live.as_ref())).await? {
                Restarted::Works(new) if new.template_version == Some(version) => {}
                Restarted::Works(_) => failures.push(format!("{named} does not run with it")),
                Restarted::Fails(ended) => failures.push(format!("{named} is failing: {}", cause(&ended))),
                Restarted::TimedOut(why) => failures.push(why),
            }
        }
        Ok(failures)
    }

    async fn is_suspended(&self, key: &KeyConfig) -> bool {
        let status = self.client.key_status(&key.name, &key.namespace).await;
        status.is_ok_and(|status| status.reason.is_some_and(|reason| reason.starts_with("suspended")))
    }
}

/// Describes the saves to which a key can go back. `saves` holds (version, save) pairs, newest first.
fn last_saves(saves: &[(u64, &Save)]) -> String {
    let Some((version, newest)) = saves.first() else {
        return "No kept save is known to be of the version that it goes back to.".to_owned();
    };
    let mut text =
        format!("The newest save of version {version} that is still kept is {}.", described(newest));
    // The newest save may lack the latest writes, because a restore makes a new save with old content.
    let latest = saves.iter().max_by_key(|(_, save)| save.as_of_ms);
    if let Some((version, save)) = latest.filter(|(_, save)| save.as_of_ms > newest.as_of_ms) {
        text += &format!(" An earlier save, of version {version}, has later writes: {}.", described(save));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_api::files::SaveKind;

    #[test]
    fn a_restored_save_does_not_hide_one_with_later_writes() {
        let save =
            |id: &str, kind, as_of_ms| Save { id: id.parse().unwrap(), kind, as_of_ms, bytes: 1, files: 1 };
        let restored = save("1-30-3000", SaveKind::Restore, 1000);
        let before_migration = save("1-20-2000", SaveKind::End, 2000);
        let old = save("1-10-1000", SaveKind::End, 1000);
        let text = last_saves(&[(5, &restored), (7, &before_migration), (5, &old)]);
        assert!(text.contains("kept is 1-30-3000") && text.contains("later writes: 1-20-2000"), "{text}");
        let text = last_saves(&[(7, &before_migration), (5, &old)]);
        assert!(text.contains("kept is 1-20-2000") && !text.contains("later writes"), "{text}");
    }
}
