//! What an operator learns when the majority is at risk or gone, and which orders are refused then.

use crate::cli::for_cluster;
use crate::forming::gate;
use futures::future::join_all;
use holdfast_api::ApiErrorKind;
use holdfast_api::http::{ClusterInfo, MemberChangeResult};
use holdfast_client::RequestOptions;
use holdfast_tests::harness::{Cluster, LONG, binary, wait_slowly, wait_until};
use holdfast_tests::hosts::Hosts;
use nix::sys::signal::Signal;
use reqwest::Method;
use serde_json::json;
use tokio::process::Command;

/// Waits until `holdfast cluster status` contains these words, and returns all of it.
async fn wait_status(cluster: &Cluster, words: &str) -> String {
    wait_slowly(&format!("cluster status says {words:?}"), LONG, async || {
        let mut status = Command::from(for_cluster(cluster, &binary("holdfast")));
        let output = status.args(["--timeout", "1s", "cluster", "status"]).output().await.unwrap();
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        if said.contains(words) { Ok(said) } else { Err(said) }
    })
    .await
}

/// Waits until the metrics of a controller have all of `present` and none of `absent`.
async fn wait_metrics(cluster: &Cluster, index: usize, present: &[&str], absent: &[&str]) {
    wait_slowly(&format!("the metrics have {present:?} and not {absent:?}"), LONG, async || {
        let text = cluster.metrics(index).await;
        let has = |part: &&str| text.contains(part);
        if present.iter().all(has) && !absent.iter().any(has) { Ok(()) } else { Err(text) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn status_and_metrics_show_round_trips_and_why_no_one_leads() {
    const ROUND_TRIP: &str = r#"holdfast_member_round_trip_seconds{member="2"}"#;
    let mut cluster = Cluster::builder().controllers(2).drones(0).start().await;
    let healthy = wait_status(&cluster, "healthy\nnote: a cluster of two voters tolerates no failure").await;
    assert!(healthy.contains("ROUND TRIP") && healthy.lines().any(|row| row.ends_with("ms")), "{healthy}");
    wait_metrics(&cluster, 0, &[ROUND_TRIP, r#"holdfast_no_leader{cause="no_majority"} 0"#], &[]).await;

    cluster.controllers[1].kill9();
    wait_metrics(&cluster, 0, &[r#"holdfast_no_leader{cause="no_majority"} 1"#], &[ROUND_TRIP]).await;
    let url = format!("{}/ctrl/cluster?consistency=local", cluster.url(0));
    let view: ClusterInfo = cluster.http.get(&url).await.ok();
    assert_eq!(view.round_trips.iter().map(|trip| trip.member).collect::<Vec<_>>(), [1]);
    assert_eq!(view.no_leader.unwrap().cause, "no_majority");
    let status = wait_status(&cluster, "member 1 cannot reach a majority of the voters").await;
    assert!(status.contains("1 of 2 voters respond, 2 are needed: start the others"), "{status}");
    assert!(!status.contains("cluster remove"), "{status}");
}

/// The election timeout is so long that the leader does not know yet that it is alone.
#[tokio::test(flavor = "multi_thread")]
async fn without_a_majority_every_order_is_refused_and_has_no_effect() {
    let mut cluster = Cluster::builder().drones(0).no_elections().start().await;
    let leader = cluster.leader().await;
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    let spare = cluster.new_controller(&[]);
    cluster.restart_controller(spare);
    cluster.controllers[spare].wait_log(0, "listening", LONG).await;
    let (other_addr, _open) = gate(cluster.peer_addr(leader).parse().unwrap(), usize::MAX).await;
    let members = |cluster: &ClusterInfo| {
        cluster.members.iter().map(|member| (member.id, member.peer_addr.clone())).collect::<Vec<_>>()
    };
    let before = members(&cluster.info().await);
    others.iter().for_each(|other| cluster.controllers[*other].kill9());

    let orders = [
        (Method::POST, "members".to_owned(), json!({"peer_addr": cluster.peer_addr(spare)})),
        (Method::POST, "members".to_owned(), json!({"id": cluster.id(leader), "peer_addr": other_addr})),
        (Method::DELETE, format!("members/{}", cluster.id(others[0])), json!(null)),
        (Method::POST, "transfer-leader".to_owned(), json!({})),
        (Method::POST, "format-level".to_owned(), json!({"level": 3})),
        (Method::POST, "checksum".to_owned(), json!({"index": 16, "value": "ff"})),
    ];
    join_all(orders.map(async |(method, path, body)| {
        let url = format!("{}/ctrl/cluster/{path}", cluster.url(leader));
        let body = Some(body.to_string().into_bytes());
        cluster.http.ask(method, &url, &[], body).await.refused(ApiErrorKind::NoLeader);
    }))
    .await;
    // The refusal comes before a client's attempt times out, which would make the outcome unknown.
    let client = holdfast_client::Client::new(vec![cluster.url(leader)]).unwrap();
    let client = client.with_options(RequestOptions { deadline_ms: 0, ..RequestOptions::default() });
    let refused = client.remove_member(cluster.id(others[0])).await.unwrap_err();
    assert_eq!(refused.kind(), Some(ApiErrorKind::NoLeader), "{refused}");

    others.iter().for_each(|other| cluster.restart_controller(*other));
    for index in 0..3 {
        cluster.wait_controller(index).await;
    }
    assert_eq!(members(&cluster.info().await), before);
}

/// The way out of the manual, with relays in place of the packet filter.
#[tokio::test(flavor = "multi_thread")]
async fn status_says_that_all_addresses_have_changed_and_moves_end_it() {
    let mut cluster = Cluster::builder().drones(0).start().await;
    let cluster_id = cluster.info().await.cluster_id;
    let mut moves = Vec::new();
    for index in 0..3 {
        let (old, new) = (cluster.peer_addr(index), cluster.free_addr());
        cluster.controllers[index].kill9();
        cluster.controllers[index].set_flag("--peer-listen", &new.to_string());
        moves.push((old, new));
    }
    (0..3).for_each(|index| cluster.restart_controller(index));
    // The controller that judges cannot reach the others, so their reports come from the command line.
    wait_status(&cluster, &format!("member 3: it listens on {}", moves[2].1)).await;
    wait_status(&cluster, &format!("member 2: it listens on {}", moves[1].1)).await;
    let status = wait_status(&cluster, "the peer address of member 1 has changed").await;
    assert!(!status.contains("cluster remove") && !status.contains("start"), "{status}");

    // Dropping it closes the relays and their connections.
    let mut relays = tokio::task::JoinSet::new();
    for (old, new) in moves.clone() {
        let listener = tokio::net::TcpListener::bind(old).await.unwrap();
        relays.spawn(async move {
            let mut connections = tokio::task::JoinSet::new();
            while let Ok((mut from, _)) = listener.accept().await {
                connections.spawn(async move {
                    tokio::io::copy_bidirectional(&mut from, &mut tokio::net::TcpStream::connect(new).await?)
                        .await
                });
            }
        });
    }
    for (id, (_, new)) in (1..).zip(&moves) {
        let request = holdfast_api::http::SetMember { id: Some(id), peer_addr: new.to_string() };
        let _: MemberChangeResult =
            wait_until("the member is moved", LONG, async || cluster.client().set_member(&request).await)
                .await;
    }
    relays.shutdown().await;
    crate::members::assert_equal_checksums(&cluster).await;
    wait_status(&cluster, "healthy\n").await;
    assert_eq!(cluster.info().await.cluster_id, cluster_id);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_loopback_address_is_refused_beside_a_controller_on_another_machine() {
    let mut hosts = Hosts::make(3, 0);
    hosts.members[0].process.set_flag("--peer-listen", "0.0.0.0:7200");
    hosts.members[2].process.set_flag("--advertise-url", "http://127.0.1.1:7100");
    hosts.start(&[0, 1, 2]);
    join_all((0..3).map(|at| hosts.wait_answers(at))).await;
    let first = &hosts.members[0];
    let second = hosts.members[1].peer_addr();
    let mixed = format!("127.0.0.1:7200,{second}");
    first.cli(&["cluster", "init", "--members", &mixed]).await.refused(&["127.0.0.1:7200", "cannot reach"]);

    first.cli(&["cluster", "init", "--members", "127.0.0.1:7200"]).await.ok();
    first.cli(&["cluster", "add", &second]).await.refused(&["127.0.0.1:7200", "cluster move"]);
    first.cli(&["cluster", "move", "1", &first.peer_addr()]).await.ok();
    let third = hosts.members[2].peer_addr();
    first.cli(&["cluster", "add", &third]).await.refused(&["it advertises http://127.0.1.1:7100"]);
    assert_eq!(hosts.add(0, 1).await, 2);
}

/// Each controller listens on all addresses of its host, so a loopback address leads to a controller on every host.
#[tokio::test(flavor = "multi_thread")]
async fn an_address_that_only_the_leader_reaches_is_refused() {
    let mut hosts = Hosts::calm(3, 1, 0).await;
    for at in 0..3 {
        hosts.members[at].process.signal(Signal::SIGTERM);
        hosts.members[at].process.wait(LONG).await;
        hosts.members[at].process.set_flag("--peer-listen", "0.0.0.0:7200");
        hosts.start(&[at]);
        hosts.wait_ready(&[at]).await;
    }
    let leader = hosts.leader_of(&[0, 1, 2]).await;
    let id = (leader + 1).to_string();
    let moved = hosts.members[leader].cli(&["cluster", "move", &id, "127.0.0.1:7200"]).await;
    moved.refused(&["is not usable from member", &format!("is not the address of member {id}")]);

    let (follower, spare) = ((leader + 1) % 3, hosts.members[3].peer_addr());
    hosts.start(&[3]);
    hosts.wait_answers(3).await;
    hosts.cut(&[follower], &[3]);
    let added = hosts.members[leader].cli(&["cluster", "add", &spare]).await;
    added.refused(&[&format!("is not usable from member {}", follower + 1)]);
    let members = hosts.members[leader].local_view().await.unwrap().members;
    let addrs: Vec<String> = members.into_iter().map(|member| member.peer_addr).collect();
    assert_eq!(addrs.join(","), hosts.peer_addrs(&[0, 1, 2]));
    hosts.join(&[follower], &[3]);
    assert_eq!(hosts.add(leader, 3).await, 4);
}
