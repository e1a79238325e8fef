//! Restarts many keys, one at a time, and goes back from a version that turns out broken.

use super::decisions::{TemplateKey, is_broken};
use super::{Restarted, Restarter};
use crate::error::CliError;
use crate::format::{cause, count, named};
use crate::progress;
use holdfast_api::http::BackendInfo;
use holdfast_api::template_versions::RollbackRequest;
use holdfast_api::{BackendStatus, TerminationKind};
use std::time::Duration;

#[derive(Debug, Default)]
pub(crate) struct Rollout {
    pub(crate) restarted: u64,
    /// A message for each key that does not run.
    pub(crate) failing: Vec<String>,
    /// How many of them ran before.
    pub(crate) blamed: usize,
    /// What showed that the version is broken. No key was restarted after it.
    pub(crate) broken_by: Option<Setback>,
}

/// A key that does not run with a version.
#[derive(Debug)]
pub(crate) struct Setback {
    /// Completes a sentence about the version.
    pub(crate) text: String,
    backend: Option<String>,
}

impl From<&BackendInfo> for Setback {
    fn from(ended: &BackendInfo) -> Self {
        Self {
            text: format!("fails on {}: {}", named(&ended.key), cause(ended)),
            backend: Some(ended.id.clone()),
        }
    }
}

impl Restarter<'_> {
    /// Restarts these keys. `working` others run the version already; while there is none, each new backend must stay ready for
    /// `watch_ms`, and in the end all of them.
    pub(crate) async fn restart_all(
        &self,
        mut keys: Vec<TemplateKey>,
        mut working: usize,
        watch_ms: u64,
    ) -> Result<Rollout, CliError> {
        let mut rollout = Rollout::default();
        let bar = progress::keys("restarting", keys.len() as u64);
        // The second round is for the keys whose new backends have failed meanwhile.
        while !keys.is_empty() {
            let mut started = Vec::new();
            for key in std::mem::take(&mut keys) {
                if let Some(old) = &key.running {
                    bar.inc(1);
                    // A key that has gone to sleep is not woken.
                    let now = self.client.get_backend(&old.id).await?;
                    if now.is_none_or(|now| now.status > BackendStatus::Ready) {
                        continue;
                    }
                    rollout.restarted += 1;
                    if key.was_failing && !key.is_ready() {
                        self.client.terminate(&old.id, TerminationKind::Soft).await?;
                        continue;
                    }
                }
                let is_watched = working == 0 || key.running.is_none();
                match self.restart(&key, if is_watched { watch_ms } else { 0 }).await? {
                    Restarted::Works(new) => {
                        working = working.saturating_add(1);
                        started.extend(key.running.is_some().then_some((key, new.id)));
                    }
                    Restarted::Fails(ended) => {
                        rollout.blamed += usize::from(!key.was_failing);
                        rollout.failing.push(format!("{} is failing: {}", named(&key.key), cause(&ended)));
                        if is_broken(rollout.blamed, working) {
                            return Ok(Rollout { broken_by: Some(Setback::from(&ended)), ..rollout });
                        }
                    }
                    Restarted::TimedOut(why) if key.was_failing => rollout.failing.push(why),
                    Restarted::TimedOut(why) => {
                        let setback = Setback { text: format!("does not start: {why}"), backend: None };
                        return Ok(Rollout { broken_by: Some(setback), ..rollout });
                    }
                }
            }
            if !started.is_empty() {
                tokio::time::sleep(Duration::from_millis(watch_ms)).await;
            }
            for (key, id) in started {
                if self.client.get_backend(&id).await?.is_some_and(|new| key.has_failed(&new)) {
                    working -= 1;
                    keys.push(TemplateKey { running: None, ..key });
                }
            }
        }
        Ok(rollout)
    }

    /// Rolls back from the version `broken`, and restarts the backends that run it. Returns the error that the command ends with.
    pub(crate) async fn go_back(&self, broken: u64, to: Option<u64>, setback: &Setback) -> CliError {
        let failure = &setback.text;
        let output = match &setback.backend {
            Some(id) => self.output(id).await,
            None => String::new(),
        };
        let mut text = format!("version {broken} of {} {failure}{output}", self.name);
        let mut request = RollbackRequest::default().with_from(broken).with_cause(format!("it {failure}"));
        request.to = to;
        let back = async {
            let version = self.client.roll_back_template(self.name, &request).await?.version;
            text += &format!("\nIt is rolled back: version {version} has the earlier content.");
            let mut keys = self.survey(&[broken]).await?;
            keys.retain(|key| key.version() == Some(broken));
            self.restart_all(keys, usize::MAX, 0).await
        };
        let result = match back.await {
            Ok(rollout) => rollout.summary(),
            Err(error) => format!("Going back has failed: {error}"),
        };
        CliError::Failed(format!("{text} {result}"))
    }
}

impl Rollout {
    pub(crate) fn summary(&self) -> String {
        let mut text = format!("{} restarted", count(self.restarted, "backend"));
        text.extend(self.failing.iter().map(|failing| format!("\n{failing}")));
        if let Some(setback) = &self.broken_by {
            text += &format!("\nNo further key is restarted: the version {}", setback.text);
        }
        text
    }
}
