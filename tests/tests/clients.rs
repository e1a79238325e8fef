//! The clients for Python and JavaScript in `controller/client`: their own tests, and their examples on a real cluster.

use crate::cli::said;
use holdfast_tests::harness::{Cluster, LONG, wait_until};
use std::process::Stdio;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{ChildStdout, Command};
use tokio::time::timeout;

const CLIENTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../controller/client");
/// Keys are renewed every second, and hardly ever lost, however busy the machine is.
const LEASE: &str = "renew=1s,soft=40s,hard=50s,expiry=60s";

/// Python with the client's package. It writes no compiled files into the source tree.
fn python() -> Command {
    let mut python = Command::new("python3");
    python.arg("-B").env("PYTHONPATH", format!("{CLIENTS}/python/src"));
    python
}

async fn assert_succeeds(mut command: Command) {
    let output = command.output().await.unwrap();
    assert!(output.status.success(), "{command:?}: {}", said(&output));
}

/// Runs `NAME.py` and then `NAME.mjs` from `tests/clients`. Both must succeed.
async fn run_in_both_languages(cluster: &Cluster, name: &str) {
    for (mut command, extension) in [(python(), "py"), (Command::new("node"), "mjs")] {
        command.arg(format!("{}/tests/clients/{name}.{extension}", env!("CARGO_MANIFEST_DIR")));
        command.env("HOLDFAST_CONTROLLER", cluster.url(0)).kill_on_drop(true);
        timeout(3 * LONG, assert_succeeds(command)).await.unwrap();
    }
}

#[tokio::test]
async fn the_python_clients_own_tests_pass() {
    let mut tests = python();
    tests.args(["-m", "unittest", "discover", &format!("{CLIENTS}/python/tests")]);
    assert_succeeds(tests).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_python_example_continues_after_the_leaders_death() {
    let mut example = python();
    example.arg(format!("{CLIENTS}/python/examples/job.py"));
    assert_continues_after_the_leaders_death(example).await;
}

#[tokio::test]
async fn the_javascript_clients_own_tests_pass() {
    let mut tests = Command::new("node");
    // Since version 22, Node takes no folder as an argument.
    tests.arg("--test").current_dir(format!("{CLIENTS}/js"));
    assert_succeeds(tests).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_javascript_example_continues_after_the_leaders_death() {
    let mut example = Command::new("node");
    example.arg(format!("{CLIENTS}/js/examples/job.js"));
    assert_continues_after_the_leaders_death(example).await;
}

#[tokio::test]
async fn the_programs_in_the_readmes_run_as_they_are() {
    let cluster = Cluster::builder().controllers(1).lease(LEASE).start().await;
    let clients =
        [("python", python(), &["-c"][..]), ("js", Command::new("node"), &["--input-type=module", "-e"])];
    for (language, mut command, flags) in clients {
        let page = std::fs::read_to_string(format!("{CLIENTS}/{language}/README.md")).unwrap();
        let program = page.split("```").find_map(|block| block.strip_prefix(language)).unwrap();
        // In place of `npm install`.
        let program = program.replace("holdfast-client", "./controller/client/js/src/index.js");
        command.args(flags).arg(program).current_dir(format!("{CLIENTS}/../.."));
        command.env("HOLDFAST_CONTROLLER", cluster.url(0)).kill_on_drop(true);
        let output = timeout(LONG, command.output()).await.unwrap().unwrap();
        assert!(
            output.status.success() && output.stdout.ends_with(b"nightly acquired\nnightly released\n"),
            "{output:?}"
        );
    }
}

#[tokio::test]
async fn both_clients_start_a_template_and_get_a_key_url() {
    const PYTHON: &str = "import asyncio, holdfast
backend = asyncio.run(holdfast.aio.Client().connect('py', template='app', key_url_ttl_s=60))
assert '.keys.invalid/?' in holdfast.Client().key_url('py-asleep', 'app', ttl_s=60, user='ann').key_url
[key] = holdfast.Client().keys(prefix='py').keys
print(key.template, key.template_version, backend.key_url)";
    const JS: &str = "import { Client } from './js/src/index.js';
const backend = await new Client().connectReady('js', undefined, { template: 'app', keyUrlTtlMs: 60000 });
const { key_url } = await new Client().keyUrl('js-asleep', 'app', { ttlMs: 60000, user: 'ann' });
const [key, started] = (await new Client().keys({ prefix: 'js' })).keys;
if (started || !key_url.includes('.keys.invalid/?')) throw new Error(key_url);
console.log(`${key.template} ${key.template_version} ${backend.key_url}`);";
    let cluster = Cluster::builder().controllers(1).lease(LEASE).start().await;
    let config = serde_json::json!({"executable": {"command": ["sleep", "600"]}, "ready": "none", "key_domain": "keys.invalid"});
    let version = cluster.client().put_template("app", &config).await.unwrap().version;
    for (mut command, arguments) in
        [(python(), &["-c", PYTHON][..]), (Command::new("node"), &["--input-type=module", "-e", JS])]
    {
        command.args(arguments).current_dir(CLIENTS).env("HOLDFAST_CONTROLLER", cluster.url(0));
        let output = timeout(LONG, command.kill_on_drop(true).output()).await.unwrap().unwrap();
        let said = String::from_utf8_lossy(&output.stdout);
        assert!(said.starts_with(&format!("app {version} http")), "{output:?}");
        assert!(said.contains(".keys.invalid/?holdfast-token="), "{output:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_clients_manage_templates_and_kept_keys_and_read_output() {
    let cluster = Cluster::builder().controllers(1).lease(LEASE).start().await;
    run_in_both_languages(&cluster, "manage").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_clients_save_restore_and_delete_files() {
    let cluster = Cluster::builder().controllers(1).lease(LEASE).files().start().await;
    run_in_both_languages(&cluster, "files").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_clients_set_up_a_key_run_commands_in_it_fork_it_and_delete_it() {
    let cluster = Cluster::builder().controllers(1).lease(LEASE).files().start().await;
    run_in_both_languages(&cluster, "workspace").await;
}

/// What the next line says after `word`.
async fn next_line(lines: &mut Lines<BufReader<ChildStdout>>, word: &str) -> String {
    let line = timeout(LONG, lines.next_line()).await.unwrap().unwrap();
    let line = line.unwrap_or_else(|| panic!("it ended before it wrote {word:?}"));
    line.strip_prefix(word).unwrap_or_else(|| panic!("{line:?} instead of {word:?}")).trim().to_owned()
}

/// Runs the example `job`, which holds a key of its own, connects to a backend, and follows it until it ends. Meanwhile the
/// leader is killed, to which the example is connected.
async fn assert_continues_after_the_leaders_death(mut example: Command) {
    let mut cluster = Cluster::builder().lease(LEASE).start().await;
    example
        .env("HOLDFAST_CONTROLLER", cluster.urls().join(","))
        .args(["nightly", "perl", concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/demo-backend.pl")])
        .stdout(Stdio::piped())
        .kill_on_drop(true);
    let mut running = example.spawn().unwrap();
    let mut lines = BufReader::new(running.stdout.take().unwrap()).lines();
    let token: u64 = next_line(&mut lines, "token").await.parse().unwrap();
    let address = next_line(&mut lines, "ready").await;
    assert!(cluster.http.get(&format!("http://{address}/")).await.text.starts_with("key=nightly "));
    while !next_line(&mut lines, "").await.starts_with("ready") {}

    let leader = cluster.leader().await;
    cluster.controllers[leader].kill9();
    cluster.leader_other_than(leader).await;
    let before = cluster.key("nightly-runner").await.unwrap();
    assert_eq!(before.token, token);
    wait_until("the key is renewed by the new leader", LONG, async || {
        match cluster.key("nightly-runner").await {
            Some(key) if key.token == token && key.expires_at > before.expires_at => Ok(()),
            other => Err(other),
        }
    })
    .await;

    let backend = cluster.key("nightly").await.unwrap().backend;
    cluster.client().terminate(&backend, holdfast_api::TerminationKind::Soft).await.unwrap();
    next_line(&mut lines, "terminating").await;
    next_line(&mut lines, "terminated").await;
    assert!(timeout(LONG, running.wait()).await.unwrap().unwrap().success());
    assert_eq!(cluster.key("nightly-runner").await, None, "the key is released at the end");
}
