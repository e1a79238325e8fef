//! A key with files, the program that it runs, and the rows that it has acknowledged.

use crate::fencing::{program, program_path};
use holdfast_api::http::BackendInfo;
use holdfast_tests::harness::{Cluster, Http};
use nix::unistd::Uid;
use reqwest::Method;
use serde_json::{Value, json};

/// The shortest ttl that a key can have.
pub const SHORT_TTL_MS: u64 = 6_000;
/// So much does not fit into a manifest, so its save has several objects.
pub const LARGE_BYTES: usize = 5_000_000;
const ROW_BYTES: usize = 100_000;

/// Settings with which neither a response nor the interval causes a save, so a test knows which rows the store has.
pub fn saved_at_the_end() -> Value {
    json!({"save": "interval", "every_seconds": 86_400})
}

/// What a backend has found.
#[derive(Debug)]
pub struct Found {
    pub rows: Vec<u64>,
    /// Its environment; `null` for PostgreSQL.
    pub env: Value,
}

impl Found {
    /// Whether it was told that it goes on from an earlier save.
    pub fn is_resumed(&self) -> bool {
        self.env["HOLDFAST_FILES_AS_OF"].as_str().is_some_and(|time| !time.is_empty())
    }
}

#[derive(Debug, Clone, Copy)]
pub enum Request {
    Read,
    Add(u64),
    Crash,
}

#[derive(Debug, Clone)]
pub struct Key {
    pub name: String,
    pub config: Value,
    /// Commands that its process runs first, and that must succeed.
    pub script: String,
    /// If set, connects name this template in place of the `spawn_config`.
    pub template: Option<&'static str>,
    /// What its next backend must find.
    pub rows: Vec<u64>,
    /// No number is used twice, so a row that was lost cannot pass for a later one.
    pub last_row: u64,
    speaks_sql: bool,
}

impl Key {
    pub fn new(name: &str, executable: Value) -> Self {
        let config = json!({"executable": executable, "files": saved_at_the_end()});
        Self {
            name: name.to_owned(),
            config,
            script: String::new(),
            template: None,
            rows: Vec::new(),
            last_row: 0,
            speaks_sql: false,
        }
    }

    /// Runs `test-backend`.
    pub fn plain(cluster: &Cluster, name: &str) -> Self {
        Self::new(
            name,
            cluster.backend().env("ROW_BYTES", &ROW_BYTES.to_string()).spawn_config(name).executable,
        )
    }

    /// As [`Self::plain`], with rows of [`LARGE_BYTES`].
    pub fn large(cluster: &Cluster, name: &str) -> Self {
        let mut key = Self::plain(cluster, name);
        key.config["executable"]["env"]["ROW_BYTES"] = json!(LARGE_BYTES.to_string());
        key
    }

    /// Runs `test-backend` from an image.
    pub fn container(image: &str) -> Self {
        let env =
            json!({"ROW_BYTES": ROW_BYTES.to_string(), "JOURNAL": "/dev/shm/journal", "LOCKDIR": "/dev/shm"});
        Self::new("container", json!({"image": image, "pull_policy": "Never", "env": env}))
    }

    pub fn sqlite() -> Self {
        let server = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/files/sqlite_server.py");
        Self::new("sqlite", json!({"command": ["python3", "-I", "-S", server]}))
    }

    /// The server itself is the backend. It refuses to run as root.
    pub fn postgres() -> Self {
        let script = r#"
            [ -d pg ] || "$INITDB" -D pg --username=postgres --auth=trust --no-sync --no-locale --wal-segsize=1 || exit
            exec "$POSTGRES" -D pg -F -h "$HOST" -p "$PORT" -k "" -c shared_buffers=4MB -c dynamic_shared_memory_type=mmap"#;
        let env =
            json!({"INITDB": program_path("initdb"), "POSTGRES": program_path("postgres"), "LC_ALL": "C"});
        let user = Uid::effective().is_root().then_some("nobody");
        let mut key =
            Self::new("postgres", json!({"command": ["sh", "-c", script], "env": env, "user": user}));
        key.config["ready"] = json!("none");
        Self { speaks_sql: true, ..key }
    }

    pub fn spawn_config(&self) -> Value {
        let mut config = self.config.clone();
        if !self.script.is_empty() {
            let shell = ["sh", "-ec", &format!("{}\nexec \"$@\"", self.script), "sh"].map(Value::from);
            config["executable"]["command"].as_array_mut().unwrap().splice(..0, shell);
        }
        config
    }

    /// The same key, whose start counts a home as lost after [`SHORT_TTL_MS`].
    pub fn with_short_ttl(&self) -> Self {
        let mut key = self.clone();
        key.config["ttl_ms"] = json!(SHORT_TTL_MS);
        key
    }

    pub fn connect_body(&self) -> Value {
        match self.template {
            Some(template) => json!({"key": {"name": self.name}, "template": template, "wait_ms": 1_000}),
            None => {
                json!({"key": {"name": self.name}, "spawn_config": self.spawn_config(), "wait_ms": 1_000})
            }
        }
    }

    /// Sends one request to a backend of this key.
    pub async fn ask(&self, http: &Http, backend: &BackendInfo, request: Request) -> Result<Found, String> {
        let address = backend.address.unwrap_or_else(|| panic!("no address in {backend:?}"));
        if self.speaks_sql {
            return ask_postgres(&address.port().to_string(), request).await;
        }
        let url = match request {
            Request::Read => format!("http://{address}/"),
            Request::Add(row) => format!("http://{address}/add/{row}"),
            Request::Crash => format!("http://{address}/crash"),
        };
        let response =
            http.send(Method::POST, &url, &[], None).await.map_err(|error| format!("{error:?}"))?;
        let env: Value = response.success()?;
        Ok(Found { rows: serde_json::from_value(env["rows"].clone()).unwrap(), env })
    }
}

async fn ask_postgres(port: &str, request: Request) -> Result<Found, String> {
    let statement = match request {
        Request::Read => "CREATE TABLE IF NOT EXISTS rows (number bigint PRIMARY KEY)".to_owned(),
        Request::Add(row) => format!("INSERT INTO rows VALUES ({row})"),
        // The next start must recover as after SIGKILL, but no shared memory stays allocated on this machine.
        Request::Crash => "COPY (SELECT) TO PROGRAM 'kill -QUIT $(head -n 1 postmaster.pid)'".to_owned(),
    };
    let mut psql = tokio::process::Command::from(program("psql"));
    psql.args(["-XqAt", "-v", "ON_ERROR_STOP=1", "-h", "127.0.0.1", "-p", port, "-U", "postgres"]);
    psql.args(["-c", &statement, "-c", "SELECT number FROM rows ORDER BY number"]).kill_on_drop(true);
    let output = psql.output().await.expect("PostgreSQL, which `.ci/prerequisites.sh test` installs");
    if !output.status.success() {
        return Err(format!("{output:?}"));
    }
    let rows = String::from_utf8(output.stdout).unwrap().lines().map(|row| row.parse().unwrap()).collect();
    Ok(Found { rows, env: Value::Null })
}
