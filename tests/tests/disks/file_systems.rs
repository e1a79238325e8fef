//! File systems that lack an operation. strace makes its system calls fail.

use super::work_dir;
use holdfast_tests::harness::{Cluster, LONG, binary, command};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Writes a script that runs `program` so that `calls` fail with `errno`.
fn failing(dir: &Path, program: &str, calls: &str, errno: &str) -> PathBuf {
    let script = dir.join(program);
    let strace = format!("strace -D -f -qq -o /dev/null -e trace={calls} -e inject={calls}:error={errno}");
    std::fs::write(&script, format!("#!/bin/sh\nexec {strace} '{}' \"$@\"\n", binary(program).display()))
        .unwrap();
    std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755)).unwrap();
    script
}

/// Runs the script with `--data-dir`, expects it to fail and to create nothing, and returns its output.
fn refusal(script: &Path, args: &str) -> String {
    let parent = work_dir("refused-");
    let mut run = command(Path::new("timeout"), None);
    run.args(["20", "sh"]).arg(script).args(args.split(' ')).arg("--data-dir").arg(parent.path());
    let output = run.output().unwrap();
    assert!(matches!(output.status.code(), Some(1 | 2)), "{output:?}");
    assert_eq!(parent.path().read_dir().unwrap().count(), 0, "{output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

#[test]
fn a_missing_operation_is_named_before_anything_is_stored() {
    let dir = work_dir("scripts-");
    let serve = "--listen 127.0.0.1:0 --peer-listen 127.0.0.1:0 --advertise-url http://127.0.0.1:1";
    let restore = "restore backup --advertise-peer 127.0.0.1:1";
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let controller = format!("--controller http://{}", silent.local_addr().unwrap());
    let drone = &format!("{controller} --cluster a.test --name dr-a");
    let doctor = &format!("{controller} --timeout 0s doctor");
    for (program, args, calls, errno, operation) in [
        ("holdfast-controller", serve, "linkat", "EPERM", "make a hard link"),
        ("holdfast-controller", serve, "flock", "ENOLCK", "lock a file"),
        ("holdfast-controller", serve, "fsync", "EINVAL", "sync a file"),
        ("holdfast-controller", serve, "fdatasync", "EROFS", "sync a file"),
        ("holdfast-controller", serve, "/^rename", "ENOSYS", "rename a directory"),
        ("holdfast-controller", restore, "linkat", "EPERM", "make a hard link"),
        ("holdfast-drone", drone, "bind", "EPERM", "create a Unix socket"),
        ("holdfast", doctor, "linkat", "EPERM", "make a hard link"),
    ] {
        let said = refusal(&failing(dir.path(), program, calls, errno), args);
        assert!(said.contains(&format!("cannot {operation}")), "{program} {args} without {calls}: {said}");
    }
}

/// RocksDB copies files instead after this error, and the built-in store cannot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsupported_hard_links_allow_snapshots_but_no_new_copy_of_the_files() {
    let dir = work_dir("no-links-");
    let builder = Cluster::builder().controllers(1).drones(0).controller_flag("--snapshot-every", "100");
    let mut cluster = builder.start().await;
    let controller = &mut cluster.controllers[0];
    controller.kill9();
    controller.set_program(&failing(dir.path(), "holdfast-controller", "/^link", "EOPNOTSUPP"));
    controller.set_flag("--files-dir", &dir.path().join("files").display().to_string());
    controller.start();
    controller.wait_log(0, "cannot make a hard link, which the built-in store needs", LONG).await;
    cluster.wait_controller(0).await;
    crate::members::propose(&cluster, 0, 250).await;
    assert_ne!(super::metric(&cluster, 0, "holdfast_snapshot_index").await, "0");
}
