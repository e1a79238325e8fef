//! What a drone's flags make it say at its registration.

use crate::common::*;
use holdfast_api::names::check_drone_name;
use holdfast_api::{Labels, Offer};
use std::process::Command;

#[tokio::test]
async fn a_drone_without_a_name_keeps_the_one_drawn_for_its_directory() {
    let (one, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut names = Vec::new();
    for dir in [&one, &other, &one] {
        let mut fake = Fake::start(short_lease()).await;
        let process = Command::new(DRONE)
            .envs(UNISOLATED)
            .args(["--cluster=c:1", "--labels=zone=a", "--max-backends=2"])
            .args(["--controller", &fake.url, "--data-dir"])
            .arg(dir.path())
            .spawn();
        let _drone = Drone { process: process.unwrap(), data_dir: dir.path().to_owned() };
        let handshake = fake.conn().await.handshake.clone();
        let labels = Labels::from([
            ("holdfast.runtime".to_owned(), "process".to_owned()),
            ("zone".to_owned(), "a".to_owned()),
        ]);
        assert_eq!(handshake.offer, Offer { labels, max_backends: Some(2) });
        check_drone_name("name", &handshake.name).unwrap();
        names.push(handshake.name);
    }
    assert!(names[0] == names[2] && names[0] != names[1], "{names:?}");
}
