//! Generates `docs/reference/backend-variables.md` from the environments that a real backend and a command of `holdfast run` get.
//!
//! This test must work without a container engine. The drone's test of `docker/create.rs` therefore compares the column of
//! containers with what it passes to the engine.

use super::{assert_current, row, table_head};
use crate::cli::{holdfast_command, json};
use holdfast_tests::harness::{Cluster, binary, target_tmp};
use std::collections::BTreeSet;

const INTRODUCTION: &str = "\
# Environment variables of backends

<!-- Made by `make reference` from tests/tests/reference/backend_variables.rs. Change that, not this file. -->

Holdfast sets these variables. Those that it sets override the request's `env`, except for `PATH`, `HOME` and `LANG`. A process
inherits nothing else from its drone, and a container also has the variables of its image. A template can add
[a key's own](../guides/templates.md#a-keys-own-variables). The command of
[`holdfast run`](../guides/locks.md#run-a-command-under-a-key) inherits the whole environment of its caller.
";

/// No backend of this test gets it. The tests in `files/losses.rs` cause such a loss.
const AFTER_A_LOSS: &str = "HOLDFAST_FILES_AS_OF";
/// Only a template has code. The tests in `files/code_runtimes.rs` read this variable.
const WITH_CODE: &str = "HOLDFAST_CODE_DIR";

/// The variables that containers get as well as processes, with their meanings.
const OF_ALL_BACKENDS: [(&str, &str); 12] = [
    (
        "HOST",
        "The address to listen on. For a process it is the drone's `--ip`, or the wildcard address if the machine does not have \
         that address. For a container it is `0.0.0.0`. With `--isolate-backends` it is always the wildcard \
         address, which is `::` if `--ip` is IPv6.",
    ),
    (
        "PORT",
        "The port to listen on: [chosen by the drone](../operating/drones.md#ports-and-open-files) for a process, and 8080 for a \
         container.",
    ),
    ("SESSION_BACKEND_ID", "The id of the backend."),
    ("SESSION_BACKEND_KEY", "The name of the key, without its namespace or tag."),
    (
        "SESSION_BACKEND_FENCING_TOKEN",
        "The [fencing token](../concepts/overview.md#fencing-tokens) of this acquisition of the key.",
    ),
    (
        "SESSION_BACKEND_STATIC_TOKEN",
        "The [token in the backend's URL](../operating/proxy.md#applications-under-a-prefix). Set only with `use_static_token`.",
    ),
    (
        "HOLDFAST_KEY_ID",
        "An id of the key that is the same for all its backends, and differs between namespaces. Use it to name the key's \
         data in a shared store. It is also the label of the key's URL.",
    ),
    (
        "HOLDFAST_PROXY_SECRET",
        "The value of `x-verified-proxy-secret` in every request [from the proxy](../operating/proxy.md#what-the-backend-learns) \
         and in the drone's probes. No client learns it.",
    ),
    (
        "HOLDFAST_SOCKET",
        "The path of the [Unix socket](../operating/drones.md#the-socket-of-a-backend) on which the backend can stay awake, \
         set an alarm and save its files.",
    ),
    (
        "HOLDFAST_FILES_DIR",
        "The [directory that follows the key](../guides/files.md#what-a-backend-sees): `/run/holdfast-data` for a process of a root \
         drone, and `/data` in a container. Set only with `files`.",
    ),
    (
        WITH_CODE,
        "The read-only directory with [its template's code](../guides/code.md#code-on-the-drones): \
         `/run/holdfast-code`, in a container too. Set only if the template has code.",
    ),
    (
        AFTER_A_LOSS,
        "The time of the saved content from which the key goes on, such as `2027-01-31T12:00:00Z`. Set only for the first backend after a \
         `holdfast files restore`, or after the drone with the key's unsaved files was lost.",
    ),
];

/// The variables that containers do not get from Holdfast, with their meanings.
const OF_PROCESSES: [(&str, &str); 5] = [
    (
        "HOLDFAST_BACKEND_DIR",
        "An [empty directory](../operating/drones.md#what-backends-can-reach) that is deleted after the backend has terminated.",
    ),
    (
        "HOLDFAST_MOUNT_DIR",
        "The [directory that outlives the backend](../operating/drones.md#files-that-outlive-a-backend). Set only with a `mount`. \
         A container finds that directory at `/plane-data`.",
    ),
    ("PATH", "The drone's `PATH`, or the standard directories if it has none."),
    (
        "HOME",
        "The drone's `HOME`. It is `HOLDFAST_BACKEND_DIR` if the drone has none or isolates backends, or if a \
         [user](../operating/drones.md#the-user-of-backends) is named for the backend. With `files` it is \
         `HOLDFAST_FILES_DIR` unless `files.home` is false, and in a container if that is true.",
    ),
    ("LANG", "The drone's `LANG`, if it has one."),
];

/// Starts a process backend with every option that adds a variable, and asks it for its environment. `storage` is `mount` or
/// `files`, which exclude each other.
async fn names_in_a_process(cluster: &Cluster, storage: &str) -> BTreeSet<String> {
    let (url, program) = (cluster.url(0), binary("test-backend").display().to_string());
    let [journal, locks] =
        ["JOURNAL", "LOCKDIR"].map(|name| format!("--env={name}={}", cluster.dir().join(name).display()));
    let (id, flag) = (format!("ba-{storage}"), format!("--{storage}"));
    let connect =
        ["--controller", url.as_str(), "connect", "--key", storage, "--id", &id, "--wait-for-drone"];
    let backend = ["--static-token", &flag, journal.as_str(), locks.as_str(), "--", program.as_str()];
    json(&[connect.as_slice(), backend.as_slice()].concat()).await;
    let response = cluster.ask(&id).await;
    // The test backend needs the first two, and adds the others to its response.
    let is_ours = |name: &&String| !matches!(name.as_str(), "JOURNAL" | "LOCKDIR" | "instance" | "pid");
    response.as_object().unwrap().keys().filter(is_ours).cloned().collect()
}

async fn names_under_run(cluster: &Cluster) -> BTreeSet<String> {
    let mut run = holdfast_command();
    run.env_clear().args(["--controller", &cluster.url(0), "run", "--key", "command", "--", "/usr/bin/env"]);
    let output = run.output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
    let printed = String::from_utf8(output.stdout).unwrap();
    printed.lines().filter_map(|line| line.split_once('=')).map(|(name, _)| name.to_owned()).collect()
}

#[tokio::test]
async fn the_page_is_generated_from_the_environments_of_real_backends() {
    let mount_base = tempfile::tempdir_in(target_tmp()).unwrap();
    let cluster = Cluster::builder()
        .controllers(1)
        .files()
        .drone_env("HOLDFAST_MOUNT_BASE", &mount_base.path().display().to_string())
        .drone_env("LANG", "C")
        .start()
        .await;
    let mut in_process =
        &names_in_a_process(&cluster, "mount").await | &names_in_a_process(&cluster, "files").await;
    in_process.extend([AFTER_A_LOSS, WITH_CODE].map(str::to_owned));
    let under_run = names_under_run(&cluster).await;
    let described = OF_ALL_BACKENDS.iter().chain(&OF_PROCESSES);
    assert_eq!(
        described.clone().map(|(name, _)| (*name).to_owned()).collect::<BTreeSet<_>>(),
        &in_process | &under_run,
        "describe exactly the variables that are set"
    );

    let mut page = INTRODUCTION.to_owned();
    page += &table_head(&["variable", "process", "container", "`holdfast run`", "meaning"]);
    for &(name, meaning) in described {
        let in_container = OF_ALL_BACKENDS.contains(&(name, meaning));
        let [process, container, run] = [in_process.contains(name), in_container, under_run.contains(name)]
            .map(|is_set| if is_set { "yes" } else { "no" });
        page += &row(&[&format!("`{name}`"), process, container, run, meaning]);
    }
    assert_current("backend-variables.md", &page);
}
