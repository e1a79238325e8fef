//! Authorises and proposes changes to a key's checkpoints.

use super::confirmed;
use crate::app::{App, Consistency};
use crate::error::Failure;
use crate::http::caller::Caller;
use holdfast_api::files_record::{FilesRecord, Verdict};
use holdfast_api::{ApiErrorKind, KeyConfig};
use holdfast_state::entry::FilesVerdict;
use holdfast_state::files::{CheckpointAction, FileReads, FilesAction, FilesCommand};
use holdfast_state::templates::TemplateReads;
use holdfast_tables::{ReadState, View};

/// Refuses a non-admin caller unless it may use `template` and the current version allows checkpoints.
pub fn check_template<R: ReadState>(
    view: &View<R>,
    caller: &Caller,
    key: &KeyConfig,
    template: Option<&str>,
) -> Result<(), Failure> {
    if caller.is_admin() {
        return Ok(());
    }
    caller.check_namespace(&key.namespace)?;
    caller.check_template(template)?;
    let current = template.map(|name| view.template_in(&key.namespace, name)).transpose()?.flatten();
    if current.is_some_and(|record| record.template.allows_checkpoints) {
        return Ok(());
    }
    let why = "this needs an admin token, unless the key's files were last used by a template that has \"checkpoints\": true";
    Err(Failure::forbidden(why))
}

/// Runs [`check_template`] on the template that last used the key's files, not one that the caller names.
pub async fn check_access(app: &App, caller: &Caller, key: &KeyConfig) -> Result<(), Failure> {
    if caller.is_admin() {
        return Ok(());
    }
    let view = app.read(Consistency::Linearizable).await?.view;
    let template = view.files(key)?.and_then(|record| record.checkpoints.template);
    check_template(&view, caller, key, template.as_deref())
}

pub async fn record_of(app: &App, key: &KeyConfig) -> Result<FilesRecord, Failure> {
    let record = app.read(Consistency::Linearizable).await?.view.files(key)?;
    record.ok_or_else(|| Failure::not_found("the key has no files"))
}

pub async fn propose(
    app: &App,
    key: &KeyConfig,
    (store, epoch): (&str, u64),
    action: CheckpointAction,
) -> Result<FilesRecord, Failure> {
    let action = FilesAction::Checkpoint { key: key.clone(), action };
    let answer = confirmed::propose(app, FilesCommand { store: store.to_owned(), epoch, action }).await?;
    match answer.outcome.reply()? {
        FilesVerdict(Verdict::Done, record) => Ok(*record),
        FilesVerdict(Verdict::Wait, _) => {
            Err(Failure::files_unavailable("too few controllers have confirmed the save"))
        }
        FilesVerdict(..) => Err(Failure::new(
            ApiErrorKind::ChangeUnsafe,
            "the key's lock has expired, or its store was taken over meanwhile; try again",
        )),
    }
}
