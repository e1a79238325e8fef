//! The drones' data directories in `drone.tar.xz`, after a power cut. Each key had one backend, `ba-KEY`:
//!
//! | key | its backend at the power cut | its file `note` |
//! | --- | --- | --- |
//! | `ended` | had exited with 3, which the controller knew | |
//! | `unreported` | had exited while the controller and the store were away | `unsaved` on the synced disk, `saved` in the store |
//! | `running` | was running | `unsaved` on the disk, `saved` in the store |

use super::fixture;
use super::stored::read_json;
use super::stored_machine::{DATA_ID_FILE, StoredMachine};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const HOLDFAST: &str = "holdfast --controller http://127.0.0.1:7101";
const FILES_STORE: &str = "--files-store file:///var/lib/holdfast/store";

/// A drone takes a directory with another inode for a copy, and `tar` cannot restore inodes. So this writes the
/// new inode into the stored data id.
fn adopt_unpacked_directory() {
    let Some(recorded) = read_json(Path::new(DATA_ID_FILE))["directory"]["inode"].as_u64() else { return };
    let unpacked = fs::metadata("/var/lib/holdfast/drone/backends").unwrap().ino();
    let [old, new] = [recorded, unpacked].map(|inode| format!("\"inode\":{inode}"));
    fs::write(DATA_ID_FILE, fs::read_to_string(DATA_ID_FILE).unwrap().replace(&old, &new)).unwrap();
}

/// Starts today's controller and drone, and checks the data id and each backend's end and output.
async fn assert_drone_continues(machine: &mut StoredMachine, commit: &str, drone_flags: &str) {
    adopt_unpacked_directory();
    machine.start(
        "controller",
        "exec holdfast-controller --data-dir /var/lib/holdfast/controller-1 --listen 127.0.0.1:7101 \
         --peer-listen 127.0.0.1:7201 --default-cluster localhost:9090",
    );
    let drone = format!(
        "exec holdfast-drone --data-dir /var/lib/holdfast/drone --controller http://127.0.0.1:7101 \
         --name dr-a --cluster localhost:9090 --backend-user holdfast-backend --isolate-backends=false \
         {drone_flags}"
    );
    machine.start("drone", &drone);

    assert_eq!(machine.wait_terminated(HOLDFAST, "ba-ended").await["exit_code"], 3);
    for backend in ["ba-unreported", "ba-running"] {
        // Without the drone's report, the key would expire.
        let record = machine.wait_terminated(HOLDFAST, backend).await;
        assert_eq!(record["termination_reason"], "lost", "{record}");
    }
    assert_eq!(
        read_json(Path::new(DATA_ID_FILE))["data_id"],
        read_json(&fixture(commit, "drone.json"))["data_id"]
    );
    for key in ["ended", "unreported", "running"] {
        let expected = format!("output of {key}\nlast line of {key}\n");
        machine.wait(&format!("{HOLDFAST} backends logs ba-{key}"), |output| output == expected).await;
    }
}

/// Starts the key's next backend, and returns the `note` that it finds.
async fn next_note(machine: &StoredMachine, key: &str) -> String {
    machine.sh(&format!(
        "{HOLDFAST} connect --key {key} --id ba-next-{key} --files --wait-for-drone -- \
         sh -c 'cat $HOLDFAST_FILES_DIR/note'"
    ));
    machine.wait_terminated(HOLDFAST, &format!("ba-next-{key}")).await;
    machine.sh(&format!("{HOLDFAST} backends logs ba-next-{key}"))
}

/// The working copy may be torn, so the key goes on from its last save, and the operator gets the change.
async fn assert_change_is_set_aside(machine: &StoredMachine, key: &str) {
    let read_note = format!(
        r#"cd /var/lib/holdfast/drone/files/unsaved && cat "$(dirname "$(grep -l '"{key}"' */key)")/data/note""#
    );
    machine.wait(&read_note, |note| note == "unsaved\n").await;
    assert_eq!(next_note(machine, key).await, "saved\n");
}

/// The working copy is whole, so the drone saves the change, and the key goes on with it.
async fn assert_change_is_saved(machine: &StoredMachine, key: &str) {
    let read_note = format!("{HOLDFAST} files export {key} {FILES_STORE} | tar -xO");
    machine.wait(&read_note, |note| note == "unsaved\n").await;
    assert_eq!(next_note(machine, key).await, "unsaved\n");
}

fn assert_drone_continues_with_its_files(commit: &str) {
    StoredMachine::run(commit, "drone.tar.xz", 1, async |machine| {
        assert_drone_continues(machine, commit, FILES_STORE).await;
        assert_change_is_set_aside(machine, "running").await;
        assert_change_is_saved(machine, "unreported").await;
    });
}

#[test]
fn the_drone_of_934b95c1_continues_after_a_power_cut() {
    StoredMachine::run("934b95c1", "drone.tar.xz", 1, async |machine| {
        assert_drone_continues(machine, "934b95c1", "").await;
    });
}

#[test]
fn the_drone_of_d4d9bae2_continues_after_a_power_cut_and_sets_its_changes_aside() {
    StoredMachine::run("d4d9bae2", "drone.tar.xz", 1, async |machine| {
        assert_drone_continues(machine, "d4d9bae2", FILES_STORE).await;
        // The notes of 0.4 do not prove that an open working copy was synced.
        for key in ["running", "unreported"] {
            assert_change_is_set_aside(machine, key).await;
        }
    });
}

#[test]
fn the_drone_of_053163a7_continues_after_a_power_cut_with_its_unsaved_changes() {
    assert_drone_continues_with_its_files("053163a7");
}

#[test]
fn the_drone_of_b5cf8d44_continues_after_a_power_cut_with_its_unsaved_changes() {
    assert_drone_continues_with_its_files("b5cf8d44");
}

#[test]
fn the_drone_of_9b460cc2_continues_after_a_power_cut_with_its_unsaved_changes() {
    assert_drone_continues_with_its_files("9b460cc2");
}
