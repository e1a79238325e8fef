//! A drone's disk stalls under a backend's write.

use super::database::Engine;
use super::service::{Setup, plan};
use holdfast_tests::harness::{FileSystem, lacks_machines, skip};
use serde_json::json;
use std::time::Duration;
use tokio::time::sleep;

/// Long enough for several of the interval's saves, which read the file without the write.
const STALL: Duration = Duration::from_secs(4);

/// Such a write sets the file's times when it begins, and nothing shows when it has changed the content.
async fn stall_a_direct_write(file_system: FileSystem) {
    if lacks_machines() {
        return;
    }
    let setup = Setup::new(plan().drone_machines(file_system), Engine::Direct).await;
    let service = setup.files(json!({"every_seconds": 1})).start().await;
    service.visitor.write().await;
    service.site.sync_disk(0);

    let stall = match service.site.cluster.drones[0].machine().stall_disk() {
        Ok(stall) => stall,
        Err(error) => return skip(format!("a disk cannot be stalled: {error}")),
    };
    let release = async {
        sleep(STALL).await;
        assert_eq!(service.visitor.acks().len(), 1, "the write was not stalled");
        drop(stall);
    };
    tokio::join!(service.visitor.write(), release);
    service.assert_saved().await;
}

#[tokio::test]
async fn an_asynchronous_write_that_takes_seconds_is_saved_before_its_response_on_ext4() {
    stall_a_direct_write(FileSystem::Ext4).await;
}

#[tokio::test]
async fn an_asynchronous_write_that_takes_seconds_is_saved_before_its_response_on_xfs() {
    stall_a_direct_write(FileSystem::Xfs).await;
}
