//! Saves and unpacks the settings of a controller's machine, so that a new machine can take its place. The
//! archive is a tar file with paths relative to `/`, or to `--dir`.

use super::args::DirArgs;
use super::layout::{
    BACKUP_CA, BACKUP_ENV, DRONE_ENV, LEFT_PREFIX, Layout, MAX_TTL, RECORD, RESTORE_JOURNAL, STORE_CA,
};
use super::record::Machine;
use super::services::output;
use crate::common::local_files::{parent_dir, persist};
use crate::common::{CliError, Out, failed, usage};
use clap::Args;
use holdfast_api::machine::MachineRole;
use serde_json::json;
use std::fs::File;
use std::path::{Path, PathBuf};

const UNITS_DIR: &str = "etc/systemd/system";

#[derive(Debug, Args)]
pub(crate) struct SaveArgs {
    /// Archive to write, which only its owner can read; it has an admin token and the keys of the CAs
    file: PathBuf,
    #[command(flatten)]
    place: DirArgs,
}

/// Returns the directory to which the archive's paths are relative, and the settings' path below it.
fn paths(layout: &Layout) -> (String, String) {
    let root = layout.trial_dir.as_deref().unwrap_or(Path::new("/"));
    let settings = layout.settings.strip_prefix(root).unwrap_or(&layout.settings);
    (root.display().to_string(), settings.display().to_string())
}

async fn tar(root: &str, archive: &Path, arguments: &[&str]) -> Result<String, String> {
    let archive = std::path::absolute(archive).map_err(|error| error.to_string())?;
    let archive = archive.to_str().ok_or("the archive's path is not UTF-8")?;
    output("tar", &[&["-C", root, "-f", archive], arguments].concat()).await
}

pub(crate) async fn save(args: &SaveArgs, out: &Out) -> Result<(), CliError> {
    let layout = Layout::new(&args.place)?;
    if !Machine::read_existing(&layout)?.has(MachineRole::Controller) {
        return Err(failed!("run this on a controller's machine: only those have the CAs"));
    }
    let file = args.file.display();
    // Refuse a device or symlink, which the final rename would replace instead of writing to it.
    if args.file == Path::new("-") || args.file.symlink_metadata().is_ok_and(|about| !about.is_file()) {
        return Err(usage!("{file} is not a regular file"));
    }
    let _lock = layout.lock_with_retry().await?;
    let failed = |error| CliError::io(format!("writing {file}"), error);
    let dir = parent_dir(&args.file);
    let partial = tempfile::NamedTempFile::with_prefix_in(".holdfast-", dir).map_err(failed)?;
    let (root, settings) = paths(&layout);
    let mut arguments = vec![
        "-c".to_owned(),
        format!("--exclude={settings}/{LEFT_PREFIX}*"),
        format!("--exclude={settings}/{RESTORE_JOURNAL}"),
        settings,
    ];
    let units = Path::new(&root).join(UNITS_DIR).read_dir().into_iter().flatten().flatten();
    let units = units.flat_map(|entry| entry.file_name().into_string());
    arguments
        .extend(units.filter(|name| name.starts_with("holdfast-")).map(|name| format!("{UNITS_DIR}/{name}")));
    let packed = tar(&root, partial.path(), &Vec::from_iter(arguments.iter().map(String::as_str))).await;
    packed.map_err(|why| failed!("{file} was not written: {why}"))?;
    persist(partial, &args.file).map_err(failed)?;
    let text = format!(
        "{file} has this machine's settings and the cluster's CAs. Keep it off the machines, and guard it like an \
         admin token.\nIf no machine is left, `holdfast restore --settings FILE` needs it."
    );
    out.result(&json!({"file": file.to_string()}), &text)
}

/// Reads the machine record from `archive`, without unpacking anything.
pub(crate) async fn machine_in(layout: &Layout, archive: &Path) -> Result<Machine, CliError> {
    let (root, settings) = paths(layout);
    let record = tar(&root, archive, &["-xO", &format!("{settings}/{RECORD}")]).await;
    let (elsewhere, hint) = match layout.trial_dir {
        Some(_) => ("etc/holdfast", "without --dir; leave that out here too"),
        None => ("etc", "with --dir; pass the same --dir here"),
    };
    if record.is_err() && tar(&root, archive, &["-t", &format!("{elsewhere}/{RECORD}")]).await.is_ok() {
        return Err(failed!("{} was saved {hint}", archive.display()));
    }
    // Discard the parser's message, which may quote a secret.
    let parse = |text: String| serde_json::from_str(&text).map_err(|_| format!("its {RECORD} is not valid"));
    record.and_then(parse).map_err(|why| {
        let archive = archive.display();
        failed!("{archive} is not an archive from `holdfast machines save-settings`: {why}")
    })
}

/// Unpacks the settings into `dir`, not into the machine's `installed` layout, and points `copy` at them.
pub(crate) async fn unpack_elsewhere(
    installed: &Layout,
    archive: &Path,
    dir: &Path,
    copy: &mut Layout,
) -> Result<(), CliError> {
    machine_in(installed, archive).await?;
    let (_, settings) = paths(installed);
    let unpacked = tar(&dir.to_string_lossy(), archive, &["-x", "--no-same-owner", &settings]).await;
    unpacked.map_err(|why| failed!("{} cannot be unpacked: {why}", archive.display()))?;
    copy.settings = dir.join(settings);
    // Rewrite the absolute paths of the stores' CA files in these settings.
    for (file, ca) in [(BACKUP_ENV, BACKUP_CA), (DRONE_ENV, STORE_CA)] {
        let [from, to] = [installed.path(ca), copy.path(ca)].map(|path| path.display().to_string());
        if let Some(text) = copy.read(file)? {
            copy.update(file, &text.replace(&from, &to))?;
        }
    }
    Ok(())
}

/// Unpacks the settings, renaming any files in the way, and enables no systemd unit. Writes `machine.json`
/// last, so that a rerun after an interruption unpacks again.
pub(crate) async fn unpack(layout: &Layout, archive: &Path, machine: &Machine) -> Result<(), CliError> {
    let (root, settings) = paths(layout);
    let record = format!("--exclude={settings}/{RECORD}");
    // Skip the file with the cluster's `--max-ttl`, which may have been raised since the archive was made.
    let max_ttl = format!("--exclude={settings}/{MAX_TTL}");
    let unpacked =
        tar(&root, archive, &["-xp", "--backup=numbered", "--exclude=*.wants", &record, &max_ttl]).await;
    unpacked.map_err(|why| failed!("{} cannot be unpacked: {why}", archive.display()))?;
    File::open(&layout.settings)
        .and_then(|dir| Ok(nix::unistd::syncfs(&dir)?))
        .map_err(|error| CliError::io("syncing the settings", error))?;
    machine.write(layout)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_archive_that_was_saved_with_dir_asks_for_that_flag() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("etc")).unwrap();
        std::fs::write(dir.path().join("etc").join(RECORD), "{}").unwrap();
        let archive = dir.path().join("machine.tar");
        tar(dir.path().to_str().unwrap(), &archive, &["-c", "etc"]).await.unwrap();
        let layout = Layout { settings: "/etc/holdfast".into(), data: PathBuf::new(), trial_dir: None };
        let said = machine_in(&layout, &archive).await.err().unwrap().to_string();
        assert!(said.contains("pass the same --dir"), "{said}");
    }
}
