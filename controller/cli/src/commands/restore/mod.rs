//! `holdfast restore`: combines `snapshot restore`, `cluster add`, `files take-over` and `machines remove`.
//!
//! ```text
//!   first machine:  check old controllers are off ─▶ pick newest state ─▶ start new cluster
//!                   ─▶ wait for the others ─▶ list losses, get consent ─▶ become owner of the file stores
//!   the others:     join the new cluster with --join
//! ```
//!
//! `tests/model/src/copies/restore.rs` shows that each of these rules is needed:
//!
//! 1. The new cluster starts only while no old controller responds, so that it can wait out the old leases.
//! 2. The new cluster becomes the file stores' owner only once every machine has rejoined or counts as lost.
//! 3. Any loss of saves is listed, and needs consent, before the stores change owner.
//! 4. The journal records the new cluster before it starts, so a rerun does not create a second one.
//!
//! [`holdfast_api::lineage`] has the rules for choosing among backups that come from different clusters.

mod args;
mod disk;
mod fence;
mod first;
mod follow;
mod journal;
mod left_behind;
mod log_tail;
mod rehearsal;
mod state;
mod stores;
mod survivors;
mod this_machine;

pub(crate) use args::RestoreArgs;

use crate::common::{CliError, Out, failed};
use crate::machine::layout::Layout;
use holdfast_client::RequestOptions;
use this_machine::ThisMachine;

pub(crate) async fn run(args: RestoreArgs, options: RequestOptions, out: &Out) -> Result<(), CliError> {
    let layout = Layout::new(&args.place)?;
    if args.rehearse {
        return rehearsal::run(&layout, args, options, out).await;
    }
    let _lock = layout.lock_with_retry().await?;
    disk::check_mounted(&layout)?;
    let here = ThisMachine::open(layout, args, options, *out).await?;
    match &here.args.join {
        Some(cluster) => follow::run(&here, cluster).await,
        None => first::run(&here).await,
    }
}

/// Adds advice on how to resume to an error that occurs after the restore has made changes.
fn unfinished(error: CliError) -> CliError {
    let problem = crate::machine::plain(error);
    failed!("{problem}\nThe restore is not finished. Run the command again to continue it.")
}
