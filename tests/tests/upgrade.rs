//! Every version can be followed by the next (invariant 10).

mod command_lines;
mod fixtures;
mod migration;
mod mixed_files;
mod rolling;
mod stored;
mod stored_built_in;
mod stored_drones;
mod stored_files;
mod stored_machine;
mod stored_settings;
mod stored_shipped;
mod surface;

use holdfast_api::http::StatusResponse;
use holdfast_tests::harness::{Cluster, binary, command};
use std::path::{Path, PathBuf};

/// What the programs of a released commit have written.
fn fixture(commit: &str, name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures").join(commit).join(name)
}

/// The commit of version 0.7.
const LAST_RELEASE: &str = "9b460cc2";

/// A program of the last release, which `tests/build-released.sh` builds.
fn released(program: &str) -> PathBuf {
    let path =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/released").join(LAST_RELEASE).join(program);
    assert!(path.is_file(), "{} is missing: run `make test-upgrade`", path.display());
    path
}

#[tokio::test]
async fn a_program_and_its_status_name_the_same_version_and_commit() {
    let cluster = Cluster::builder().controllers(1).drones(0).start().await;
    let status: StatusResponse = cluster.http.get(&format!("{}/ctrl/status", cluster.url(0))).await.ok();
    for name in ["holdfast", "holdfast-controller", "holdfast-drone"] {
        let output = command(&binary(name), None).arg("--version").output().unwrap();
        let said = String::from_utf8(output.stdout).unwrap();
        assert_eq!(said.trim(), format!("{name} {} ({})", status.version, status.hash));
    }
    let log = cluster.controllers[0].log();
    let first = log.lines().next().unwrap_or_default();
    assert!(first.contains(&format!("{} ({})", status.version, status.hash)), "{first}");
}
