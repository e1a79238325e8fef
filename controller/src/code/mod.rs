//! Handles templates' code, the uploaded files that backends run. See `files/code.rs` in `holdfast-state`.

pub mod fetch;
pub mod relay;
pub mod release;

use crate::app::App;
use crate::error::Failure;
use crate::files::confirmed;
use holdfast_api::ApiErrorKind;
use holdfast_api::files_record::{FilesRecord, Verdict};
use holdfast_state::entry::FilesVerdict;
use holdfast_state::files::{CodeAction, FilesAction, FilesCommand};

/// Returns the error for a write by an upload that was superseded or has expired.
pub fn fenced() -> Failure {
    let why = "this upload of the code is over: another one for this template has begun, the template was \
               deleted, its store has changed, or it has taken more than 6 hours; try again";
    Failure::new(ApiErrorKind::NotHolder, why)
}

/// Proposes `action` for a template's code. Returns the updated record and the entry's log index.
pub async fn propose(
    app: &App,
    template: &str,
    (store, epoch): (&str, u64),
    action: CodeAction,
) -> Result<(FilesRecord, u64), Failure> {
    let action = FilesAction::Code { template: template.to_owned(), action };
    let answer = confirmed::propose(app, FilesCommand { store: store.to_owned(), epoch, action }).await?;
    match answer.outcome.reply()? {
        FilesVerdict(Verdict::Done, record) => Ok((*record, answer.index)),
        FilesVerdict(Verdict::Wait, _) => Err(unavailable("too few controllers have confirmed it")),
        FilesVerdict(..) => Err(fenced()),
    }
}

/// Like [`Failure::files_unavailable`], but with a message about a template's code.
pub fn unavailable(cause: &str) -> Failure {
    let message = format!("the store for the template's code is unavailable: {cause}");
    Failure { message, ..Failure::files_unavailable(cause) }
}
