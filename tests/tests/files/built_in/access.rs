//! Which tokens reach the objects of the store.

use super::copies::plan;
use crate::files::key::Key;
use crate::files::site::FilesCluster;
use holdfast_api::AccessRole;
use holdfast_tests::harness::files_below;
use reqwest::Method;

/// Returns the response's status.
async fn send(site: &FilesCluster, token: &str, method: Method, path: &str) -> u16 {
    let has_body = method == Method::PUT;
    let url = format!("{}/ctrl/files/{path}", site.url());
    let mut request = site.cluster.http.raw.request(method, url).bearer_auth(token);
    if has_body {
        request = request.header("content-type", "application/octet-stream").body("content");
    }
    request.send().await.unwrap().status().as_u16()
}

#[tokio::test]
async fn only_drones_and_admins_reach_the_objects_and_a_drone_cannot_claim_a_later_epoch() {
    let site = FilesCluster::start(plan().controllers(1).drones(1).tokens()).await;
    let mut key = Key::plain(&site.cluster, "k");
    site.visit(0, &mut key).await;
    let (path, _) = site.objects(0, &key).pop_first().unwrap();
    let object = format!("object?namespace=&name=k&object={}", path.file_name().unwrap().display());
    let listing = "objects?namespace=&name=k";

    for role in [AccessRole::Read, AccessRole::Connect, AccessRole::Proxy] {
        let token = site.cluster.create_token(role.as_str(), role, None).await;
        assert_eq!(send(&site, &token, Method::GET, &object).await, 403, "{role:?}");
        assert_eq!(send(&site, &token, Method::GET, listing).await, 403, "{role:?}");
        assert_eq!(send(&site, &token, Method::PUT, &object).await, 403, "{role:?}");
    }
    let drone = site.cluster.create_token("dr-another", AccessRole::Drone, None).await;
    for token in [&drone, site.cluster.token.as_ref().unwrap()] {
        assert_eq!(send(&site, token, Method::GET, &object).await, 200);
        assert_eq!(send(&site, token, Method::GET, listing).await, 200);
    }

    let owners = site.cluster.controllers[0].files_dir().join("owners");
    let claims = files_below(&owners);
    let own_id = site.cluster.info().await.cluster_id.unwrap();
    for cluster_id in [own_id.as_str(), "another"] {
        let claim = format!("object?folder=owners&object={:020}-{cluster_id}", 2);
        let status = send(&site, &drone, Method::PUT, &claim).await;
        assert!((400..500).contains(&status), "{status} for {claim}");
    }
    assert_eq!(files_below(&owners), claims);
    site.visit(0, &mut key).await;
}
