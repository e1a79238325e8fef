//! `holdfast files generations` and `erase`: list a backup's content, and remove a key from it.

use super::args::{EraseArgs, GenerationsArgs};
use super::backup_target::{refuse_store_in_use, while_locked};
use crate::common::format::{clean, count, duration, time, word, yes_no};
use crate::common::stores::open_external;
use crate::common::{Cell, CliError, Out, confirm, failed, listing, progress};
use holdfast_api::files::{FilesState, Save};
use holdfast_client::Client;
use holdfast_files::{Backup, BackupGeneration, KeptSaves, Owner};
use indicatif::HumanBytes;
use serde::Serialize;
use serde_json::json;

#[derive(Serialize)]
struct BackedUpSave {
    #[serde(flatten)]
    save: Save,
    names: Vec<String>,
    set_aside: bool,
    damaged: bool,
}

pub(super) async fn list(args: GenerationsArgs, out: &Out) -> Result<(), CliError> {
    let store = open_external(&args.url)?;
    let backup = progress::until("reading the backup", Backup::open(&store)).await?;
    if let Some(name) = &args.name {
        let kept = backup.saves(&store.key(&args.namespace, name)).await?;
        if let Some((id, why)) = &kept.unreadable {
            out.note(&format!("the save {id} is not listed: {}", clean(why)));
        }
        let saves: Vec<_> = kept.newest_first().into_iter().map(|save| backed_up(&kept, save)).collect();
        return listing::print(&saves, out, "no saves", save_row);
    }
    out.note(&match backup.keep_ms() {
        0 => "this backup has only its last generation".to_owned(),
        keep_ms => format!("this backup keeps generations for {}", duration(keep_ms)),
    });
    let mut generations = backup.generations();
    generations.reverse();
    listing::print(&generations, out, "no generations", generation_row)
}

fn backed_up(kept: &KeptSaves, save: Save) -> BackedUpSave {
    let uses = || kept.saves.iter().filter(|it| it.save.id == save.id);
    BackedUpSave {
        save,
        names: uses().filter_map(|it| it.name.clone()).collect(),
        set_aside: uses().any(|it| it.is_set_aside()),
        damaged: uses().any(|it| it.damage.is_some()),
    }
}

/// Rounds up to the second, so that `--at` with the printed time includes this row.
fn time_for_at(ms: u64) -> String {
    time(ms.saturating_add(999))
}

fn generation_row(generation: &BackupGeneration) -> Vec<Cell> {
    let failed = (generation.failed_keys > 0).then(|| count(generation.failed_keys, "key"));
    vec![
        Cell::Right("GENERATION", generation.number.to_string()),
        Cell::Left("MADE", time_for_at(generation.made_at_ms)),
        Cell::Right("KEYS", generation.keys.to_string()),
        Cell::Right("SIZE", HumanBytes(generation.bytes).to_string()),
        Cell::Left("CONTROLLERS", yes_no(generation.controllers.is_some())),
        Cell::Maybe("FAILED", failed.unwrap_or_default()),
    ]
}

fn save_row(BackedUpSave { save, names, set_aside, damaged }: &BackedUpSave) -> Vec<Cell> {
    let note = match (damaged, set_aside) {
        (true, _) => "damaged",
        (_, true) => "set aside after a restore",
        _ => "",
    };
    vec![
        Cell::Left("SAVE", save.id.to_string()),
        Cell::Left("MADE", time_for_at(save.id.sequence)),
        Cell::Left("KIND", word(&save.kind)),
        Cell::Right("SIZE", HumanBytes(save.bytes).to_string()),
        Cell::Right("FILES", save.files.to_string()),
        Cell::Maybe("NAME", names.join(", ")),
        Cell::Maybe("NOTE", note.to_owned()),
    ]
}

pub(super) async fn erase(client: &Client, args: EraseArgs, out: &Out) -> Result<(), CliError> {
    let EraseArgs { key: of, from, yes } = args;
    let target = open_external(&from)?;
    let url = target.url();
    refuse_store_in_use(&target, &client.files_stores().await?)?;
    if !yes {
        let risk =
            format!("All saves of {of} are removed from every generation in {url}. That cannot be undone.");
        confirm(&risk, "Erase the key?", "to erase the key", out)?;
    }
    let cluster_id = client.get_cluster().await?.cluster_id;
    let erase = async {
        let mut backup = Backup::open(&target).await?;
        // Check the target's owner, since the backup lock does not exclude other clusters. Also refuse a
        // store without backup generations, which may be a live store.
        let is_own =
            matches!(target.owner().await?, Owner::Cluster { id, .. } if Some(&id) == cluster_id.as_ref());
        if !is_own || backup.generations().is_empty() {
            return Err(failed!(
                "{url} has no generation of this cluster; after a restore or an upgrade, run `holdfast files backup` first"
            ));
        }
        Ok(progress::until("erasing", backup.erase(&target.key(&of.namespace, &of.name))).await?)
    };
    if !while_locked(client, &target, erase, out).await? {
        return Err(failed!("{url} has nothing of {of}; check the name and --namespace"));
    }
    if client.files(&of.name, &of.namespace).await.is_ok_and(|info| info.state != FilesState::Deleted) {
        out.note("The cluster still has the key's files, so the next backup copies them again. `holdfast keys delete` removes them.");
    }
    let result = json!({ "target": url, "namespace": of.namespace, "name": of.name });
    out.result(&result, &format!("erased {of} from all generations in {url}"))
}
