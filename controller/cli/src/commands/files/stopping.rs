//! Frees a key for `holdfast files restore --from --restart` below format level 6, where a kept key gives up
//! its lock only while it is suspended. That outlasts a command that is killed, unlike the pause that the
//! controller uses at later levels.

use super::{POLL, known_key};
use crate::common::{CliError, KeyArgs, Out, interrupt, progress};
use holdfast_api::files::FilesState;
use holdfast_api::{ApiErrorKind, TerminationKind};
use holdfast_client::{Client, ClientError};
use std::time::{Duration, Instant};

/// How long the backend may take to end, together with its final save.
const STOP_DEADLINE: Duration = Duration::from_secs(300);

/// Suspends the key and terminates its backend for `work`, which must handle interruptions itself. A key that
/// was suspended before stays so.
pub(super) async fn while_stopped<T>(
    client: &Client,
    of: &KeyArgs,
    work: impl Future<Output = Result<T, CliError>>,
    out: &Out,
) -> Result<T, CliError> {
    // The suspension would end a program's lock.
    backend_of(client, of).await?;
    let was_suspended = known_key(client, of).await?.is_some_and(|known| known.suspended);
    let interrupted = interrupt::catch()?;
    let done = async {
        found(client.prevent_renewal(&of.name, &of.namespace).await)?;
        tokio::select! {
            stopped = progress::until("terminating the backend", stop(client, of)) => stopped?,
            () = interrupted => return Err(not_restored("interrupted")),
        }
        work.await
    };
    let done = done.await;
    if was_suspended || found(client.allow_renewal(&of.name, &of.namespace).await).is_err() {
        out.note("The key stays suspended until `holdfast keys allow-renewal`.");
    }
    done
}

/// Fails if the key is left with unsaved changes, which a restore would give up.
async fn stop(client: &Client, of: &KeyArgs) -> Result<(), CliError> {
    let began = Instant::now();
    let mut terminated = None;
    while began.elapsed() < STOP_DEADLINE {
        match backend_of(client, of).await? {
            Some(id) if terminated.as_ref() == Some(&id) => {}
            Some(id) => client.terminate(terminated.insert(id), TerminationKind::Soft).await?,
            None => match found(client.files(&of.name, &of.namespace).await)?.map(|info| info.state) {
                Some(FilesState::Saving | FilesState::Running) => {}
                Some(FilesState::Unsaved | FilesState::Lost) => {
                    return Err(not_restored(
                        "the key's last changes are not saved; repeat this after `holdfast files save`, or give them up by omitting --restart",
                    ));
                }
                _ => return Ok(()),
            },
        }
        tokio::time::sleep(POLL).await;
    }
    let seconds = STOP_DEADLINE.as_secs();
    Err(not_restored(&format!(
        "the key is not free and saved after {seconds} s; stop the clients that connect to it"
    )))
}

/// The id of the backend that holds the key. Fails if a lock holds it.
async fn backend_of(client: &Client, of: &KeyArgs) -> Result<Option<String>, CliError> {
    let Some(held) = found(client.get_key(&of.name, &of.namespace).await)? else { return Ok(None) };
    if held.holder.is_some() {
        return Err(not_restored("a lock holds the key; see `holdfast keys show`"));
    }
    Ok(Some(held.backend))
}

fn found<T>(result: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match result {
        Err(error) if error.kind() == Some(ApiErrorKind::NotFound) => Ok(None),
        result => result.map(Some),
    }
}

fn not_restored(why: &str) -> CliError {
    CliError::Failed(format!("nothing was restored: {why}"))
}
