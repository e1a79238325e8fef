use crate::common::listing::Limit;
use crate::common::{ANY_MS, KeyArgs};
use crate::help::RESTORES;
use clap::{Args, Subcommand};
use holdfast_api::FieldError;
use holdfast_api::alarms::AlarmTime;
use holdfast_api::files::SaveId;
use holdfast_api::files_record::{CLUSTER_STORE, check_checkpoint_name};
use holdfast_settings::duration_ms;
use std::path::PathBuf;
use std::str::FromStr;

/// The environment variable of the drone's `--files-store`, shared so that one setting serves both.
const STORE_VARIABLE: &str = "HOLDFAST_FILES_STORE";

#[derive(Debug, Subcommand)]
pub(crate) enum FilesCommand {
    /// List the keys that have files
    List {
        /// Only this namespace
        #[arg(long)]
        namespace: Option<String>,
        /// Only names with this prefix
        #[arg(long)]
        prefix: Option<String>,
        /// Sort order; size lists the largest first, followed by each namespace's total
        #[arg(long, value_enum, default_value_t = ListOrder::Name)]
        sort: ListOrder,
        #[command(flatten)]
        limit: Limit,
    },
    /// Show the state of a key's files and their last save
    Show(KeyArgs),
    /// Show the controllers' copies of the files, and the age and result of backups
    Status {
        /// Forget the backups to this URL: the status omits them until another one runs, and that run accepts
        /// an empty target
        #[arg(long, value_name = "URL")]
        forget_backup: Option<String>,
    },
    /// Save a key's files now, whether its backend runs or has ended, and wait until that is done
    #[command(after_help = "\
Example:
  holdfast files save notes --name before-migration")]
    Save {
        #[command(flatten)]
        key: KeyArgs,
        /// How long to wait for the save
        #[arg(long = "wait-timeout", value_name = "DURATION", default_value = "10m", value_parser = duration_ms("wait-timeout", ANY_MS))]
        wait_timeout_ms: u64,
        /// Keep the save under this name until `holdfast files forget`
        #[arg(long = "name", value_name = "SAVE", value_parser = save_name)]
        checkpoint: Option<String>,
        /// After saving, make this template the owner of the files; with '' they have no owner, and go to
        /// whatever starts the key next
        #[arg(long, value_name = "TEMPLATE", conflicts_with = "checkpoint")]
        give_to: Option<String>,
    },
    /// Remove the name of a save; the save then remains only as long as the history keeps it
    Forget {
        #[command(flatten)]
        key: KeyArgs,
        /// Name of the save
        #[arg(value_name = "SAVE", value_parser = save_name)]
        checkpoint: String,
    },
    /// Copy a key's files to a free key that has none
    Copy(ForkArgs),
    /// List the saves that can be restored, newest first
    History {
        #[command(flatten)]
        key: KeyArgs,
        /// Read the history from this store instead of through a drone; only cluster:// needs a running
        /// cluster. By default $HOLDFAST_FILES_STORE
        #[arg(long, value_name = "URL", env = STORE_VARIABLE, hide_env = true)]
        files_store: Option<String>,
    },
    /// Take one key's files back to an earlier save. Without --restart the key must be free, and its unsaved changes are set aside
    #[command(after_help = format!("\
Examples:
  holdfast files restore notes --save before-migration --restart
  holdfast files restore notes --at 2027-01-31T12:00:00Z --restart

{RESTORES}"))]
    Restore(RestoreArgs),
    /// Delete the files of a free key; its next backend starts with an empty directory
    Delete {
        #[command(flatten)]
        change: ChangeArgs,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Write a save as a tar archive, read directly from the store; only cluster:// needs a running cluster
    Export(ExportArgs),
    /// Replace the files of a free key with the content of a tar archive
    Import(ImportArgs),
    /// Make this cluster the owner of a store, as after `holdfast snapshot restore`
    TakeOver(TakeOverArgs),
    /// Copy each key's last save and named saves to another store, and check that store's content
    Backup(BackupArgs),
    /// List the generations of a backup, or its saves of one key; this needs no cluster
    Generations(GenerationsArgs),
    /// Read everything in a backup, or in the controllers' copies, and exit with 1 if anything cannot be
    /// restored
    Verify {
        /// The backup to verify, which needs no cluster. If omitted, the controllers read and repair their
        /// copies
        url: Option<String>,
    },
    /// Remove a key from all generations of a backup
    Erase(EraseArgs),
    /// Move the files of all keys, with their history, to another store
    Move(MoveArgs),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum ListOrder {
    Name,
    Size,
}

#[derive(Debug, Args)]
pub(crate) struct TakeOverArgs {
    /// The store, if the cluster has several; by default $HOLDFAST_FILES_STORE
    #[arg(long, value_name = "URL", env = STORE_VARIABLE, hide_env = true)]
    pub(super) files_store: Option<String>,
    /// Take over the built-in store even if too few of the controllers' copies of it are left; keys may go
    /// back to earlier saves
    #[arg(long)]
    pub(super) accept_loss: bool,
    /// First copy the backup at this URL, made by `holdfast files backup`, to the built-in store; needs
    /// --accept-loss
    #[arg(long, value_name = "URL")]
    pub(super) from: Option<String>,
    /// Do not ask for confirmation
    #[arg(long)]
    pub(super) yes: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
If another backup to the same URL is running, this one waits for it, and then makes its own. It fails if it has waited for 30
minutes.

Example:
  holdfast files backup s3://backups/holdfast --with-controllers")]
pub(crate) struct BackupArgs {
    /// The target, s3://BUCKET/PREFIX with the AWS_* variables, or file:///PATH
    pub(super) url: String,
    /// The store to copy from, if several have keys
    #[arg(long, value_name = "URL")]
    pub(super) files_store: Option<String>,
    /// Also store a backup of the controllers in the target, for `holdfast snapshot fetch`; the newest 48 are
    /// kept, as are those that belong to a generation
    #[arg(long)]
    pub(super) with_controllers: bool,
    /// How long to keep one backup generation per day, besides the hourly ones of the last day; 0 keeps only
    /// the newest. By default the value last given for this target, or else 7d
    #[arg(long = "keep", value_name = "DURATION", value_parser = duration_ms("keep", ANY_MS))]
    pub(super) keep_ms: Option<u64>,
    /// Read back, verify and repair the whole backup now; by default each run reads only a part of it, so
    /// that everything is read within a week
    #[arg(long)]
    pub(super) read_all: bool,
}

#[derive(Debug, Args)]
pub(crate) struct GenerationsArgs {
    /// The backup, s3://BUCKET/PREFIX with the AWS_* variables, or file:///PATH
    pub(super) url: String,
    /// Name of the key whose saves to list
    #[arg(value_name = "KEY")]
    pub(super) name: Option<String>,
    /// Namespace of the key
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(super) namespace: String,
}

#[derive(Debug, Args)]
pub(crate) struct EraseArgs {
    #[command(flatten)]
    pub(super) key: KeyArgs,
    /// The backup, s3://BUCKET/PREFIX with the AWS_* variables, or file:///PATH
    #[arg(long, value_name = "URL")]
    pub(super) from: String,
    /// Do not ask for confirmation
    #[arg(long)]
    pub(super) yes: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
On a controller's machine of `holdfast init` it also restarts the backends with files and switches every machine. Elsewhere it
names the steps that are left. An S3 store needs the AWS_* variables.

Example:
  holdfast files move s3://files/holdfast")]
pub(crate) struct MoveArgs {
    /// The new store: cluster://, s3://BUCKET/PREFIX or file:///PATH
    pub(super) url: String,
    /// The store to move from, if several have keys
    #[arg(long, value_name = "URL")]
    pub(super) files_store: Option<String>,
    /// Only copy the saves, while the keys keep running
    #[arg(long)]
    pub(super) prepare: bool,
    /// Do not ask before terminating the backends with files and switching the machines
    #[arg(long)]
    pub(super) yes: bool,
    #[command(flatten)]
    pub(super) place: crate::machine::args::DirArgs,
}

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    pub(super) change: ChangeArgs,
    /// Name of the save, or its id from `holdfast files history`; by default the last one
    #[arg(long, value_name = "SAVE")]
    pub(super) save: Option<SaveArg>,
    /// Restore the newest remaining save that was made by this time, in RFC 3339 with an offset, such as
    /// 2027-01-31T12:00:00Z
    #[arg(long, value_name = "TIME", conflicts_with = "save", value_parser = |at: &str| AlarmTime::at(at).resolve(0).map(|_| at.to_owned()))]
    pub(super) at: Option<String>,
    /// First terminate the key's backend and wait for its final save. Requests to start the key wait until
    /// the restore is done; with --from, they are refused during the upload
    #[arg(long)]
    pub(super) restart: bool,
    /// Take the save from this backup, even if the key was deleted; `holdfast files generations` lists the
    /// backup's saves
    #[arg(long, value_name = "URL")]
    pub(super) from: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct ForkArgs {
    /// Name of the key to copy from
    pub(super) from: String,
    /// Name of the key to copy to
    pub(super) to: String,
    /// Namespace of both keys
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(super) namespace: String,
    /// Name of the save to copy, or its id from `holdfast files history`; by default the files are saved now
    #[arg(long, value_name = "SAVE")]
    pub(super) save: Option<SaveArg>,
}

#[derive(Debug, Args)]
pub(crate) struct ChangeArgs {
    #[command(flatten)]
    pub(super) key: KeyArgs,
    /// The store with the key's files; needed if the cluster has several and no record of those files
    #[arg(long, value_name = "URL")]
    pub(super) files_store: Option<String>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
An S3 store needs the same AWS_* variables as the drones, and cluster:// an admin token. To include all that a running backend has
written, run `holdfast files save` first.

Example:
  holdfast files export notes --files-store s3://backups/holdfast -o notes.tar")]
pub(crate) struct ExportArgs {
    #[command(flatten)]
    pub(super) key: KeyArgs,
    /// The drones' store: cluster://, s3://BUCKET/PREFIX or file:///PATH; $HOLDFAST_FILES_STORE sets it too
    #[arg(long, value_name = "URL", env = STORE_VARIABLE, hide_env = true, default_value = CLUSTER_STORE)]
    pub(super) files_store: String,
    /// Id of the save, from `holdfast files history`, or its name, which needs the cluster; by default the
    /// newest in the store
    #[arg(long, value_name = "SAVE")]
    pub(super) save: Option<SaveArg>,
    /// File to write, which is replaced only once the archive is complete; - for standard output
    #[arg(long, short, value_name = "FILE", default_value = "-")]
    pub(super) output: PathBuf,
}

#[derive(Debug, Args)]
#[command(after_help = "\
An S3 store needs the same AWS_* variables as the drones. The key is locked until the import is done.

Example:
  tar -C data -c . | holdfast files import notes --files-store s3://backups/holdfast")]
pub(crate) struct ImportArgs {
    #[command(flatten)]
    pub(super) key: KeyArgs,
    /// Tar archive, which may be compressed with gzip or zstd; - for standard input
    #[arg(default_value = "-")]
    pub(super) file: PathBuf,
    /// The drones' store: cluster://, s3://BUCKET/PREFIX or file:///PATH; $HOLDFAST_FILES_STORE sets it too
    #[arg(long, value_name = "URL", env = STORE_VARIABLE, hide_env = true, default_value = CLUSTER_STORE)]
    pub(super) files_store: String,
}

#[derive(Debug, Clone)]
pub(crate) enum SaveArg {
    Id(SaveId),
    Name(String),
}

impl FromStr for SaveArg {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        text.parse().map(Self::Id).or_else(|_| save_name(text).map(Self::Name)).map_err(|_| {
            FieldError::new(
                "save",
                "must be a name from `holdfast files show`, or an id from `holdfast files history`, such as 1-482-1798562518219",
            )
        })
    }
}

fn save_name(text: &str) -> Result<String, FieldError> {
    check_checkpoint_name(text).map(|()| text.to_owned())
}
