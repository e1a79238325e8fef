//! The store for keys' files: `test-s3`, behind a TCP relay that can fail for one drone or for all.

use crate::harness::{LONG, Namespace, Process, binary, command};
use crate::hosts::{Host, HostThreads, Network};
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// Where `test-s3` listens, in the network namespace of its host.
const SERVER: &str = "127.0.0.1:9000";
const RELAY_PORT: u16 = 9001;
/// The variable that `test-s3` prints last.
const STORE_VARIABLE: &str = "HOLDFAST_FILES_STORE=";
const CHUNK_BYTES: usize = 256 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StoreFault {
    /// Connections are closed.
    Down,
    /// Requests and responses each take this much longer.
    Slow(Duration),
    /// A request takes effect, and its connection is closed in place of the response.
    ResponsesLost,
    /// Requests and responses wait until the fault ends.
    Stalled,
}

/// The present faults by their ids, each for one client or for all.
type StoreFaults = BTreeMap<u64, (Option<IpAddr>, StoreFault)>;

/// It ends when this is dropped, and leaves its objects in the run's directory.
#[derive(Debug)]
pub(super) struct FaultyStore {
    _server: Process,
    namespace: Namespace,
    variables: Vec<(String, String)>,
    faults: watch::Sender<StoreFaults>,
    next_id: AtomicU64,
}

/// The fault ends when this is dropped.
#[must_use]
pub(super) struct StoreFaultGuard<'a> {
    store: &'a FaultyStore,
    id: u64,
}

impl Drop for StoreFaultGuard<'_> {
    fn drop(&mut self) {
        self.store.faults.send_if_modified(|faults| faults.remove(&self.id).is_some());
    }
}

impl FaultyStore {
    /// Starts it on the host at this place, whose threads run the relay.
    pub(super) async fn start(
        net: &Network,
        at: usize,
        threads: &HostThreads,
        dir: &Path,
    ) -> io::Result<Self> {
        let objects = dir.join("store");
        std::fs::create_dir_all(&objects)?;
        let mut server =
            Process::in_namespace("store", binary("test-s3"), net.namespace(at), dir.join("store.log"));
        server.set_flag("--listen", SERVER);
        server.set_env("TMPDIR", &objects.display().to_string());
        server.start();
        server.wait_log(0, STORE_VARIABLE, LONG).await;
        let printed = server.log().replace(SERVER, &format!("{}:{RELAY_PORT}", net.addr(at)));
        let variables = printed.lines().filter_map(|line| line.split_once('='));
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();

        let (faults, watched) = watch::channel(StoreFaults::new());
        let listener = net.listener_at(at, RELAY_PORT);
        listener.set_nonblocking(true)?;
        threads.handle().spawn(async move {
            let listener = TcpListener::from_std(listener).expect("the relay's listener");
            loop {
                let Ok((stream, client)) = listener.accept().await else { continue };
                tokio::spawn(StoreConnection { client: client.ip(), faults: watched.clone() }.relay(stream));
            }
        });
        Ok(Self {
            _server: server,
            namespace: net.namespace(at),
            variables,
            faults,
            next_id: AtomicU64::new(0),
        })
    }

    /// Lets a drone use the store from its next start on.
    pub(super) fn offer_to(&self, drone: &mut Host) {
        self.variables.iter().for_each(|(name, value)| drone.process.set_env(name, value));
    }

    /// Unpacks a key's newest save into an empty directory. No fault affects this.
    pub(super) async fn export(&self, key: &str, into: &Path) -> Result<(), String> {
        let mut export = command(&binary("holdfast"), Some(&self.namespace));
        export.envs(self.variables.clone()).env("AWS_ENDPOINT", format!("http://{SERVER}"));
        export.args(["files", "export", key]);
        unpack(export, into).await
    }

    /// Makes the store fail for one client, or for all.
    pub(super) fn fail(&self, client: Option<IpAddr>, fault: StoreFault) -> StoreFaultGuard<'_> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        self.faults.send_if_modified(|faults| faults.insert(id, (client, fault)).is_none());
        StoreFaultGuard { store: self, id }
    }
}

/// Runs a `holdfast files export`, and unpacks its archive into an empty directory.
pub(super) async fn unpack(mut export: Command, into: &Path) -> Result<(), String> {
    let archive = into.join("save.tar");
    export.arg("-o").arg(&archive);
    let mut tar = Command::new("tar");
    tar.arg("-xf").arg(&archive).arg("-C").arg(into);
    let run = move || {
        [export, tar].into_iter().try_for_each(|mut command| match command.output() {
            Ok(output) if output.status.success() => Ok(()),
            failed => Err(format!("{failed:?}")),
        })
    };
    tokio::task::spawn_blocking(run).await.map_err(|error| error.to_string())?
}

struct StoreConnection {
    client: IpAddr,
    faults: watch::Receiver<StoreFaults>,
}

impl StoreConnection {
    fn own(&self, faults: &StoreFaults) -> Vec<StoreFault> {
        let own = faults.values().filter(|(client, _)| client.is_none_or(|client| client == self.client));
        own.map(|(_, fault)| *fault).collect()
    }

    /// Waits until this connection has the fault, or until it has not.
    async fn wait_for(&self, fault: StoreFault, is_present: bool) {
        // It fails only at the end of the run.
        let _ = self.faults.clone().wait_for(|faults| self.own(faults).contains(&fault) == is_present).await;
    }

    async fn relay(self, mut client: TcpStream) -> io::Result<()> {
        let mut server = TcpStream::connect(SERVER).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let ((from_client, to_client), (from_server, to_server)) = (client.split(), server.split());
        tokio::select! {
            biased;
            () = self.wait_for(StoreFault::Down, true) => Ok(()),
            ended = self.pass(from_client, to_server, false) => ended,
            ended = self.pass(from_server, to_client, true) => ended,
        }
    }

    async fn pass(&self, mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, is_response: bool) -> io::Result<()> {
        let mut chunk = vec![0; CHUNK_BYTES];
        // Reading after the delay takes all that has arrived meanwhile, so a message is delayed once and not for each packet.
        while from.peek(&mut [0]).await? > 0 {
            let faults = self.own(&self.faults.borrow());
            for fault in faults {
                match fault {
                    StoreFault::Slow(delay) => tokio::time::sleep(delay).await,
                    StoreFault::ResponsesLost if is_response => return Ok(()),
                    _ => {}
                }
            }
            self.wait_for(StoreFault::Stalled, false).await;
            let bytes = from.read(&mut chunk).await?;
            to.write_all(&chunk[..bytes]).await?;
        }
        Ok(())
    }
}
