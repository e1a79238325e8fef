//! Machines that are directories, each with its own loopback address, because their ports are fixed.

use crate::support::contents;
use holdfast_api::ControllerUrl;
use holdfast_client::{Client, ClientTls, RequestOptions};
use holdfast_tests::harness::{LONG, Namespace, PortBlock, binary, command, kill_writers_below, wait_slowly};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

pub const DOMAIN: &str = "example.test";
pub const CLUSTER: &str = "connect.example.test";
pub const API_PORT: u16 = 7101;
pub const PROXY_PORT: u16 = 8443;

pub struct MachineNetwork {
    pub dir: tempfile::TempDir,
    /// The middle bytes of its addresses: a port of the block, which no other test has.
    network: [u8; 2],
    /// Environment variables of all programs on its machines.
    pub variables: &'static [(&'static str, &'static str)],
    _ports: PortBlock,
}

impl MachineNetwork {
    pub fn new() -> Self {
        let dir = tempfile::Builder::new().prefix("machines-").tempdir().unwrap();
        // Root's backends run as another user.
        fs::set_permissions(&dir, Permissions::from_mode(0o755)).unwrap();
        let mut ports = PortBlock::take();
        Self { dir, network: ports.give().port().to_be_bytes(), variables: &[], _ports: ports }
    }

    /// A machine with an empty directory. `host` is the last byte of its address.
    pub fn machine(&self, name: &str, host: u8) -> Machine {
        let dir = tempfile::Builder::new().prefix(name).tempdir_in(&self.dir).unwrap().keep();
        fs::set_permissions(&dir, Permissions::from_mode(0o755)).unwrap();
        let address = IpAddr::from([127, self.network[0], self.network[1], host]);
        Machine {
            name: name.to_owned(),
            address,
            namespace: None,
            dir,
            printed: Value::Null,
            variables: self.variables,
            running: Vec::new(),
        }
    }
}

pub struct Machine {
    pub name: String,
    pub address: IpAddr,
    /// Where its programs run, unless that is the test's own network.
    pub namespace: Option<Namespace>,
    pub dir: PathBuf,
    /// The output of `init` or `join`.
    pub printed: Value,
    variables: &'static [(&'static str, &'static str)],
    running: Vec<(String, Child)>,
}

/// Runs a command, and returns its standard output or its standard error.
pub fn run(command: &mut Command) -> Result<String, String> {
    let ended = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if ended.status.success() { Ok(text(&ended.stdout)) } else { Err(text(&ended.stderr)) }
}

impl Machine {
    pub fn at(&self, port: u16) -> SocketAddr {
        SocketAddr::from((self.address, port))
    }

    pub fn url(&self) -> String {
        format!("https://{}", self.at(API_PORT))
    }

    /// The path of a file among its settings.
    pub fn file(&self, name: &str) -> PathBuf {
        self.dir.join("etc").join(name)
    }

    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.file(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
    }

    /// All its files with their contents.
    pub fn contents(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        contents(&self.dir)
    }

    /// A command that takes `--dir`. The words are separated by spaces.
    pub fn local(&self, words: &str) -> Command {
        let mut holdfast = command(&binary("holdfast"), self.namespace.as_ref());
        holdfast.args(words.split_whitespace()).arg("--dir").arg(&self.dir);
        holdfast
    }

    /// `init` or `join` with the flags that describe this machine. Isolation would change the firewall of the
    /// test's own network, so a cluster there has none unless `words` ask for it. A namespace is a mock
    /// internet, in which addresses are public.
    pub fn setup(&self, words: &str) -> Command {
        let Self { name, address, .. } = self;
        let choice = match self.namespace {
            Some(_) => "--allow-public-address",
            None if words.starts_with("init") && !words.contains("--isolate-backends") => {
                "--isolate-backends=false"
            }
            None => "",
        };
        self.local(&format!(
            "{words} {choice} --json --name {name} --address {address} --proxy-listen {}",
            self.at(PROXY_PORT)
        ))
    }

    pub fn set_up(&mut self, words: &str) {
        self.try_set_up(words, &[]).unwrap_or_else(|error| panic!("{}: {error}", self.name));
    }

    /// As [`Self::set_up`], with these environment variables. Returns the standard error if it fails.
    pub fn try_set_up(&mut self, words: &str, variables: &[(String, String)]) -> Result<(), String> {
        let printed = run(self.setup(words).envs(variables.iter().cloned()))?;
        self.printed = serde_json::from_str(&printed).unwrap();
        Ok(())
    }

    /// Returns the join token.
    pub fn init(&mut self, flags: &str) -> String {
        self.set_up(&format!("init --domain {DOMAIN} {flags}"));
        self.printed["join_token"].as_str().unwrap().to_owned()
    }

    pub fn join(&mut self, token: &str, flags: &str) {
        self.set_up(&format!("join {token} {flags}"));
    }

    /// Kills `init` or `join` as soon as `path` exists below the directory. Returns false if it has finished before the signal.
    pub fn interrupt(&self, words: &str, path: &str) -> bool {
        let log = File::create(self.dir.join("interrupted.log")).unwrap();
        let mut child = self.setup(words).stdout(Stdio::null()).stderr(log).spawn().unwrap();
        let (path, end) = (self.dir.join(path), Instant::now() + LONG);
        while !path.exists() && child.try_wait().unwrap().is_none() && Instant::now() < end {
            std::thread::sleep(Duration::from_micros(100));
        }
        child.kill().unwrap();
        child.wait().unwrap();
        let is_unfinished = self.read("machine.json").contains("unfinished");
        assert!(!is_unfinished || path.exists(), "{} has not appeared", path.display());
        is_unfinished
    }

    /// The command line with the settings that the machine was given.
    pub fn cli_command(&self, words: &str) -> Command {
        let mut holdfast = command(&binary("holdfast"), self.namespace.as_ref());
        holdfast.env("HOLDFAST_CLI_CONFIG", self.file("cli.toml")).args(words.split_whitespace());
        holdfast
    }

    /// Runs [`Self::cli_command`].
    pub fn cli(&self, words: &str) -> String {
        run(&mut self.cli_command(words)).unwrap_or_else(|error| panic!("{words}: {error}")).trim().to_owned()
    }

    /// The token of its command line.
    pub fn token(&self) -> String {
        let settings = self.read("cli.toml");
        settings.lines().find_map(|line| line.strip_prefix("token = ")).unwrap().trim_matches('"').to_owned()
    }

    /// A client of the controller on `controller`, with the token of this machine's command line.
    pub fn client_of(&self, controller: &Self) -> Client {
        let token = self.token();
        let url =
            ControllerUrl::parse("url", &format!("https://{token}@{}", controller.at(API_PORT))).unwrap();
        let tls = ClientTls::new(Some(&self.file("ca.pem")), None).unwrap();
        let options = RequestOptions { retry_no_drone: true, ..RequestOptions::default() };
        Client::with_tls(&[url], &tls).unwrap().with_options(options)
    }

    pub fn client(&self) -> Client {
        self.client_of(self)
    }

    /// The printed command of the unit whose name begins with `holdfast-UNIT`, if the machine has one.
    pub fn unit(&self, unit: &str) -> Option<Command> {
        let (units, prefix) = (self.printed["start"].as_array().unwrap(), format!("holdfast-{unit}"));
        let found = units.iter().find(|one| one["unit"].as_str().unwrap().starts_with(&prefix))?;
        let mut shell = command(Path::new("/bin/sh"), self.namespace.as_ref());
        let line = found["command"].as_str().unwrap();
        // The process must be the program itself, so that killing it leaves nothing behind.
        shell.arg("-c").arg(if line.contains("exec ") { line.to_owned() } else { format!("exec {line}") });
        Some(shell)
    }

    /// Starts those of these programs that the machine has.
    pub fn start_only(&mut self, units: &[&str]) {
        for unit in units {
            if let Some(mut shell) = self.unit(unit) {
                self.spawn(unit, &mut shell);
            }
        }
    }

    /// Runs a program on this machine. Its output goes to [`Self::log`].
    pub fn spawn(&mut self, name: &str, program: &mut Command) {
        let log = File::options().create(true).append(true).open(self.log(name)).unwrap();
        program.envs(self.variables.iter().copied()).stdout(log.try_clone().unwrap()).stderr(log);
        self.running.push((name.to_owned(), program.spawn().unwrap()));
    }

    pub fn start(&mut self) {
        self.start_only(&["controller", "proxy", "drone", "renew"]);
    }

    /// Sends a signal to one of its programs, and waits until that has exited.
    pub fn stop(&mut self, unit: &str, signal: Signal) {
        let index = self.running.iter().position(|(name, _)| name == unit).unwrap();
        let (_, mut child) = self.running.remove(index);
        kill(Pid::from_raw(i32::try_from(child.id()).unwrap()), signal).unwrap();
        child.wait().unwrap();
    }

    pub fn pid(&self, unit: &str) -> u32 {
        self.running.iter().find(|(name, _)| name == unit).unwrap().1.id()
    }

    pub fn log(&self, unit: &str) -> PathBuf {
        self.dir.join(format!("{unit}.log"))
    }

    pub fn kill(&mut self) {
        for (_, mut child) in self.running.drain(..).rev() {
            // Both fail only if it was waited for already.
            let _ = child.kill();
            let _ = child.wait();
        }
        kill_writers_below(&self.dir);
    }

    /// Waits until its controller serves requests, and the cluster has so many members, all of them voters.
    pub async fn wait_for_voters(&self, count: usize) {
        let client = self.client();
        wait_slowly(&format!("{count} voters"), LONG, async || {
            client.list_machines().await.map_err(|error| error.to_string())?;
            let members = client.get_cluster().await.map_err(|error| error.to_string())?.members;
            let voters =
                members.iter().filter(|member| ["leader", "follower"].contains(&member.role.as_str()));
            if members.len() == count && voters.count() == count {
                Ok(())
            } else {
                Err(format!("{members:?}"))
            }
        })
        .await;
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for (unit, _) in &self.running {
                let log = fs::read_to_string(self.log(unit)).unwrap_or_default();
                let lines: Vec<_> = log.lines().collect();
                let tail = lines[lines.len().saturating_sub(20)..].join("\n");
                eprintln!("── {unit} of {}:\n{tail}", self.name);
            }
        }
        self.kill();
    }
}
