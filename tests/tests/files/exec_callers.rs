//! What the caller of a command can rely on, whichever runtime has the backend.

use holdfast_api::AccessRole;
use holdfast_api::access_tokens::CreateAccessToken;
use holdfast_api::bulk::{self, PAYLOAD_BYTES_MAX};
use holdfast_api::exec::{CHUNK_BYTES_MAX, ExecInput, ExecOutput, ExecRequest, ExecStarted};
use holdfast_client::{Client, ClientError, Execution};
use holdfast_tests::harness::{Cluster, LONG, wait_until};
use nix::sys::signal::Signal;
use std::fs::File;
use std::time::Duration;
use tokio::time::timeout;

fn shell(script: &str) -> ExecRequest {
    ExecRequest::new("k", ["sh", "-c", script]).with_stdin(true)
}

async fn read(execution: &Execution) -> Result<ExecOutput, ClientError> {
    timeout(LONG, execution.read()).await.expect("the command writes or ends")
}

/// Starts a command that runs `first`, and then sleeps without reading its input.
async fn start_sleep(client: &Client, first: &str) -> Execution {
    let execution = client.exec(&shell(&format!("{first}; echo up; sleep 600"))).await.unwrap();
    assert_eq!(read(&execution).await.unwrap().stdout, b"up\n");
    execution
}

fn assert_unknown<T: std::fmt::Debug>(result: Result<T, ClientError>) {
    assert!(matches!(result, Err(ClientError::OutcomeUnknown { .. })), "{result:?}");
}

async fn start_cluster() -> Cluster {
    let cluster = Cluster::builder().controllers(1).tokens().start().await;
    cluster.connect_ready("k").await;
    cluster
}

#[tokio::test]
async fn revoking_a_token_ends_its_commands_and_no_others() {
    let cluster = start_cluster().await;
    let admin = cluster.client();
    let other = admin.exec(&shell("cat")).await.unwrap();
    let token = admin.issue_access_token(&CreateAccessToken::new("ann", AccessRole::Connect)).await.unwrap();
    let path = cluster.dir().join("command.lock");
    let locking = format!("trap '' HUP; exec 9>'{}'; flock 9", path.display());
    let revoked = start_sleep(&cluster.client_with(Some(&token.secret)), &locking).await;
    let lock = File::open(path).unwrap();
    assert!(lock.try_lock().is_err());

    admin.revoke_access_token("ann").await.unwrap();
    // Sooner than a command is abandoned.
    wait_until("the command ends", Duration::from_secs(40), async || lock.try_lock()).await;
    assert_unknown(read(&revoked).await);
    assert!(other.write(b"alive").await.unwrap());
    assert_eq!(read(&other).await.unwrap().stdout, b"alive");
}

#[tokio::test]
async fn a_caller_can_tell_a_timeout_a_cut_input_and_a_reload() {
    let mut cluster = start_cluster().await;
    let client = cluster.client();
    let late = client.exec(&ExecRequest::new("k", ["sleep", "600"]).with_timeout_ms(100)).await.unwrap();
    let exit = read(&late).await.unwrap().exit.unwrap();
    assert_eq!((exit.code, exit.timed_out), (Some(124), true));

    let deaf = start_sleep(&client, "true").await;
    let input = vec![0; 8 << 20];
    assert!(timeout(Duration::from_millis(100), deaf.write(&input)).await.is_err());
    assert_unknown(deaf.end_input().await);

    cluster.drones[0].signal(Signal::SIGHUP);
    cluster.drones[0].wait(LONG).await;
    cluster.restart_drone(0);
    cluster.wait_drone(0).await;
    assert_unknown(read(&deaf).await);
}

/// Returns the body of the response. A request is repeated while the drone moves to the leader.
async fn send(request: reqwest::RequestBuilder) -> Vec<u8> {
    let attempt = async || request.try_clone().unwrap().send().await?.error_for_status()?.bytes().await;
    wait_until("a response", LONG, attempt).await.to_vec()
}

#[tokio::test]
async fn bulk_passes_through_every_controller_and_only_to_callers_that_accept_it() {
    let cluster = Cluster::builder().start().await;
    cluster.connect_ready("k").await;
    let http = holdfast_test_support::http::client();
    let data: Vec<u8> = (0..PAYLOAD_BYTES_MAX).map(|at| (at % 251) as u8).collect();
    let request = shell(&format!("f='{}'/$$; cat >$f; cat $f", cluster.dir().display()));
    for (url, accepted) in cluster.urls().iter().zip([bulk::MEDIA_TYPE, bulk::MEDIA_TYPE, "*/*"]) {
        let started = send(http.post(format!("{url}/ctrl/key/exec")).json(&request)).await;
        let ExecStarted { backend, id } = serde_json::from_slice(&started).unwrap();
        let path = format!("{url}/ctrl/b/{backend}/exec/{id}");
        let input =
            bulk::encode(ExecInput { data: data.clone(), end: true, ..ExecInput::default() }).unwrap();
        let upload = http.post(format!("{path}/input")).header("content-type", bulk::MEDIA_TYPE).body(input);
        while !String::from_utf8(send(upload.try_clone().unwrap()).await).unwrap().contains("true") {}

        let mut stdout = Vec::new();
        let mut largest = 0;
        let mut output = ExecOutput::default();
        while output.exit.is_none() {
            let poll = http.get(format!("{path}/output?after={}", output.sequence));
            output = bulk::decode(&send(poll.header("accept", accepted)).await).unwrap();
            largest = largest.max(output.stdout.len());
            stdout.extend_from_slice(&output.stdout);
        }
        assert!(stdout == data, "the output differs from the input");
        assert_eq!(largest > CHUNK_BYTES_MAX, accepted == bulk::MEDIA_TYPE, "{largest} bytes");
    }
}
