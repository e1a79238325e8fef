//! `holdfast restore --rehearse`: finds out what a restore would bring back if no machine were left.
//!
//! A rehearsal chooses the state and builds a data directory like a restore, but in a temporary directory. It
//! starts no controller, drone or proxy and never contacts the cluster, so nothing listens, claims a store,
//! orders a certificate or starts a key. Stores are only listed and read.

mod credentials;
mod fate;
mod saves;
mod scratch;
mod verdict;

use super::args::RestoreArgs;
use super::first::RestoredCluster;
use super::this_machine::ThisMachine;
use super::{state, stores};
use crate::common::{CliError, Out, failed};
use crate::machine::agent::noted_max_ttl_ms;
use crate::machine::archive;
use crate::machine::layout::{BACKUPS, Layout};
use crate::machine::record::Machine;
use holdfast_api::time::WallTime;
use holdfast_client::RequestOptions;
use scratch::ScratchDir;
use std::path::Path;
use verdict::RehearsalVerdict;

pub(super) async fn run(
    installed: &Layout,
    args: RestoreArgs,
    options: RequestOptions,
    out: &Out,
) -> Result<(), CliError> {
    let scratch = ScratchDir::new()?;
    let layout = scratch_layout(installed, args.settings.as_deref(), scratch.path()).await?;
    let machine = Machine::read(&layout)?.ok_or_else(|| {
        failed!(
            "this machine is not part of a cluster; pass --settings with the archive from `holdfast machines \
             save-settings`"
        )
    })?;
    let here = ThisMachine::unchanged(layout, machine, args, options, *out)?;
    let backup = stores::open_backup(&here).await?;
    let state = match &here.args.backup {
        Some(file) => state::named(&here, file)?,
        None => state::newest(&here, backup.as_ref()).await?,
    };
    let quarantine =
        here.args.quarantine.clone().or(noted_max_ttl_ms(&here.layout).map(|ms| format!("{ms}ms")));
    let RestoredCluster { quarantine_ms, .. } = RestoredCluster::make(&here, &state.file, quarantine).await?;

    let mut verdict = RehearsalVerdict {
        machine: here.machine.name.clone(),
        address: here.machine.address.to_string(),
        cluster_id: state.summary.cluster_id.clone(),
        index: state.summary.index,
        state_made_at_ms: state.summary.made_at,
        quarantine_ms,
        ..RehearsalVerdict::default()
    };
    credentials::check(&here, &state.file, &mut verdict)?;
    saves::check(&here, &state.file, backup, &mut verdict).await?;
    verdict.conclude();
    let printed = out.result(&verdict, &verdict.text(WallTime::now().wall_ms()));
    if verdict.usable {
        printed
    } else {
        Err(failed!("the rehearsal has failed: a restore would not bring everything back"))
    }
}

/// Builds a layout under `scratch`, from the `saved` archive or else this machine's settings and backups.
async fn scratch_layout(
    installed: &Layout,
    saved: Option<&Path>,
    scratch: &Path,
) -> Result<Layout, CliError> {
    let mut layout = Layout {
        settings: installed.settings.clone(),
        data: scratch.join("lib"),
        trial_dir: Some(scratch.to_owned()),
    };
    layout.make_data_dir(BACKUPS, None)?;
    if let Some(file) = saved {
        archive::unpack_elsewhere(installed, file, scratch, &mut layout).await?;
        return Ok(layout);
    }
    let backups = installed.data.join(BACKUPS);
    let link_all = || -> std::io::Result<()> {
        for entry in backups.read_dir()? {
            let entry = entry?;
            std::os::unix::fs::symlink(entry.path(), layout.data.join(BACKUPS).join(entry.file_name()))?;
        }
        Ok(())
    };
    if backups.exists() {
        link_all().map_err(|error| CliError::io(format!("reading {}", backups.display()), error))?;
    }
    Ok(layout)
}
