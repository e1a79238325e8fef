//! An operator's commands do what they say.

use crate::cli::{holdfast, said};
use holdfast_tests::harness::Cluster;

#[tokio::test]
async fn prevent_renewal_says_that_a_standby_takes_a_lock_and_one_does() {
    let lease = "renew=1s,soft=4s,hard=5s,expiry=8s";
    let cluster = Cluster::builder().controllers(1).drones(0).lease(lease).start().await;
    let url = cluster.url(0);
    let run = async |args: &[&str]| {
        let output = holdfast(&[&["--controller", &url], args].concat()).await;
        assert!(output.status.success(), "{args:?}: {output:?}");
        said(&output)
    };
    run(&["lock", "acquire", "billing"]).await;
    let text = run(&["keys", "prevent-renewal", "billing"]).await;
    assert!(text.contains("A standby") && !text.contains("allow-renewal"), "{text}");
    run(&["lock", "acquire", "billing", "--wait", "1m"]).await;
    assert!(cluster.key("billing").await.unwrap().allow_renew);
}

/// The key would be held for another ten minutes.
#[tokio::test]
async fn a_drone_is_declared_lost_right_after_its_death_but_not_before() {
    let lease = "renew=300s,soft=400s,hard=500s,expiry=600s";
    let mut cluster = Cluster::builder().controllers(1).drones(1).lease(lease).start().await;
    let held = cluster.connect_ready("room").await;
    let url = cluster.url(0);
    let lost = ["--controller", &url, "drones", "lost", "dr-0", "--yes"];
    let refused = holdfast(&lost).await;
    assert!(!refused.status.success() && said(&refused).contains("dr-0 is not lost"), "{refused:?}");
    assert_eq!(cluster.key("room").await.unwrap().backend, held.backend_id);

    cluster.drones[0].kill9();
    let declared = holdfast(&lost).await;
    assert!(declared.status.success(), "{declared:?}");
    assert!(cluster.key("room").await.is_none());
}
