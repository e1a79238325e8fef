//! The commands of scripts for keys' files. Each takes `store=` (default `store`) and `epoch=` (default 1).
//!
//! `own [DATA_ID…]` (those are awaited) · `notes_listed DATA_ID` · `reserve KEY` · `replace KEY SAVE
//! [parent=]` · `open KEY DRONE TOKEN [head= continues=]` · `commit KEY DRONE SAVE [parent=]` · `reopen KEY
//! DRONE [head=]` · `trouble KEY DRONE TOKEN failing|too_large|missing` · `damaged KEY DRONE SAVE` ·
//! `collected KEY DRONE SAVE [again=SECONDS]` · `rebooted KEY DRONE TOKEN [head=]` · `code TEMPLATE
//! begin|commit SAVE|release` · `give KEY [TEMPLATE]` · `fork KEY SAVE TEMPLATE`.
//!
//! SAVE is `EPOCH-TOKEN-SEQUENCE`, followed by `@running`, `@resume`, `@restore` or `@delete` unless it was
//! made at an end.

use crate::common::{Replica, code, files, key};
use crate::scripts::Result;
use goldenscript::ArgumentConsumer;
use holdfast_state::backends::DroneReads;
use holdfast_state::files::{CheckpointAction, CodeAction, FileReads, FilesAction, FilesStoreRecord};
use holdfast_state::log::Command;
use holdfast_tables::codec::encode_at;
use holdfast_tables::{Table, Txn};
use holdfast_types::DroneId;
use holdfast_types::files::{FilesChange, Generation, Save, SaveKind, SaveProblemKind};

pub const NAMES: [&str; 14] = [
    "give",
    "fork",
    "own",
    "notes_listed",
    "reserve",
    "replace",
    "open",
    "commit",
    "reopen",
    "trouble",
    "damaged",
    "collected",
    "rebooted",
    "code",
];

pub fn next(args: &mut ArgumentConsumer<'_>) -> Result<String> {
    Ok(args.next_pos().ok_or("an argument is missing")?.to_owned())
}

fn save(text: &str) -> Result<Save> {
    let (id, kind) = text.split_once('@').unwrap_or((text, "end"));
    let (kind, bytes) = match kind {
        "end" => (SaveKind::End, 100),
        "running" => (SaveKind::Running, 100),
        "resume" => (SaveKind::Resume, 100),
        "restore" => (SaveKind::Restore, 50),
        "delete" => (SaveKind::Delete, 0),
        other => return Err(format!("{other} is no kind of save").into()),
    };
    Ok(Save { id: id.parse()?, kind, as_of_ms: 0, bytes, files: 1 })
}

fn save_arg(args: &mut ArgumentConsumer<'_>, name: &str) -> Result<Option<Save>> {
    args.take_key(name).map(save).transpose()
}

fn change(name: &str, epoch: u64, args: &mut ArgumentConsumer<'_>) -> Result<FilesChange> {
    let head = save_arg(args, "head")?;
    let parent = save_arg(args, "parent")?.map(|parent| parent.id);
    Ok(match name {
        "open" => {
            let continues = args.take_key("continues").map(str::parse).transpose()?.unwrap_or(false);
            FilesChange::Open { token: next(args)?.parse()?, head, continues }
        }
        "commit" => FilesChange::Commit { parent, save: save(&next(args)?)? },
        "replace" => FilesChange::Replace { parent, save: save(&next(args)?)? },
        "reopen" => FilesChange::Reopen { head },
        "rebooted" => FilesChange::Rebooted {
            generation: Generation { epoch, token: next(args)?.parse()? },
            head: head.map(|head| head.id),
        },
        "damaged" => FilesChange::Damaged { head: save(&next(args)?)?.id },
        "collected" => {
            let again_in_ms =
                args.take_key("again").map(str::parse::<u64>).transpose()?.map(|seconds| seconds * 1000);
            FilesChange::Collected { anchor: save(&next(args)?)?.id, again_in_ms }
        }
        _ => {
            let generation = Generation { epoch, token: next(args)?.parse()? };
            let message = next(args)?;
            let kind = match message.as_str() {
                "failing" => SaveProblemKind::Failing,
                "too_large" => SaveProblemKind::TooLarge,
                "missing" => SaveProblemKind::Missing,
                other => return Err(format!("{other} is no trouble").into()),
            };
            FilesChange::SaveProblem { generation, kind, message }
        }
    })
}

/// `name` is one of [`NAMES`].
pub fn command(replica: &Replica, name: &str, args: &mut ArgumentConsumer<'_>) -> Result<Command> {
    let store = args.take_key("store").unwrap_or(files::STORE).to_owned();
    let epoch = args.take_key("epoch").map(str::parse).transpose()?.unwrap_or(1);
    let action = match name {
        "own" => {
            FilesAction::Own { awaited: std::iter::from_fn(|| args.next_pos()).map(str::to_owned).collect() }
        }
        "notes_listed" => FilesAction::Listed { data_id: next(args)? },
        "code" => {
            let template = next(args)?;
            let action = match next(args)?.as_str() {
                "begin" => CodeAction::Begin,
                "commit" => CodeAction::Commit(code::save(next(args)?.parse()?)),
                "release" => CodeAction::Release,
                other => return Err(format!("{other} is no action on code").into()),
            };
            FilesAction::Code { template, action }
        }
        "give" => {
            let key = key(&next(args)?, "");
            FilesAction::Checkpoint { key, action: CheckpointAction::GiveTo(next(args).ok()) }
        }
        "fork" => {
            let key = key(&next(args)?, "");
            let save = Save { kind: SaveKind::Import, ..save(&next(args)?)? };
            let action = CheckpointAction::Fork { parent: None, save, template: Some(next(args)?) };
            FilesAction::Checkpoint { key, action }
        }
        "reserve" => FilesAction::Reserve { key: key(&next(args)?, "") },
        _ => {
            let key = key(&next(args)?, "");
            let id = if name == "replace" { None } else { Some(DroneId(next(args)?.parse()?)) };
            let drone = id.map(|id| replica.view().drone(id)).transpose()?.flatten();
            let drone = id.zip(drone.and_then(|drone| drone.data_id));
            FilesAction::Change { key, drone, change: change(name, epoch, args)? }
        }
    };
    Ok(files::command(&store, epoch, action))
}

/// Makes the records of the stores those of another cluster, as they are after a restore.
pub fn disown_stores(replica: &mut Replica) -> Result<()> {
    let mut txn = Txn::new(&replica.state);
    let level = replica.view().format_level()?;
    for (url, store) in replica.view().files_stores()? {
        let store = FilesStoreRecord { cluster_id: "earlier".to_owned(), ..store };
        txn.put(Table::FilesStores, url.into_bytes(), encode_at(&store, level));
    }
    let writes = txn.into_writes();
    replica.state.commit(writes);
    Ok(())
}
