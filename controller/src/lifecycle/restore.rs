//! `holdfast-controller restore`: makes the data directory of a new cluster's first member from a backup. `holdfast
//! snapshot restore` starts it, so that the command line program does not contain RocksDB.

use crate::secrets::access_secrets;
use crate::settings::expected::Members;
use clap::Parser;
use holdfast_api::lease::parse_duration_ms;
use holdfast_api::{FieldError, LeaseConfig};
use holdfast_files::{DirectoryError, DirectoryUse, check_directory};
use holdfast_joining::token_digest;
use holdfast_raft_store::restore::{RestoreError, RestoreOptions, Restored, check_empty, restore};
use serde_json::json;
use std::path::PathBuf;

/// Restore a backup into the data directory of a new cluster's first member; add the other members afterwards
#[derive(Debug, Clone, Parser)]
#[command(name = "holdfast-controller restore", bin_name = "holdfast-controller restore", version)]
pub struct RestoreFlags {
    /// The backup, or a data directory of format 0
    pub file: PathBuf,
    /// Data directory to create; it must be missing or empty
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Peer address at which members added later reach this one
    #[arg(long, value_name = "HOST:PORT", required_unless_present = "initial_cluster")]
    pub advertise_peer: Option<String>,
    /// Id of the member
    #[arg(long, hide = true, value_parser = holdfast_settings::number("id", holdfast_raft_store::CHOSEN_IDS))]
    pub id: Option<u64>,
    /// All members. Only the first is restored, and its controller adds the others
    #[arg(long, hide = true, value_parser = Members::parse)]
    pub initial_cluster: Option<Members>,
    /// Issue only fencing tokens above this one; needed if a wall clock was wrong at this restore or an earlier one
    #[arg(long, value_name = "TOKEN", default_value_t = 0)]
    pub above_token: u64,
    /// Refuse acquisitions for this long, if it exceeds the backup's longest ttl; needed if another restore
    /// has raised the longest ttl since the backup was made
    #[arg(long, value_name = "DURATION")]
    pub quarantine: Option<String>,
    /// Lease durations of the new cluster; by default those of the backup
    #[arg(long, value_name = "DURATIONS", value_parser = holdfast_settings::lease)]
    pub lease: Option<LeaseConfig>,
    /// Longest ttl of a key in the new cluster; by default that of the backup
    #[arg(long, value_name = "DURATION")]
    pub max_ttl: Option<String>,
    /// File with a new admin token for the new cluster: at least 43 random characters
    #[arg(long, value_name = "FILE")]
    pub bootstrap_token_file: Option<PathBuf>,
    /// Keep admin tokens; any that was revoked after the backup was made becomes valid again
    #[arg(long)]
    pub keep_admin_tokens: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum Failed {
    #[error(transparent)]
    Flag(#[from] FieldError),
    #[error(transparent)]
    Restore(#[from] RestoreError),
    #[error("--data-dir is not usable: {0}")]
    DataDir(#[from] DirectoryError),
}

impl Failed {
    /// Returns true for a usage error, as opposed to a problem with the backup or the disk.
    pub fn is_wrong_use(&self) -> bool {
        matches!(self, Self::Flag(_) | Self::Restore(RestoreError::Arguments(_)))
    }
}

impl RestoreFlags {
    pub async fn run(self) -> Result<String, Failed> {
        let quarantine_ms = match &self.quarantine {
            None => 0,
            Some(text) => parse_duration_ms("quarantine", text)?,
        };
        let admin_secret = self.bootstrap_token_file.as_deref().map(access_secrets::read).transpose();
        let admin_secret =
            admin_secret.map_err(|problem| FieldError::new("bootstrap-token-file", problem))?;
        let listed = self.initial_cluster.as_ref().map(|members| members.address_of(self.id)).transpose()?;
        let member_id = self.id.unwrap_or(1);
        let first = self.initial_cluster.as_ref().map(Members::first);
        if let Some(first) = first.filter(|first| *first != member_id) {
            if self.file.is_dir() {
                let problem = format!(
                    "must be {first}, the lowest of the list: copy the directory to that member, and restore it there"
                );
                return Err(FieldError::new("id", problem).into());
            }
            check_empty(&self.data_dir)?;
            return Ok(match self.json {
                true => json!({"data_dir": self.data_dir, "id": member_id, "added_by": first}).to_string(),
                false => format!(
                    "member {member_id} needs no restore: start it with --id and --initial-cluster. Restore member {first} \
                     and start it with the same list, and it adds this member"
                ),
            });
        }
        let options = RestoreOptions {
            file: self.file,
            data_dir: self.data_dir,
            peer_addr: self.advertise_peer.as_deref().or(listed).unwrap_or_default().to_owned(),
            member_id,
            above_token: self.above_token,
            quarantine_ms,
            lease: self.lease,
            max_ttl_ms: self.max_ttl.map(|text| parse_duration_ms("max-ttl", &text)).transpose()?,
            admin_digest: admin_secret.as_deref().map(token_digest),
            keeps_admins: self.keep_admin_tokens,
        };
        check_directory(&options.data_dir, &[DirectoryUse::Controller])?;
        let restored = restore(&options).await?;
        Ok(if self.json { as_json(&options, &restored) } else { as_text(&options, &restored) })
    }
}

fn as_json(options: &RestoreOptions, restored: &Restored) -> String {
    json!({
        "data_dir": options.data_dir,
        "id": restored.member_id,
        "backup": restored.backup,
        "index": restored.index,
        "cluster_id": restored.cluster_id,
        "cluster_id_prefix": restored.cluster_id,
        "quarantine_ms": restored.quarantine_ms,
        "access_tokens": restored.access_tokens,
        "kept_keys": restored.kept_keys,
        "files_stores": restored.files_stores,
    })
    .to_string()
}

fn as_text(options: &RestoreOptions, restored: &Restored) -> String {
    let backup = &restored.backup;
    let access_tokens = match restored.access_tokens.as_slice() {
        [] => "no access token is kept".to_owned(),
        kept => format!(
            "these access tokens are valid, even if they were revoked after the backup was made; revoke any that should \
             not be: {}",
            kept.join(", ")
        ),
    };
    let kept_keys = match restored.kept_keys {
        0 => String::new(),
        count => {
            format!("{count} kept keys are then started again, even those unkept after the backup was made\n")
        }
    };
    let files = match restored.files_stores.as_slice() {
        [] => String::new(),
        stores => format!(
            "\nkeys with files in {} do not start until you run `holdfast files take-over` for their store, once its drones \
             are connected. Run it only if this cluster replaces the old one, which can then no longer use that store",
            stores.join(", ")
        ),
    };
    let ahead = match restored.is_ahead_of_clock {
        true => ", which is ahead of this machine's clock: pass --above-token to the next restore",
        false => "",
    };
    format!(
        "member {} of the new cluster {} restored in {} from a backup of cluster {} at index {}\n\
         tokens continue above {}{ahead}\n\
         {} keys are freed and {} backends given up as lost; no key is acquired for {} s after the start\n\
         {kept_keys}key URLs and connection tokens of the old cluster are void\n\
         {access_tokens}\n\
         stop every controller of the old cluster before you start this one, then start the others with empty data \
         directories and add them: holdfast cluster add HOST:PORT{files}",
        restored.member_id,
        restored.cluster_id,
        options.data_dir.display(),
        backup.cluster_id,
        backup.index,
        restored.index,
        backup.keys_held,
        backup.backends_live,
        restored.quarantine_ms.div_ceil(1000),
    )
}
