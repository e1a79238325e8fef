//! The recipe of `docs/guides/locks.md`, on a real PostgreSQL server and with tokens from a real cluster.

use crate::support::lock_request;
use holdfast_api::lock::HeldLock;
use holdfast_tests::harness::{Cluster, LONG, command, wait_until};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, Uid, User};
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Output, Stdio};
use tempfile::TempDir;
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, Command};
use tokio::time::timeout;

const PAGE: &str = include_str!("../../docs/guides/locks.md");
/// The SQLSTATE with which the recipe refuses a token.
const STALE: &str = "HF001";
/// The SQLSTATE of a serialization failure.
const CONFLICT: &str = "40001";

/// The page's SQL: the setup, and a holder's transaction.
fn recipe() -> [&'static str; 2] {
    let blocks: Vec<_> = PAGE.split("```").filter_map(|block| block.strip_prefix("sql")).collect();
    blocks.try_into().unwrap()
}

/// One of PostgreSQL's programs, which Debian does not put in `PATH`.
pub(crate) fn program_path(name: &str) -> PathBuf {
    let versions = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let dirs = versions.map(|version| version.path().join("bin"));
    let dir = dirs.filter(|dir| dir.join("postgres").is_file()).max();
    dir.map_or_else(|| PathBuf::from(name), |dir| dir.join(name))
}

/// It sees none of the user's `PG…` settings.
pub(crate) fn program(name: &str) -> std::process::Command {
    let mut program = command(&program_path(name), None);
    program.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
    program
}

/// A server that listens only on a Unix socket in its own directory.
struct Postgres {
    server: std::process::Child,
    dir: TempDir,
}

impl Drop for Postgres {
    fn drop(&mut self) {
        // After SIGKILL its shared memory would stay allocated.
        let _ = (kill(Pid::from_raw(self.server.id().cast_signed()), Signal::SIGQUIT), self.server.wait());
    }
}

impl Postgres {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        // PostgreSQL refuses to run as root.
        let user = Uid::effective().is_root().then(|| User::from_name("nobody").unwrap().unwrap());
        std::os::unix::fs::chown(dir.path(), user.as_ref().map(|user| user.uid.as_raw()), None).unwrap();
        let unprivileged = |name: &str| {
            let mut program = program(name);
            if let Some(user) = &user {
                program.uid(user.uid.as_raw()).gid(user.gid.as_raw());
            }
            program.current_dir(dir.path()).args(["-D", "data"]);
            program
        };
        let init = unprivileged("initdb").args(["--username=postgres", "--auth=trust", "--no-sync"]).output();
        let init = init.expect("PostgreSQL, which `.ci/prerequisites.sh test` installs");
        assert!(init.status.success(), "{init:?}");
        let log = dir.path().join("log");
        let mut server = unprivileged("postgres");
        server.args(["-F", "-h", "", "-k"]).arg(dir.path()).stderr(File::create(&log).unwrap());
        let postgres = Self { server: server.spawn().unwrap(), dir };
        wait_until("PostgreSQL serves", LONG, async || {
            let output = postgres.session(0, "SELECT 1;").await.finish("").await;
            if output.status.success() { Ok(()) } else { Err((output, std::fs::read_to_string(&log))) }
        })
        .await;
        postgres
    }

    /// Starts `psql` with the variable `token`, and sends it the first statements.
    async fn session(&self, token: u64, sql: &str) -> Session {
        let mut psql = Command::from(program("psql"))
            .args(["-XAtq", "-U", "postgres", "-v", "ON_ERROR_STOP=1", "-v", "VERBOSITY=verbose"])
            .args(["-v", &format!("token={token}"), "-h"])
            .arg(self.dir.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        // If psql has exited already, its output says why.
        let _ = psql.stdin.as_mut().unwrap().write_all(format!("{sql}\n").as_bytes()).await;
        Session(psql)
    }

    async fn run(&self, token: u64, sql: &str) -> String {
        self.session(token, sql).await.succeeds("").await
    }

    /// Waits until one session is in this state.
    async fn wait_session(&self, condition: &str) {
        let query = format!("SELECT count(*) FROM pg_stat_activity WHERE {condition};");
        wait_until(condition, LONG, async || match self.run(0, &query).await.as_str() {
            "1" => Ok(()),
            count => Err(count.to_owned()),
        })
        .await;
    }

    /// Starts a session that has written and not yet committed.
    async fn uncommitted(&self, token: u64, write: &str) -> Session {
        let session = self.session(token, &write.replace("COMMIT;", "SELECT 'written';")).await;
        self.wait_session("state = 'idle in transaction' AND query LIKE '%written%'").await;
        session
    }

    /// Starts a session that has to wait for another's transaction.
    async fn blocked(&self, token: u64, write: &str) -> Session {
        let session = self.session(token, write).await;
        self.wait_session("wait_event_type = 'Lock'").await;
        session
    }

    /// Checks whose writes were committed, and in which order, and deletes them.
    async fn assert_written(&self, tokens: &[u64]) {
        let written = self.run(0, "SELECT token FROM reports ORDER BY id; DELETE FROM reports;").await;
        assert_eq!(written.lines().map(|line| line.parse().unwrap()).collect::<Vec<u64>>(), tokens);
    }

    /// Returns to the state in which `token` has written last, or no one has.
    async fn reset(&self, token: Option<u64>) {
        self.run(0, "DELETE FROM fences;").await;
        if let Some(token) = token {
            self.run(token, recipe()[1]).await;
            self.assert_written(&[token]).await;
        }
    }
}

struct Session(Child);

impl Session {
    async fn finish(mut self, sql: &str) -> Output {
        // If psql has exited already, its output says why.
        let _ = self.0.stdin.take().unwrap().write_all(sql.as_bytes()).await;
        timeout(LONG, self.0.wait_with_output()).await.unwrap().unwrap()
    }

    async fn succeeds(self, sql: &str) -> String {
        let output = self.finish(sql).await;
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    async fn fails_with(self, sqlstate: &str) {
        let output = self.finish("").await;
        let is_named = String::from_utf8_lossy(&output.stderr).contains(sqlstate);
        assert!(!output.status.success() && is_named, "not {sqlstate}: {output:?}");
    }
}

/// The tokens of two successive holders of a key.
async fn two_tokens() -> [u64; 2] {
    let cluster = Cluster::builder().controllers(1).drones(0).start().await;
    let (client, name) = (cluster.client(), "nightly".to_owned());
    let request = lock_request(&name);
    let old = client.acquire_lock(&request).await.unwrap().token;
    client.release_lock(&HeldLock { name, namespace: String::new(), token: old }).await.unwrap();
    [old, client.acquire_lock(&request).await.unwrap().token]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgresql_commits_no_write_of_an_old_holder_after_one_of_the_new() {
    let ([old, new], [setup, write]) = (two_tokens().await, recipe());
    let postgres = Postgres::start().await;
    postgres.run(0, &format!("{setup} CREATE TABLE reports (id serial, token bigint, body text);")).await;

    for token in [old, old, new, new] {
        postgres.run(token, write).await;
    }
    postgres.session(old, write).await.fails_with(STALE).await;
    postgres.assert_written(&[old, old, new, new]).await;

    // Without an earlier write there is no row that the two could lock.
    for earlier in [None, Some(old)] {
        for (level, refusal) in
            [("READ COMMITTED", STALE), ("REPEATABLE READ", CONFLICT), ("SERIALIZABLE", CONFLICT)]
        {
            let write = write.replace("BEGIN;", &format!("BEGIN ISOLATION LEVEL {level};"));
            postgres.reset(earlier).await;
            let first = postgres.uncommitted(new, &write).await;
            let second = postgres.blocked(old, &write).await;
            first.succeeds("COMMIT;").await;
            second.fails_with(refusal).await;
            postgres.assert_written(&[new]).await;
        }

        postgres.reset(earlier).await;
        let first = postgres.uncommitted(old, write).await;
        let second = postgres.blocked(new, write).await;
        first.succeeds("COMMIT;").await;
        second.succeeds("").await;
        postgres.assert_written(&[old, new]).await;
    }

    // An old holder that freezes in its transaction blocks the new one only until the timeout.
    postgres.reset(Some(old)).await;
    let hasty = write.replace("'30s'", "'2s'");
    assert_ne!(hasty, write);
    let frozen = postgres.uncommitted(old, &hasty).await;
    postgres.run(new, write).await;
    assert!(!frozen.finish("COMMIT;").await.status.success());
    postgres.assert_written(&[new]).await;
}
