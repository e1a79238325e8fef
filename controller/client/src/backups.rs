//! Client methods for the status of backups.

use crate::client::Client;
use crate::error::ClientError;
use holdfast_api::files_backups::{BackupList, BackupReport, BackupStatus};
use holdfast_api::http::DrainResult;

impl Client {
    /// Gets the age and the result of the backups to each target.
    pub async fn backups(&self) -> Result<Vec<BackupStatus>, ClientError> {
        Ok(self.run(&self.get(["ctrl", "files", "backups"])).await?.json::<BackupList>()?.backups)
    }

    /// Reports a backup's start, result or removal to the cluster. Returns whether anything changed.
    pub async fn report_backup(&self, report: &BackupReport) -> Result<bool, ClientError> {
        Ok(self.run(&self.post(["ctrl", "files", "backups"], report)?).await?.json::<DrainResult>()?.updated)
    }
}
