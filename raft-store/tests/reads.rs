//! Linearizable reads, on a network that keeps answers back.

use crate::common::eventually;
use crate::common::replicas::{Cluster, DEADLINE, propose};
use futures::{SinkExt, StreamExt};
use holdfast_raft_store::fuzzed::{Greeting, Hello, Mode, Opening};
use holdfast_state::log::Command;
use holdfast_tables::codec::decode;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_util::codec::LengthDelimitedCodec;

#[derive(Default)]
struct Network {
    /// The member to which nothing gets through.
    deaf: Option<u64>,
    /// Nothing gets through from it either.
    is_mute: bool,
    /// Members whose answers to its appends get through all the same.
    answering: BTreeSet<u64>,
}

impl Network {
    fn carries_requests(&self, hello: &Hello) -> bool {
        self.deaf != Some(hello.to) && !(self.is_mute && self.deaf == Some(hello.from))
    }

    fn carries_answers(&self, hello: &Hello) -> bool {
        self.deaf != Some(hello.from) || (hello.mode == Mode::Append && self.answering.contains(&hello.to))
    }
}

/// Passes the frames of one connection on, whenever the network carries them. Ends with either side.
async fn relay(near: TcpStream, to: SocketAddr, network: watch::Receiver<Network>) -> Option<()> {
    let framed = |stream| LengthDelimitedCodec::builder().little_endian().new_framed(stream).split();
    let (mut back, mut requests) = framed(near);
    let (mut forth, mut answers) = framed(TcpStream::connect(to).await.ok()?);
    let first = requests.next().await?.ok()?.freeze();
    let hello = match decode::<Greeting<Opening>>(&first).unwrap().content {
        Opening::Hello(hello) => Some(hello),
        _ => None,
    };
    forth.send(first).await.ok()?;
    let until = async |carries: fn(&Network, &Hello) -> bool| {
        let is_carried = |network: &Network| hello.as_ref().is_none_or(|hello| carries(network, hello));
        network.clone().wait_for(is_carried).await.is_ok()
    };
    let there = async {
        while let Some(Ok(frame)) = requests.next().await
            && until(Network::carries_requests).await
            && forth.send(frame.freeze()).await.is_ok()
        {}
    };
    let and_back = async {
        while let Some(Ok(frame)) = answers.next().await
            && until(Network::carries_answers).await
            && back.send(frame.freeze()).await.is_ok()
        {}
    };
    tokio::select! {
        () = there => None,
        () = and_back => None,
    }
}

async fn start(network: &watch::Sender<Network>) -> Cluster {
    let mut cluster = Cluster::plan(100_000);
    for (id, to) in cluster.addrs.clone() {
        let (listener, network) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), network.subscribe());
        cluster.dialled.insert(id, listener.local_addr().unwrap());
        tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                tokio::spawn(relay(near, to, network.clone()));
            }
        });
    }
    cluster.form().await;
    cluster
}

/// The first response commits an entry. openraft then makes an append without entries for the other follower, for which that
/// follower's old response must not count: the followers might have had another leader for long.
#[tokio::test]
async fn answers_from_before_a_read_do_not_confirm_it() {
    let network = watch::Sender::new(Network::default());
    let mut cluster = start(&network).await;
    let leader = cluster.leader().await;
    let followers: Vec<u64> = cluster.stores.keys().copied().filter(|id| *id != leader).collect();
    let store = cluster.store(leader);
    // The first entry may reach a follower as a probe. The second goes over the connection that stays.
    let mut index = 0;
    for _ in 0..2 {
        index = propose(store, Command::Tick).await.index;
        eventually(|| store.status().members, |all| all.iter().all(|one| one.last_log >= Some(index))).await;
    }

    network.send_modify(|network| network.deaf = Some(leader));
    let mut proposal = Box::pin(propose(store, Command::Tick));
    assert!(futures::poll!(&mut proposal).is_pending());
    for follower in &followers {
        eventually(|| cluster.store(*follower).status().last_log, |last| *last > index).await;
    }
    network.send_modify(|network| network.is_mute = true);
    let mut read = Box::pin(store.linearizable(Duration::from_secs(1)));
    assert!(futures::poll!(&mut read).is_pending());
    network.send_modify(|network| network.answering.extend([followers[0]]));
    proposal.await;
    network.send_modify(|network| network.answering.extend([followers[1]]));
    assert!(read.await.is_err(), "no follower has got anything since the read began");

    network.send_replace(Network::default());
    store.linearizable(DEADLINE).await.unwrap();
    cluster.stop_all().await;
}
