//! Store ownership, which decides which cluster may write to a store and delete from it.
//!
//! A cluster claims a store by writing an object named after an epoch and itself. Claims are never changed or
//! deleted, so no conditional write is needed: if two clusters claim one epoch, neither is the owner.
//!
//! A backup records its retention period in an object that looks like another cluster's claim of epoch 0.
//! That stops release 0.5 from writing to the backup, which would delete the saves kept from earlier backup
//! runs. Release 0.5 can still restore from it.

use crate::store::Store;
use crate::store::error::{FilesError, Result};
use crate::store::objects::Folder;
use bytes::Bytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_');
/// The name prefix of the object that records a backup's retention period. Release 0.5 refuses to write to
/// such a backup and prints the object's name, so the name is worded as advice to upgrade.
const RETENTION_PREFIX: &str = "00000000000000000000-upgrade-holdfast-to-continue-this-backup-";

/// The owner of a store: the cluster that has claimed the largest epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Owner {
    Nobody,
    Cluster {
        id: String,
        epoch: u64,
    },
    /// Several clusters claim the same epoch. A claim of a larger epoch resolves the conflict.
    Contested {
        epoch: u64,
    },
}

impl Owner {
    pub fn epoch(&self) -> u64 {
        match self {
            Self::Nobody => 0,
            Self::Cluster { epoch, .. } | Self::Contested { epoch } => *epoch,
        }
    }
}

fn claim_name(cluster_id: &str, epoch: u64) -> String {
    format!("{epoch:020}-{}", utf8_percent_encode(cluster_id, ESCAPED))
}

pub fn claim_object(cluster_id: &str, epoch: u64) -> (String, Bytes) {
    (
        claim_name(cluster_id, epoch),
        "A Holdfast cluster has claimed this prefix. Do not delete this object.\n".into(),
    )
}

/// Parses a claim's name into cluster id and epoch. Rejects other spellings, such as temporary files.
pub fn parse_claim(name: &str) -> Option<(String, u64)> {
    let (epoch, id) = name.split_once('-')?;
    let (id, epoch) = (percent_decode_str(id).decode_utf8().ok()?.into_owned(), epoch.parse().ok()?);
    (claim_name(&id, epoch) == name).then_some((id, epoch))
}

fn parse_retention(name: &str) -> Option<u64> {
    name.strip_prefix(RETENTION_PREFIX)?.split_once('-')?.1.parse().ok()
}

impl Store {
    /// Reads the owner from the store. A `file://` store that does not exist yet belongs to nobody.
    pub async fn owner(&self) -> Result<Owner> {
        let mut owner = Owner::Nobody;
        for (id, epoch) in self.claims().await? {
            if owner == Owner::Nobody || epoch > owner.epoch() {
                owner = Owner::Cluster { id, epoch };
            } else if epoch == owner.epoch() {
                owner = Owner::Contested { epoch };
            }
        }
        Ok(owner)
    }

    /// Claims the store, and returns the resulting owner, which may be another cluster. This is the only call
    /// that creates a missing `file://` store.
    pub async fn claim(&self, cluster_id: &str, epoch: u64) -> Result<Owner> {
        self.create().await?;
        let (name, text) = claim_object(cluster_id, epoch);
        self.write(&Folder::Owners, &name, vec![text]).await?;
        self.owner().await
    }

    /// Returns all claims as (cluster id, epoch), in ascending order of epoch.
    pub async fn claims(&self) -> Result<Vec<(String, u64)>> {
        let mut listing = self.list(&Folder::Owners).await?;
        listing.retain(|(name, _)| parse_retention(name).is_none());
        let mut claims: Vec<_> = listing.iter().filter_map(|(name, _)| parse_claim(name)).collect();
        claims.sort_by_key(|(_, epoch)| *epoch);
        Ok(claims)
    }

    /// Returns the retention in milliseconds, if this store is a backup that has recorded one.
    pub async fn backup_retention(&self) -> Result<Option<u64>> {
        if self.bucket.is_none() {
            return Ok(None);
        }
        Ok(self.list(&Folder::Owners).await?.iter().filter_map(|(name, _)| parse_retention(name)).max())
    }

    /// Records a backup's retention period in an object's name, which also stops release 0.5 from writing to
    /// the backup. That release accepts a name that the source store has too, as it does after a restore by
    /// 0.5. So the name includes `epoch`, which each restore raises, to differ from any restored name.
    pub(crate) async fn set_backup_retention(&self, keep_ms: u64, epoch: u64) -> Result<()> {
        let wanted = format!("{RETENTION_PREFIX}{epoch}-{keep_ms}");
        let listing = self.list(&Folder::Owners).await?;
        if listing.iter().all(|(name, _)| *name != wanted) {
            let text = "This name records the retention of a Holdfast backup. Do not delete this object.\n";
            self.write(&Folder::Owners, &wanted, vec![text.into()]).await?;
        }
        for (name, _) in listing.iter().filter(|(name, _)| *name != wanted && parse_retention(name).is_some())
        {
            self.delete(&Folder::Owners, name).await?;
        }
        Ok(())
    }

    /// Rereads the owner, and fails with [`FilesError::NotOwner`] unless it is this cluster in this epoch.
    pub async fn check_owner(&self, cluster_id: &str, epoch: u64) -> Result<()> {
        let state = match self.owner().await? {
            Owner::Cluster { id, epoch: claimed } if id == cluster_id && claimed == epoch => return Ok(()),
            Owner::Cluster { id, epoch } => format!("belongs to the cluster {id} in epoch {epoch}"),
            Owner::Contested { epoch } => format!("is claimed by several clusters in epoch {epoch}"),
            Owner::Nobody => self.require_root().await.map(|()| "has no owner".to_owned())?,
        };
        Err(FilesError::NotOwner(format!(
            "{} {state}; if no other cluster uses it, run `holdfast files take-over`",
            self.url()
        )))
    }

    /// Writes a probe object, to verify that the drone with `data_id` can write to the store.
    pub async fn probe(&self, data_id: &str) -> Result<()> {
        let name = utf8_percent_encode(data_id, ESCAPED).to_string();
        self.write(
            &Folder::Probes,
            &name,
            vec!["A Holdfast drone has checked that it can write here.\n".into()],
        )
        .await
    }
}
