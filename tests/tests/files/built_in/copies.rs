//! What the controllers say of their copies, and what those directories hold.

use crate::cli::{holdfast, said};
use crate::files::key::Key;
use crate::files::site::{FilesCluster, rows_in, untar};
use crate::support::metric;
use holdfast_api::files::SaveId;
use holdfast_api::files_copies::{CopyStatus, FilesStatus};
use holdfast_tests::harness::{Cluster, ClusterBuilder, LONG, wait_slowly};
use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use tempfile::TempDir;

pub const STORE: &str = "cluster://";

/// Three controllers and two drones.
pub fn plan() -> ClusterBuilder {
    Cluster::builder().drones(2).built_in_files()
}

impl FilesCluster {
    /// Waits until the status at the controller `asked` counts so many complete copies.
    pub async fn wait_copies_at(&self, asked: usize, count: u64) -> FilesStatus {
        let url = format!("{}/ctrl/files/status", self.cluster.url(asked));
        wait_slowly(&format!("each save has {count} copies"), LONG, async || {
            let status: FilesStatus = self.cluster.http.get(&url).await.success()?;
            if status.in_use && status.copies == count { Ok(status) } else { Err(format!("{status:?}")) }
        })
        .await
    }

    pub async fn wait_copies(&self, count: u64) -> FilesStatus {
        self.wait_copies_at(0, count).await
    }

    /// Waits until the status has a problem for the copy at `index` that says this.
    pub async fn wait_copy_problem(&self, index: usize, text: &str) -> CopyStatus {
        wait_slowly(&format!("the copy {index} has a problem with {text:?}"), LONG, async || {
            let status: FilesStatus = self.get("files/status").await.success()?;
            let copy = status.controllers.iter().find(|it| it.member == self.cluster.id(index));
            let copy = copy.filter(|it| it.problem.as_ref().is_some_and(|problem| problem.contains(text)));
            copy.cloned().ok_or_else(|| format!("{status:?}"))
        })
        .await
    }

    /// The value of `holdfast_files_copy_NAME` at a controller.
    pub async fn copy_metric(&self, index: usize, name: &str) -> u64 {
        metric(&self.cluster.metrics(index).await, &format!("holdfast_files_copy_{name}"))
    }

    /// A controller's copy as a store of its own.
    pub fn copy_url(&self, index: usize) -> String {
        format!("file://{}", self.cluster.controllers[index].files_dir().display())
    }

    /// The paths and sizes of a key's objects in a copy.
    pub fn objects(&self, index: usize, key: &Key) -> BTreeMap<PathBuf, u64> {
        let children = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten();
        let prefix = format!("{}-", key.name);
        children(self.cluster.controllers[index].files_dir().join("keys"))
            .filter(|folder| folder.file_name().to_string_lossy().starts_with(&prefix))
            .flat_map(|folder| children(folder.path()))
            .filter_map(|object| Some((object.path(), object.metadata().ok()?.len())))
            .collect()
    }

    /// Exports the key's last save from a store, and unpacks it.
    pub async fn unpack_head(&self, store: &str, key: &Key) -> Result<TempDir, String> {
        self.unpack(store, key, self.files(key).await.head.expect("a save").id).await
    }

    pub async fn unpack(&self, store: &str, key: &Key, save: SaveId) -> Result<TempDir, String> {
        let save = save.to_string();
        // No controller listens at the second address.
        let controller = if store == STORE { self.url() } else { "http://127.0.0.1:9".to_owned() };
        let archive = self.cluster.dir().join("head.tar").display().to_string();
        let export = ["files", "export", &key.name, "--save", &save, "--files-store", store, "-o", &archive];
        let output = holdfast(&[&["--controller", &controller], &export[..]].concat()).await;
        if !output.status.success() {
            return Err(said(&output));
        }
        Ok(untar(archive).await)
    }

    /// Waits until the copy at `index` could restore the key's last save alone, and returns that save's
    /// files.
    pub async fn wait_head_in(&self, index: usize, key: &Key) -> TempDir {
        let store = self.copy_url(index);
        wait_slowly(&format!("{store} has {}", key.name), LONG, async || self.unpack_head(&store, key).await)
            .await
    }

    /// The same, and checks the key's rows.
    pub async fn wait_rows_in(&self, index: usize, key: &Key) {
        assert_eq!(rows_in(self.wait_head_in(index, key).await.path()), key.rows);
    }

    /// As [`Self::wait_rows_in`], but they must be there already.
    pub async fn assert_rows_in(&self, index: usize, key: &Key) {
        assert_eq!(rows_in(self.unpack_head(&self.copy_url(index), key).await.unwrap().path()), key.rows);
    }

    /// Kills a controller, and deletes its data and its copy. Returns the id that it had.
    pub fn destroy_controller(&mut self, index: usize) -> u64 {
        let id = self.cluster.wipe(index);
        fs::remove_dir_all(self.cluster.controllers[index].files_dir()).unwrap();
        id
    }
}
