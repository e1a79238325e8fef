//! The examples and commands of the documents, run as their readers run them.

use crate::cli::for_cluster;
use crate::dev::DevCluster;
use crate::support::KillOnDrop;
use holdfast_tests::harness::{Cluster, LONG, binary, wait_until};
use std::fs;
use std::path::Path;
use tokio::process::Command;

/// A killed holder's key is free after 5 s.
const LEASE: &str = "renew=500ms,soft=3s,hard=3500ms,expiry=5s";

#[tokio::test]
async fn the_connect_example_prints_the_address_of_a_ready_backend() {
    let cluster = Cluster::builder().controllers(1).start().await;
    let backend = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/demo-backend.pl");
    let mut example = Command::from(for_cluster(&cluster, &binary("examples/connect")));
    let output = example.args(["notes", "perl", backend]).output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
    let url = format!("http://{}/", String::from_utf8(output.stdout).unwrap().trim());
    let answer = holdfast_test_support::http::client().get(url).send().await.unwrap().text().await.unwrap();
    assert!(answer.starts_with("key=notes "), "{answer}");
}

#[tokio::test]
async fn two_programs_of_the_lock_example_hold_the_key_one_after_the_other() {
    let cluster = Cluster::builder().controllers(1).drones(0).start().await;
    let run = || async {
        let mut example = Command::from(for_cluster(&cluster, &binary("examples/lock")));
        let output = example.arg("nightly").output().await.unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap().trim().parse::<u64>().unwrap()
    };
    let (first, second) = tokio::join!(run(), run());
    assert_ne!(first, second);
}

#[tokio::test]
async fn the_storage_of_the_fencing_example_refuses_old_tokens() {
    let cluster = Cluster::builder().controllers(1).drones(0).start().await;
    let output = Command::from(for_cluster(&cluster, &binary("examples/fencing"))).output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[tokio::test]
async fn each_server_of_the_documents_example_leads_to_the_open_document() {
    let mut cluster = Cluster::builder().controllers(1).drones(0).lease(LEASE).start().await;
    let mut servers = Vec::new();
    for _ in 0..2 {
        let address = cluster.free_addr().to_string();
        let child = for_cluster(&cluster, &binary("examples/documents")).arg(&address).spawn().unwrap();
        servers.push((KillOnDrop(child), format!("http://{address}/notes")));
    }
    let client = holdfast_test_support::http::client();
    let append = async |url: &str, text: &'static str| {
        let answer = client.post(url).body(text).send().await?.error_for_status()?;
        answer.text().await
    };
    let mut so_far = String::new();
    for ((_, url), text) in servers.iter().zip(["one ", "two"]) {
        so_far.push_str(text);
        // It may not listen yet.
        let answer = wait_until("the server answers", LONG, async || append(url, text).await).await;
        assert_eq!(answer, so_far);
    }
    drop(servers.remove(0));
    let (_, url) = &servers[0];
    let answer = wait_until("the other server opens it", LONG, async || append(url, "new").await).await;
    assert_eq!(answer, "new");
}

#[tokio::test]
async fn the_job_of_the_once_a_day_example_runs_once_and_again_if_it_fails() {
    let cluster = Cluster::builder().controllers(1).drones(0).start().await;
    let (folder, runs) = (cluster.dir(), cluster.dir().join("runs"));
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../controller/cli/examples/once-a-day.sh");
    let run = async |job: &str| {
        let mut machine = for_cluster(&cluster, Path::new(script));
        machine.arg(&folder).args(["sh", "-c", job]).arg(&runs);
        Command::from(machine).status().await.unwrap().code()
    };
    assert_eq!(run("exit 4").await, Some(4));
    let job = "echo run >> $0; sleep 0.2";
    assert_eq!(tokio::join!(run(job), run(job), run(job)), (Some(0), Some(0), Some(0)));
    assert_eq!(fs::read_to_string(&runs).unwrap(), "run\n");
}

/// The blocks of a document that are marked as `sh`.
fn blocks(page: &str) -> impl Iterator<Item = &str> {
    page.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next())
}

/// Runs commands in one shell at the root of the repository. All must succeed. Returns their output.
async fn succeed(cluster: &Cluster, script: &str) -> String {
    let mut shell = for_cluster(cluster, Path::new("/bin/sh"));
    shell.args(["-euxc", script]).current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
    let output = Command::from(shell).output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test]
async fn the_commands_of_locks_md_succeed() {
    let cluster = Cluster::builder().controllers(1).drones(0).start().await;
    let page = include_str!("../../docs/guides/locks.md");
    let (locks, watches) = page.split_once("\n## Watch keys\n").unwrap();
    // A watch never ends, so it cannot run here.
    assert_eq!(blocks(watches).count(), 2, "tests/deploy/quickstart.sh runs two watches");
    let said = succeed(&cluster, &blocks(locks).collect::<String>()).await;
    assert!(said.contains("nightly has token "), "{said}");
}

#[tokio::test]
async fn the_agent_of_agents_md_does_its_task() {
    let cluster = DevCluster::start(1, 2);
    let mut script = "export no_proxy='*'; holdfast cluster ready\n".to_owned();
    script.extend(blocks(include_str!("../../docs/guides/agents.md")));
    let said = cluster.succeed(&script).await;
    // On a busy machine the first backend may still be running at the task's time, so either may do the work.
    for expected in
        ["report: waiting\n", "report: done by a backend", "finished a run\n", "finished the job\n"]
    {
        assert!(said.contains(expected), "{expected:?} is missing from: {said}");
    }
    cluster.stop().await;
}

#[tokio::test]
async fn the_example_of_the_readme_keeps_its_rows_without_their_machine() {
    let readme = include_str!("../../README.md");
    let cluster = DevCluster::start(3, 2);
    // The first block builds, and runs these tests. Our cluster replaces the README's, which has fixed ports.
    let example = String::from_iter(blocks(readme).skip(1))
        .replace("holdfast dev --drones 2 >/dev/null &\n", "")
        .replace("target/rows.toml", &cluster.dir.path().join("rows.toml").display().to_string())
        .replace(":7100", &format!(":{}", cluster.base_port));
    let said = cluster.succeed(&format!("export no_proxy='*'\n{example}")).await;
    assert!(said.ends_with("\nmilk\n"), "{said}");
    let mut printed = said.lines().map(without_numbers);
    let shown = readme.split("```text\n").skip(1).take(2).filter_map(|rest| rest.split("```").next());
    for line in shown.flat_map(str::lines).filter(|line| *line != "…") {
        assert!(printed.any(|it| it == without_numbers(line)), "the README shows {line:?}, but not: {said}");
    }
    cluster.stop().await;
}

/// The words of a line, without the times, tokens and drones that differ from run to run.
fn without_numbers(line: &str) -> Vec<&str> {
    let varies = |word: &str| word.contains(|c: char| c.is_ascii_digit()) || word.starts_with("dr-");
    line.split(' ').filter(|word| !varies(word)).collect()
}

#[tokio::test]
async fn the_session_of_overview_md_goes_as_it_says() {
    let cluster = Cluster::builder().start().await;
    let session: String = blocks(include_str!("../../docs/concepts/overview.md")).collect();
    // On a busy machine a heartbeat may be late.
    let script = format!("export HOLDFAST_CONNECT_WAIT_FOR_DRONE=true\n{session}");
    let said = succeed(&cluster, &script).await;
    let backends = said.lines().filter_map(|line| line.strip_prefix("backend ")?.split_whitespace().next());
    let is_first: Vec<bool> = backends.map(|backend| backend == "ba-first").collect();
    assert_eq!(is_first, [true, true, false], "{said}");
}
