//! A drone whose engine goes away, and the mounts of images that name a user.

use crate::docker_support::proxy::Mode;
use crate::docker_support::*;
use serde_json::json;
use std::os::unix::fs::MetadataExt;

#[tokio::test]
async fn a_drone_reports_an_engine_that_it_cannot_reach() {
    let Some(ground) = Ground::new() else { return };
    let (_fake, proxy, _drone, mut conn) = ground.connected_through_proxy().await;
    proxy.set(Mode::Cut);
    conn.problem(|problem| problem.contains("cannot reach the container engine")).await;
}

#[tokio::test]
async fn the_user_of_an_image_can_write_to_its_mount() {
    let Some(ground) = Ground::new() else { return };
    let root = ground.dir.path().join("root");
    std::fs::write(root.join("passwd"), "nobody:x:4321:4322::/:/\n").unwrap();
    std::fs::write(root.join("group"), "staff:x:4323:\n").unwrap();
    let named = "COPY passwd group /etc/\nUSER nobody:staff";
    let users = [("number", "USER 1000", (1000, 0)), ("name", named, (4321, 4323))];
    for (tag, lines, _) in users {
        std::fs::write(root.join("Dockerfile"), format!("FROM {}\n{lines}\n", ground.image)).unwrap();
        ground.docker(&["build", "--quiet", "-t", &format!("{}:{tag}", ground.name), root.to_str().unwrap()]);
    }
    let (_fake, _drone, mut conn) = ground.connected(container_lease()).await;
    for (tag, _, owner) in users {
        let (backend, mount) = (format!("ba-user-{tag}"), ground.mount_base().join(tag));
        ready(&mut conn, &backend, json!({"image": format!("{}:{tag}", ground.name), "mount": tag})).await;
        assert!(mount.join(format!("started-{backend}")).exists());
        let found = mount.metadata().unwrap();
        assert_eq!(((found.uid(), found.gid()), found.mode() & 0o022), (owner, 0));
    }
}
