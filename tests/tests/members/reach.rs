//! Which controllers real drones, proxies and clients of the built-in store know and reach.

use holdfast_api::ControllerUrl;
use holdfast_api::reach::{ProgramKind, Reach, ReachVerdict};
use holdfast_client::{Client, ClientTls};
use holdfast_files::{ClusterAccess, Members, Store};
use holdfast_tests::harness::{Cluster, LONG, wait_until};
use holdfast_tests::load::drones;

/// Waits until the drone and the proxy have this verdict, and the drone that cannot probe is unknown.
async fn wait_reach(url: String, verdict: ReachVerdict, missing: &[u64]) -> Reach {
    let client = Client::new(vec![url]).unwrap();
    wait_until(&format!("the verdict is {verdict:?}"), LONG, async || {
        let reach = client.reach().await.map_err(|error| error.to_string())?;
        let found: Vec<_> = reach.programs.iter().map(|it| (it.kind, it.verdict, &it.missing[..])).collect();
        let expected = [
            (ProgramKind::Drone, verdict, missing),
            (ProgramKind::Drone, ReachVerdict::Unknown, &[]),
            (ProgramKind::Proxy, verdict, missing),
        ];
        if found == expected { Ok(reach) } else { Err(format!("{reach:?}")) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn programs_that_were_given_one_controller_reach_the_others_and_report_a_missing_one() {
    let mut cluster = Cluster::builder().controllers(1).drones(1).files_dirs().no_elections().start().await;
    let _proxy = cluster.start_proxy();
    let members = Members::new(&[ControllerUrl::parse("url", &cluster.url(0)).unwrap()]);
    let tls = ClientTls::new(None, None).unwrap();
    let store = Store::of_cluster(ClusterAccess { tls, members: members.clone(), near: None }).unwrap();
    cluster.join_controller().await;
    cluster.join_controller().await;
    let _old = drones(&cluster.name, 1, &cluster.urls());
    wait_reach(cluster.url(1), ReachVerdict::All, &[]).await;
    wait_until("the store knows all members", LONG, async || {
        let claims = store.claims().await;
        if members.order().len() == 3 { Ok(()) } else { Err(claims) }
    })
    .await;

    cluster.controllers[0].terminate().await;
    let reach = wait_reach(cluster.url(2), ReachVerdict::Partial, &[cluster.id(0)]).await;
    assert_eq!(reach.unasked, [cluster.id(0)]);
    assert!(reach.programs[0].detail.as_ref().unwrap().contains(&cluster.url(0)), "{reach:?}");
    wait_until("the store works without its first controller", LONG, async || store.claims().await).await;
}
