//! Runs the `holdfast` command line.

use holdfast_tests::harness::{Cluster, binary, command};
use serde_json::Value;
use std::path::Path;
use std::process::Output;
use std::time::Duration;
use tokio::process::Command;

pub fn holdfast_command() -> Command {
    command(&binary("holdfast"), None).into()
}

pub async fn holdfast(args: &[&str]) -> Output {
    holdfast_command().args(args).output().await.expect("the command line runs")
}

pub fn said(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

/// What `holdfast cluster status` prints, whatever the verdict.
pub async fn cluster_status(url: &str) -> String {
    said(&holdfast(&["--controller", url, "cluster", "status"]).await)
}

/// A command that must succeed, with `--json`.
pub async fn json(args: &[&str]) -> Value {
    let output = holdfast(&[&["--json"], args].concat()).await;
    assert_eq!(output.status.code(), Some(0), "{args:?}: {}", said(&output));
    serde_json::from_slice(&output.stdout).unwrap_or_else(|e| panic!("{e}: {}", said(&output)))
}

/// Runs a command that must exit with `code` within `timeout`, and returns what it printed.
pub async fn assert_exits(
    args: &[&str],
    variables: &[(String, String)],
    code: i32,
    timeout: Duration,
) -> String {
    let mut cli = holdfast_command();
    cli.args(args).envs(variables.iter().cloned()).kill_on_drop(true);
    let output = tokio::time::timeout(timeout, cli.output()).await.expect("the command ends").unwrap();
    assert_eq!(output.status.code(), Some(code), "{args:?}: {}", said(&output));
    said(&output)
}

/// A command that talks to the cluster, with our programs in its path.
pub fn for_cluster(cluster: &Cluster, program: &Path) -> std::process::Command {
    for_controllers(&cluster.urls(), program)
}

pub fn for_controllers(urls: &[String], program: &Path) -> std::process::Command {
    let own = binary("holdfast").parent().unwrap().display().to_string();
    let path = std::env::var("PATH").unwrap_or_default();
    let mut command = command(program, None);
    command.env("HOLDFAST_CONTROLLER", urls.join(",")).env("PATH", format!("{own}:{path}"));
    command
}
