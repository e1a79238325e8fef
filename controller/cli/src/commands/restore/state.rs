//! Finds the controllers' newest state. Within a cluster, the largest log index wins, except as described in
//! `log_tail`. Among clusters, [`holdfast_api::lineage`] decides, or the operator if they have diverged.

use super::log_tail::LogEnd;
use super::this_machine::ThisMachine;
use crate::commands::snapshot::{branches, check, fetch};
use crate::common::format::{clean, time};
use crate::common::local_files::persist;
use crate::common::{CliError, ask_number, failed, sibling_program};
use crate::machine::layout::{BACKUPS, CONTROLLER_DATA, CONTROLLER_USER};
use crate::machine::services::end_with_parent;
use holdfast_api::lineage::{self, KnownState, StatePosition};
use holdfast_backup::{BackupError, Reader, Summary};
use holdfast_files::Store;
use holdfast_joining::token_digest;
use std::cmp::Reverse;
use std::fs::File;
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use tempfile::NamedTempFile;

/// File name prefix of the old controller's exported state, kept among the backups for a rerun.
const EXPORTED_PREFIX: &str = "before-restore-";

/// A verified backup that contains this machine's admin token.
pub(super) struct ChosenState {
    pub(super) file: PathBuf,
    pub(super) summary: Summary,
    pub(super) origin: String,
    _fetched: Vec<NamedTempFile>,
}

pub(super) fn named(here: &ThisMachine, file: &Path) -> Result<ChosenState, CliError> {
    let summary = check(file)?;
    let made_at = time(summary.made_at);
    if !has_token(file, &here.admin_token).map_err(|error| CliError::Failed(error.to_string()))? {
        return Err(failed!(
            "the backup of {made_at} does not know this machine: it is of another cluster, or of a time when {} was \
             not part of this one",
            here.machine.name
        ));
    }
    let origin = if is_exported(file) {
        "this machine's old controller".to_owned()
    } else {
        format!("the backup of {made_at}")
    };
    Ok(ChosenState { file: file.to_owned(), summary, origin, _fetched: Vec::new() })
}

/// Chooses the newest state among the local export and all backups. The controller must be stopped.
pub(super) async fn newest(here: &ThisMachine, remote: Option<&Store>) -> Result<ChosenState, CliError> {
    let dir = here.layout.data.join(BACKUPS);
    let failed = |error| CliError::io(format!("using {}", dir.display()), error);
    if let Err(why) = export(here, &dir).await.and_then(|file| file.map_or(Ok(()), |file| keep(file, &dir))) {
        here.out.note(&format!("warning: the old controller's state cannot be used: {why}"));
    }
    let files = dir.read_dir().map_err(failed)?.flatten().map(|entry| entry.path());
    let mut files = Vec::from_iter(files.filter(|file| file.extension().is_some_and(|it| it == "backup")));
    let own = last_position(&files);
    let mut fetched = Vec::new();
    let mut claims = Vec::new();
    if let Some(store) = remote {
        claims = store.claims().await?;
        fetched = fetch::newest_of_each(store, u64::MAX, &dir, failed, &here.out).await?;
        files.extend(fetched.iter().map(|file| file.path().to_owned()));
    }
    let is_fetched = |file: &Path| fetched.iter().any(|it| it.path() == file);
    let ends = Vec::from_iter(files.iter().filter_map(|file| log_end(file)));
    // Sort newest first. An unreadable file may be the newest, so put it first, where it gets a warning.
    files.sort_by_cached_key(|file| Reverse(log_end(file).map_or((u64::MAX, 0), |end| end.rank(&ends))));
    let mut states: Vec<ChosenState> = Vec::new();
    for file in files {
        let is_found = |id: &str| states.iter().any(|state| state.summary.cluster_id == id);
        if open(&file).is_ok_and(|reader| is_found(&reader.header().cluster_id)) {
            continue;
        }
        match named(here, &file) {
            Ok(state) => states.push(state),
            Err(why) => {
                let source = match remote.filter(|_| is_fetched(&file)) {
                    Some(store) => store.url().to_string(),
                    None => real_path(&file).display().to_string(),
                };
                let why = why.to_string().replace(&file.display().to_string(), &source);
                here.out.note(&format!("warning: skipped a backup: {why}"));
            }
        }
    }
    let known = branches::linked(states.iter().map(|state| &state.summary), &claims);
    if let Some(number) = choose(here, &states, &known, own.as_ref())? {
        let KnownState { at, restored_from } = &known[number];
        let parent = restored_from
            .as_ref()
            .and_then(|from| states.iter().find(|state| state.summary.cluster_id == from.cluster_id));
        if let Some(parent) = parent
            && own.is_none_or(|own| own.cluster_id != at.cluster_id)
        {
            let store = remote.filter(|_| is_fetched(&parent.file));
            confirm_branch(here, &states[number], parent, store)?;
        }
        if let Some(chosen) = log_end(&states[number].file) {
            ends.iter().filter_map(|end| end.omitted_entries_note(&chosen)).for_each(|it| here.out.note(&it));
        }
        return Ok(ChosenState { _fetched: fetched, ..states.swap_remove(number) });
    }
    let local = (!here.args.rehearse).then(|| dir.display().to_string());
    let places = local.into_iter().chain(remote.map(|store| store.url().to_string()));
    Err(failed!(
        "there is no usable backup of the controllers{}; name one with --backup FILE or --from URL",
        Vec::from_iter(places.map(|place| format!(" in {place}"))).join(" or")
    ))
}

/// Returns the log position of the newest of `files`, which is the old controller's export if one exists.
fn last_position(files: &[PathBuf]) -> Option<StatePosition> {
    let headers = files.iter().filter_map(|file| Some(open(file).ok()?.header().clone()));
    let last = headers.max_by_key(|header| header.made_at_ms)?;
    Some(StatePosition { cluster_id: last.cluster_id, index: last.index })
}

/// Returns the index of the state to restore, or `None` if `states`, which has one per cluster, is empty.
fn choose(
    here: &ThisMachine,
    states: &[ChosenState],
    known: &[KnownState],
    own: Option<&StatePosition>,
) -> Result<Option<usize>, CliError> {
    let tips = lineage::branches(known);
    if tips.len() < 2 {
        return Ok(tips.first().copied());
    }
    let own = own.and_then(|own| lineage::own_branch(known, own));
    let own_row = tips.iter().position(|&tip| Some(tip) == own);
    here.out
        .note(&branches::text(tips.iter().map(|&tip| (&states[tip].summary, states[tip].origin.clone()))));
    if let Some(row) = own_row {
        here.out.note(&format!(
            "This machine's is {}. With another, keys may still keep files that this machine has saved.",
            row + 1
        ));
    }
    let row = match own_row {
        _ if !here.args.yes => ask_number("Which one do you restore?", tips.len(), &here.out)?,
        Some(row) => row,
        None => {
            return Err(failed!(
                "none of them is known to be this machine's. Choose one without --yes, or get it with \
                 `holdfast snapshot fetch URL --at TIME` and pass it as --backup"
            ));
        }
    };
    here.out.note(&format!("taking {}, and leaving out the others", row + 1));
    Ok(Some(tips[row]))
}

/// Asks before restoring `chosen`, whose cluster was restored from `parent`: if that was only a test, the
/// operator wants `parent` instead. `store` holds the backup of `parent`, or is `None` for a local file.
fn confirm_branch(
    here: &ThisMachine,
    chosen: &ChosenState,
    parent: &ChosenState,
    store: Option<&Store>,
) -> Result<(), CliError> {
    let how = match store {
        Some(store) => format!(
            "get its state with `holdfast snapshot fetch {} --at {}`, and pass that as --backup",
            store.url(),
            time(parent.summary.made_at)
        ),
        None => format!("pass --backup {}", real_path(&parent.file).display()),
    };
    let text = format!(
        "The newest state, as of {}, is of cluster {}, which was itself restored from cluster {}, whose last \
         state is as of {}. If that restore was only for practice, you want the earlier cluster: {how}. The \
         keys may still get the later cluster's files; `holdfast files generations URL KEY` lists \
         earlier ones.",
        time(chosen.summary.as_of),
        chosen.summary.cluster_id,
        parent.summary.cluster_id,
        time(parent.summary.as_of)
    );
    here.confirm_risk(&text, "Restore the newest state?", "to restore the newest state")
}

/// Resolves symlinks, because a rehearsal's temporary directory has links to this machine's backups.
fn real_path(file: &Path) -> PathBuf {
    file.canonicalize().unwrap_or_else(|_| file.to_owned())
}

/// Exports the stopped controller's state, if any, with its log applied, to a temporary file in `dir`.
pub(super) async fn export(here: &ThisMachine, dir: &Path) -> io::Result<Option<NamedTempFile>> {
    let data_dir = here.layout.data.join(CONTROLLER_DATA);
    if !data_dir.join("state").exists() {
        return Ok(None);
    }
    let program =
        sibling_program("holdfast-controller").map_err(|error| io::Error::other(error.to_string()))?;
    let partial = NamedTempFile::with_prefix_in(".holdfast-", dir)?;
    let mut command = tokio::process::Command::new(program);
    command.arg("export").arg(&data_dir).stdout(partial.reopen()?).stderr(Stdio::piped());
    // Run as the controller's user, because opening the database creates files that it must own.
    if let Some(user) = here.layout.user(CONTROLLER_USER)? {
        command.uid(user.uid.as_raw()).gid(user.gid.as_raw());
    }
    end_with_parent(&mut command);
    let ended = command.spawn()?.wait_with_output().await?;
    let said = clean(String::from_utf8_lossy(&ended.stderr).trim());
    if !ended.status.success() {
        return Err(io::Error::other(said));
    }
    if !said.is_empty() {
        here.out.note(&format!("warning: the old controller's state may lack acknowledged changes: {said}"));
    }
    Ok(Some(partial))
}

fn keep(partial: NamedTempFile, dir: &Path) -> io::Result<()> {
    let index = open(partial.path()).map_err(io::Error::other)?.header().index;
    persist(partial, &dir.join(format!("{EXPORTED_PREFIX}{index}.backup")))
}

fn is_exported(file: &Path) -> bool {
    file.file_name().is_some_and(|name| name.to_string_lossy().starts_with(EXPORTED_PREFIX))
}

fn log_end(file: &Path) -> Option<LogEnd> {
    open(file).ok().map(|reader| LogEnd::new(reader.header(), is_exported(file)))
}

fn open(file: &Path) -> Result<Reader<BufReader<File>>, BackupError> {
    Reader::open(BufReader::new(File::open(file).map_err(BackupError::Read)?))
}

pub(super) fn has_token(file: &Path, token: &str) -> Result<bool, BackupError> {
    let digest = token_digest(token);
    let mut reader = open(file)?;
    while let Some(rows) = reader.next_rows()? {
        if rows.iter().any(|row| row.table.name() == "access_tokens" && row.key == digest.as_bytes()) {
            return Ok(true);
        }
    }
    Ok(false)
}
