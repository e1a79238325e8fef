//! The S3 server of a test, and a gate that can stop one drone at any step of its conversation with it.

use super::site::FilesCluster;
use holdfast_test_s3::S3;
use holdfast_tests::harness::{Cluster, ClusterBuilder, LONG, wait_until};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// A step is the beginning of a request or of a response.
#[derive(Debug, Default)]
struct Steps {
    begun: u64,
    held_from: Option<u64>,
}

/// A TCP relay between `dr-0` and the server. It ends with the test's runtime.
pub struct Gate(Arc<watch::Sender<Steps>>);

impl Gate {
    /// Returns its URL too.
    async fn start(server: String) -> (Self, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let steps = Arc::new(watch::Sender::new(Steps::default()));
        let gate = Self(Arc::clone(&steps));
        tokio::spawn(async move {
            while let Ok((drone, _)) = listener.accept().await {
                tokio::spawn(relay(drone, server.clone(), Arc::clone(&steps)));
            }
        });
        (gate, url)
    }

    pub fn steps(&self) -> u64 {
        self.0.borrow().begun
    }

    /// Lets so many steps pass, and holds all later ones.
    pub fn hold_after(&self, count: u64) {
        self.0.send_modify(|steps| steps.held_from = Some(steps.begun + count));
    }

    pub fn is_holding(&self) -> bool {
        let steps = self.0.borrow();
        steps.held_from.is_some_and(|first| steps.begun > first)
    }

    pub async fn wait_holding(&self) {
        wait_until("dr-0 uses the store", LONG, async || self.is_holding().then_some(()).ok_or(())).await;
    }

    /// What was held arrives late, even if its drone is gone.
    pub fn release(&self) {
        self.0.send_modify(|steps| steps.held_from = None);
    }
}

async fn relay(mut drone: TcpStream, server: String, steps: Arc<watch::Sender<Steps>>) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    drone.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut request, mut response, mut was_request) = (vec![0; 1 << 16], vec![0; 1 << 16], false);
    loop {
        let (is_request, length) = tokio::select! {
            length = drone.read(&mut request) => (true, length?),
            length = server.read(&mut response) => (false, length?),
        };
        if length == 0 {
            return Ok(());
        }
        if std::mem::replace(&mut was_request, is_request) != is_request {
            let step = steps.borrow().begun;
            steps.send_modify(|steps| steps.begun += 1);
            let may_pass = |steps: &Steps| steps.held_from.is_none_or(|first| step < first);
            steps.subscribe().wait_for(may_pass).await.map(drop).map_err(io::Error::other)?;
        }
        match is_request {
            true => server.write_all(&request[..length]).await?,
            false => drone.write_all(&response[..length]).await?,
        }
    }
}

pub struct Store {
    pub s3: S3,
    pub gate: Gate,
    /// The variable that names the server, with the gate's URL.
    gate_variable: (String, String),
}

impl Store {
    pub async fn start() -> Self {
        let s3 = S3::start().await;
        let endpoint = s3.variables().into_iter().find(|(name, _)| name.starts_with("AWS_ENDPOINT"));
        let (name, url) = endpoint.expect("the server's endpoint");
        let (gate, gate_url) =
            Gate::start(url.trim_start_matches("http://").trim_end_matches('/').to_owned()).await;
        Self { s3, gate, gate_variable: (name, gate_url) }
    }

    /// One controller and two drones on this store.
    pub fn plan(&self) -> ClusterBuilder {
        let (name, gate_url) = &self.gate_variable;
        let plan = Cluster::builder().controllers(1).drones(2);
        plan.files_store(&self.s3.url(), &self.s3.variables()).drone_env_at(0, name, gate_url)
    }

    /// A new store, and a cluster that owns it.
    pub async fn with_site() -> (Self, FilesCluster) {
        let store = Self::start().await;
        let site = FilesCluster::start(store.plan()).await;
        (store, site)
    }

    /// Every object, by name.
    pub async fn contents(&self) -> BTreeMap<String, Vec<u8>> {
        let mut contents = BTreeMap::new();
        for (name, _) in self.s3.objects().await {
            let content = self.s3.get(&name).await;
            contents.insert(name, content);
        }
        contents
    }
}
