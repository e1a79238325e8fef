pub(crate) mod env_file;
pub(crate) mod spawn_args;

use crate::common::format::{clean, duration, exit, named, word, yes_no};
use crate::common::{ANY_MS, CliError, Clock, Out, adjusted, elapsed_ms, failed, fields, json_object, usage};
use clap::Args;
use futures::TryStreamExt;
use holdfast_api::http::{
    BackendStatusMessage, ConnectRequest, ConnectResponse, KEY_URL_TTL_MS, TOKEN_TTL_MS,
};
use holdfast_api::{BackendStatus, KeyConfig, TerminationReason};
use holdfast_client::Client;
use holdfast_settings::duration_ms;
use serde_json::{Map, Value};
use spawn_args::SpawnArgs;
use std::pin::pin;
use std::time::Duration;
use tokio::time::{Instant, timeout};

#[derive(Debug, Args)]
#[command(after_help = "\
The `url` reaches this backend, and has a connection token in it. The `key url` reaches whichever backend holds the key.
With --json it prints the whole response, which has the connection token and the proxy's secret as fields.

Examples:
  holdfast connect notes --wait -- /usr/bin/my-server   # the backend of notes; started if the key is free
  holdfast connect notes                                # only if a backend is running
  holdfast connect notes --template app --key-url 1d    # a URL that starts the key whenever it is free")]
pub(crate) struct ConnectArgs {
    /// Name of the key; by default a new key with a random name
    #[arg(long, value_name = "KEY")]
    pub(crate) key: Option<String>,
    /// Namespace of the key
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) namespace: String,
    /// Tag of the key; if the key is held, its tag must match
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) tag: String,
    /// Pool of drones to start the backend in
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) pool: String,
    /// Template to start if the key is free, in place of an --image or a command
    #[arg(long, value_name = "NAME", conflicts_with_all = ["executable", "How", "pool"])]
    pub(crate) template: Option<String>,
    /// With --template: also get a URL that outlasts the key's backends and is valid this long, at most 30d
    #[arg(long = "key-url", value_name = "DURATION", value_parser = duration_ms("key-url", KEY_URL_TTL_MS))]
    pub(crate) key_url_ttl_ms: Option<u64>,
    /// User to issue the connection token to
    #[arg(long)]
    pub(crate) user: Option<String>,
    /// Data about the user that proxies pass to the backend with each request
    #[arg(long, value_name = "JSON", value_parser = json_object)]
    pub(crate) auth: Option<Map<String, Value>>,
    /// How long the URL is valid; by default 1h
    #[arg(long = "token-ttl", value_name = "DURATION", value_parser = duration_ms("token-ttl", TOKEN_TTL_MS))]
    pub(crate) token_ttl_ms: Option<u64>,
    /// Wait until the backend is ready, and print its address
    #[arg(long)]
    pub(crate) wait: bool,
    /// Timeout for --wait
    #[arg(
        long = "wait-timeout",
        value_name = "DURATION",
        default_value = "60s",
        value_parser = duration_ms("wait-timeout", ANY_MS)
    )]
    pub(crate) wait_timeout_ms: u64,
    /// Wait up to --timeout for a drone that can accept the backend
    #[arg(long)]
    pub(crate) wait_for_drone: bool,
    /// How long to wait for a key whose backend is terminating; if omitted, the controllers' default
    #[arg(long = "wait-for-key", value_name = "DURATION", value_parser = duration_ms("wait-for-key", ANY_MS))]
    pub(crate) wait_for_key_ms: Option<u64>,
    #[command(flatten)]
    pub(crate) spawn: SpawnArgs,
}

pub(crate) async fn run(client: &Client, args: ConnectArgs, out: &Out) -> Result<(), CliError> {
    let request = request(&args)?;
    let client = adjusted(client, |it| it.retry_no_drone = args.wait_for_drone);
    let mut response = client.connect_key(&request).await?;
    let asked_ms = request.spawn_config.and_then(|config| config.ttl_ms);
    if let Some((asked_ms, ttl_ms)) = asked_ms.zip(response.ttl_ms).filter(|(asked, got)| asked != got) {
        let why = if response.spawned { "the cluster's longest" } else { "the one it was acquired with" };
        out.note(&format!("the key's ttl is {}, {why}, and not {}", duration(ttl_ms), duration(asked_ms)));
    }
    let clock = match response.key_url_expires_at {
        Some(_) => Clock::read(&client, out).await.unwrap_or_default(),
        None => Clock::default(),
    };
    if !out.json {
        out.text(&shown(&response, &clock))?;
    }
    let end = match args.wait {
        true => wait(&client, &mut response, args.wait_timeout_ms, out).await,
        false => Ok(()),
    };
    // Print the result even if the backend did not become ready.
    out.result(&response, &status_lines(&response))?;
    end
}

fn request(args: &ConnectArgs) -> Result<ConnectRequest, CliError> {
    let spawn_config = args.spawn.config(&args.pool)?;
    let needs_name = !args.namespace.is_empty() || !args.tag.is_empty();
    // A request cannot carry a namespace or tag without a key name, so generate a name if none was given.
    let key = args.key.clone().or_else(|| needs_name.then(|| format!("lk-{:032x}", rand::random::<u128>())));
    if args.key_url_ttl_ms.is_some() && args.template.is_none() {
        return Err(usage!("--key-url needs a --template, from which the URL starts the key"));
    }
    if spawn_config.is_none() && args.template.is_none() {
        if args.key.is_none() {
            let problem = "give a key to connect to, or a --template, an --image or -- COMMAND to start";
            return Err(CliError::Usage(problem.to_owned()));
        }
        if !args.pool.is_empty() {
            return Err(usage!("--pool needs an --image or -- COMMAND to start"));
        }
    }
    let mut request = ConnectRequest::default().with_auth(args.auth.clone().unwrap_or_default());
    request.key =
        key.map(|name| KeyConfig { name, namespace: args.namespace.clone(), tag: args.tag.clone() });
    request.spawn_config = spawn_config;
    request.user.clone_from(&args.user);
    request.template.clone_from(&args.template);
    request.wait_ms = args.wait_for_key_ms;
    request.token_ttl_ms = args.token_ttl_ms;
    request.key_url_ttl_ms = args.key_url_ttl_ms;
    Ok(request)
}

fn shown(response: &ConnectResponse, clock: &Clock) -> String {
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    fields(&[
        ("backend", response.backend_id.clone()),
        ("spawned", yes_no(response.spawned)),
        ("key", named(&response.key)),
        ("tag", clean(&response.key.tag)),
        ("template", text(&response.template)),
        ("fencing token", response.fencing_token.to_string()),
        ("url", clean(&response.url)),
        ("key url", text(&response.key_url)),
        ("key url until", response.key_url_expires_at.map_or_default(|at| clock.time(at))),
        ("status url", clean(&response.status_url)),
        ("drone", text(&response.drone)),
    ])
}

/// Formats the status and address, which `--wait` changes, aligned with the fields printed earlier.
fn status_lines(response: &ConnectResponse) -> String {
    let address = response.address.map(|address| format!("\n{:13}  {address}", "address"));
    format!("{:13}  {}{}", "status", response.status, address.unwrap_or_default())
}

async fn wait(
    client: &Client,
    response: &mut ConnectResponse,
    limit_ms: u64,
    out: &Out,
) -> Result<(), CliError> {
    if response.status == BackendStatus::Ready && response.address.is_some() {
        return Ok(());
    }
    response.address = None;
    match timeout(Duration::from_millis(limit_ms), follow(client, response, out)).await {
        Ok(end) => end,
        Err(_) => Err(failed!(
            "{0} is not ready after {1}; it is {2}. It must listen on $HOST:$PORT; see `holdfast backends \
             logs {0}`, or wait longer with --wait-timeout",
            response.backend_id,
            duration(limit_ms),
            response.status
        )),
    }
}

async fn follow(client: &Client, response: &mut ConnectResponse, out: &Out) -> Result<(), CliError> {
    let begun = Instant::now();
    let mut stream = pin!(client.status_stream(&response.backend_id));
    while let Some(mut message) = stream.try_next().await? {
        // The public status stream replaces paths and URLs with `…`, so fetch the unredacted message.
        if message.message.as_ref().is_some_and(|text| text.contains('…'))
            && let Ok(Some(backend)) = client.get_backend(&response.backend_id).await
        {
            message.message = backend.message.or(message.message);
        }
        out.note(&format!("{:>7}  {}", duration(elapsed_ms(begun)), described(&message)));
        response.status = message.status;
        match message.status {
            BackendStatus::Terminated => {
                return Err(CliError::Failed(why_not_ready(&response.backend_id, &message)));
            }
            // The status stream omits the backend's address, so fetch it. A backend that has meanwhile begun
            // to terminate has no address; in that case, keep reading the stream.
            BackendStatus::Ready => {
                if let Some(info) = client.get_backend(&response.backend_id).await?
                    && let Some(address) = info.address
                {
                    response.address = Some(address);
                    return Ok(());
                }
            }
            _ => {}
        }
    }
    Err(failed!("the controllers stopped reporting the status of {}; try again", response.backend_id))
}

/// Explains why a backend terminated before it was ready. Mentions its logs only if the program started.
fn why_not_ready(id: &str, end: &BackendStatusMessage) -> String {
    let has_run = end.exit_code.is_some() || end.signal.is_some();
    match &end.message {
        Some(why) if !has_run && end.termination_reason == Some(TerminationReason::InternalError) => {
            format!("{id} terminated before it was ready: {}", clean(why))
        }
        _ if end.exit_code == Some(0) && end.termination_reason.is_none() => format!(
            "{id} has exited with 0 without listening on $HOST:$PORT; see `holdfast backends logs {id}`"
        ),
        _ => format!(
            "{id} terminated before it was ready: {}; see `holdfast backends logs {id}`",
            described(end)
        ),
    }
}

fn described(message: &BackendStatusMessage) -> String {
    let mut text = message.status.to_string();
    let mut causes = Vec::from_iter(message.termination_kind.map(|kind| word(&kind)));
    causes.extend(message.termination_reason.map(|reason| word(&reason)));
    causes.extend(exit(message.exit_code.filter(|code| *code != 0), message.signal));
    if !causes.is_empty() {
        text.push_str(&format!(" ({})", causes.join(", ")));
    }
    if let Some(message) = &message.message {
        text.push_str(&format!(": {}", clean(message)));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Cli, Command};
    use crate::commands::connect::spawn_args::seconds;
    use clap::Parser;
    use holdfast_api::TerminationKind;
    use serde_json::json;

    fn arguments(argv: &[&str]) -> Result<ConnectArgs, CliError> {
        let cli = Cli::try_parse_from(["holdfast", "connect"].iter().chain(argv));
        match cli.map_err(|error| CliError::Usage(error.to_string()))?.command {
            Command::Connect(args) => Ok(*args),
            other => panic!("{other:?}"),
        }
    }

    fn parsed(argv: &[&str]) -> Result<ConnectRequest, CliError> {
        request(&arguments(argv)?)
    }

    #[test]
    fn every_field_of_a_process_and_of_a_container_has_a_flag() {
        let dir = tempfile::tempdir().unwrap();
        let env = dir.path().join("env");
        let auth = dir.path().join("auth");
        std::fs::write(&env, "\u{feff}A=file\r\nB=2\r\n").unwrap();
        std::fs::write(&auth, "me:s:? \n").unwrap();
        let spawn = |flags: String| {
            let args = arguments(&flags.split_whitespace().collect::<Vec<_>>()).unwrap();
            json!(request(&args).unwrap().spawn_config)
        };
        let process = spawn(format!(
            "--env A=1 --env-file {} --label gpu=a --grace 5s --ready /up --ready-timeout 1m --live /ok --live-every 2s \
             --live-failures 4 --mount --memory 1GiB --cpu-percent 50 --cwd /srv --run-as app --max-processes 9 -- sh",
            env.display()
        ));
        let expected = json!({
            "labels": {"gpu": "a"}, "grace_seconds": 5, "ready": {"http": "/up"}, "ready_timeout_seconds": 60,
            "live": {"http": "/ok", "every_seconds": 2, "failures": 4},
            "executable": {"command": ["sh"], "env": {"A": "1", "B": "2"}, "mount": true, "cwd": "/srv", "user": "app",
                "resource_limits": {"memory_limit_bytes": 1 << 30, "cpu_percent": 50, "processes_max": 9}}});
        for (field, value) in expected.as_object().unwrap() {
            assert_eq!(process[field], *value, "{field}");
        }
        let container = spawn(format!(
            "--image app --pull Never --network net --registry-auth-file {} --disk 1GiB --cpu-percent 50 --cpu-time 1m \
             --cpu-period 50ms",
            auth.display()
        ));
        let expected = json!({"image": "app", "env": {}, "pull_policy": "Never", "network_name": "net",
            "credentials": {"username": "me", "password": "s:? "}, "resource_limits":
                {"disk_limit_bytes": 1 << 30, "cpu_period_percent": 50, "cpu_time_limit": 60, "cpu_period": 50_000}});
        assert_eq!(container["executable"], expected);
    }

    #[test]
    fn files_are_asked_for_only_by_their_flag() {
        let files = |argv: &[&str]| json!(parsed(argv).unwrap().spawn_config.unwrap().files);
        assert_eq!(files(&["--", "sh"]), json!(null));
        assert_eq!(
            files(&["--files", "--", "sh"]),
            json!({"save": "always", "every_seconds": 10, "on_loss": "resume"})
        );
        assert_eq!(
            files(&[
                "--files",
                "--save",
                "interval",
                "--every-seconds",
                "5",
                "--on-loss",
                "wait",
                "--",
                "sh"
            ]),
            json!({"save": "interval", "every_seconds": 5, "on_loss": "wait"})
        );
        assert_eq!(
            files(&[
                "--files",
                "--save",
                "response",
                "--exclude",
                "*.log",
                "--exclude",
                "!a,b.log",
                "--",
                "sh"
            ]),
            json!({"save": "response", "every_seconds": 10, "on_loss": "resume", "exclude": ["*.log", "!a,b.log"]})
        );
    }

    #[test]
    fn a_request_holds_what_the_flags_say() {
        let request = parsed(&[
            "--key",
            "k",
            "--tag",
            "t",
            "--pool",
            "p",
            "--env",
            "A=1",
            "--wait-for-key",
            "5s",
            "--",
            "sh",
            "-c",
            "x",
        ])
        .unwrap();
        let spawn = request.spawn_config.unwrap();
        assert_eq!(spawn.executable, json!({"command": ["sh", "-c", "x"], "env": {"A": "1"}}));
        assert_eq!((spawn.pool.as_str(), spawn.cluster, request.wait_ms), ("p", None, Some(5_000)));
        assert_eq!(
            request.key.unwrap(),
            KeyConfig { name: "k".into(), namespace: String::new(), tag: "t".into() }
        );
        let image = parsed(&["--image", "nginx"]).unwrap();
        assert_eq!(image.spawn_config.unwrap().executable, json!({"image": "nginx", "env": {}}));
        assert_eq!(image.key, None);
    }

    #[test]
    fn each_field_of_a_spawn_has_its_flag() {
        let request = parsed(&[
            "--id=ba-mine",
            "--max-idle=5m",
            "--lifetime=0s",
            "--allow=awake",
            "--static-token",
            "--subdomain=room-1",
            "--auth",
            r#"{"role":"editor"}"#,
            "--",
            "sh",
        ])
        .unwrap();
        assert_eq!(json!(request.auth), json!({"role": "editor"}));
        let spawn = json!(request.spawn_config.unwrap());
        for (field, value) in [
            ("id", json!("ba-mine")),
            ("max_idle_seconds", json!(300)),
            ("lifetime_limit_seconds", json!(0)),
            ("allow", json!(["awake"])),
            ("use_static_token", json!(true)),
            ("subdomain", json!("room-1")),
        ] {
            assert_eq!(spawn[field], value, "{field}");
        }
        for (flag, mount) in [("--mount", json!(true)), ("--mount=data", json!("data"))] {
            let spawn = parsed(&["--image", "nginx", flag]).unwrap().spawn_config.unwrap();
            assert_eq!(spawn.executable["mount"], mount);
        }
        assert_eq!(seconds("lifetime")("90s"), Ok(90));
        for bad in ["1500ms", "9999999h", "5"] {
            assert!(seconds("lifetime")(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_namespace_or_tag_without_a_key_gets_a_random_name() {
        let name = |argv: &[&str]| parsed(argv).unwrap().key.unwrap().name;
        let a = name(&["--namespace", "n", "--", "x"]);
        let b = name(&["--tag", "t", "--", "x"]);
        assert!(a.starts_with("lk-") && b.starts_with("lk-") && a != b);
    }

    #[test]
    fn flags_without_effect_are_refused() {
        for bad in [
            &[][..],
            &["--key", "k", "--env", "A=1"],
            &["--key", "k", "--pool", "p"],
            &["--key", "k", "--static-token"],
            &["--image", "app", "--allow", "alarm"],
            &["--image", "app", "--cwd", "/"],
            &["--image", "app", "--", "sh"],
            &["--pull", "Never", "--", "sh"],
            &["--template", "t", "--", "sh"],
            &["--template", "t", "--image", "app"],
            &["--template", "t", "--ttl", "6s"],
            &["--template", "t", "--pool", "p"],
            &["--template", "t", "--key-url", "31d"],
            &["--key", "k", "--key-url", "1d"],
            &["--key-url", "1d", "--", "sh"],
        ] {
            assert!(matches!(parsed(bad), Err(CliError::Usage(_))), "{bad:?}");
        }
        assert!(parsed(&["--key", "k"]).unwrap().spawn_config.is_none());
    }

    #[test]
    fn the_cause_of_an_end_is_shown() {
        let message = BackendStatusMessage {
            status: BackendStatus::Terminated,
            termination_reason: Some(TerminationReason::KeyExpired),
            termination_kind: Some(TerminationKind::Hard),
            exit_error: Some(true),
            time: 1,
            exit_code: Some(3),
            signal: None,
            message: None,
        };
        assert_eq!(described(&message), "terminated (hard, keyexpired, exit code 3)");
        let killed = BackendStatusMessage { exit_code: Some(137), signal: Some(9), ..message.clone() };
        assert_eq!(described(&killed), "terminated (hard, keyexpired, ended by SIGKILL)");
        let failed = BackendStatusMessage {
            termination_reason: Some(TerminationReason::InternalError),
            termination_kind: None,
            exit_error: None,
            exit_code: None,
            message: Some("app: No such file\u{1b} or directory".to_owned()),
            ..message
        };
        assert_eq!(described(&failed), r"terminated (internalerror): app: No such file\u{1b} or directory");
    }
}
