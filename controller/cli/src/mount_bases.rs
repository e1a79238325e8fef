//! Whether the drones of each pool share the storage behind their `--mount-base`.

use holdfast_client::api::drone::{MOUNT_BASE_LABEL, MOUNT_BASE_UNKNOWN};
use holdfast_client::api::http::DroneInfo;
use std::collections::BTreeMap;

/// Most drones that are named for one storage, and most storages that are named for one pool.
const NAMED_MAX: usize = 5;

/// The names of a pool's drones, by the value of their label.
type Storages<'a> = BTreeMap<Option<&'a str>, Vec<&'a str>>;

/// One message for each pool in which a key may find other files on another drone, or a drone cannot use its base.
pub(crate) fn problems(drones: &[DroneInfo]) -> Vec<String> {
    let mut pools = BTreeMap::<_, Storages>::new();
    for drone in drones.iter().filter(|drone| !drone.lost && (drone.ready || drone.backend_count > 0)) {
        let storage = drone.offer.labels.get(MOUNT_BASE_LABEL).map(String::as_str);
        pools.entry((&drone.cluster, &drone.pool)).or_default().entry(storage).or_default().push(&drone.name);
    }
    let is_unknown = |storage: &&str| storage.starts_with(MOUNT_BASE_UNKNOWN);
    pools.retain(|_, storages| storages.len() > 1 || storages.keys().flatten().any(is_unknown));
    let problem = |((cluster, pool), storages): ((&String, &String), Storages)| {
        let pool = if pool.is_empty() { "the default pool".to_owned() } else { format!("pool {pool}") };
        let each = storages.into_iter().map(|(storage, names)| {
            let storage = storage.unwrap_or("none, or an older version");
            format!("{} ({storage})", some_of(names.into_iter().map(str::to_owned), ", "))
        });
        format!(
            "the drones of {pool} in {cluster} are not known to share one --mount-base, so a key's `mount` may be empty or \
             stale after it moves: {}. Mount the same storage on each, and reload the drone",
            some_of(each, "; ")
        )
    };
    pools.into_iter().map(problem).collect()
}

fn some_of(all: impl ExactSizeIterator<Item = String>, separator: &str) -> String {
    let more = (all.len() > NAMED_MAX).then(|| format!("and {} more", all.len() - NAMED_MAX));
    all.take(NAMED_MAX).chain(more).collect::<Vec<_>>().join(separator)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn drone(name: &str, pool: &str, storage: Option<&str>) -> DroneInfo {
        let labels: BTreeMap<_, _> = storage.map(|id| (MOUNT_BASE_LABEL, id)).into_iter().collect();
        serde_json::from_value(
            json!({"id": 1, "name": name, "cluster": "c", "pool": pool, "ready": true, "labels": labels,
            "draining": false, "backend_count": 0, "version": "1"}),
        )
        .unwrap()
    }

    #[test]
    fn a_pool_is_reported_unless_its_drones_have_one_storage_or_none() {
        let said = |other| problems(&[drone("dr-a", "", Some("1")), other]).concat();
        assert_eq!(said(drone("dr-b", "", Some("1"))), "");
        assert_eq!(said(drone("dr-b", "gpu", Some("2"))), "");
        assert_eq!(said(drone("dr-b", "gpu", None)), "");
        assert_eq!(said(DroneInfo { ready: false, ..drone("dr-gone", "", Some("2")) }), "");
        for (other, expected) in [
            (drone("dr-b", "", Some("2")), ": dr-a (1); dr-b (2)."),
            (drone("dr-b", "", None), ": dr-b (none, or an older version); dr-a (1)."),
            (drone("dr-b", "gpu", Some("unknown: it hangs")), ": dr-b (unknown: it hangs)."),
        ] {
            let said = said(other);
            assert!(said.contains(expected), "{said}");
        }
        let many: Vec<_> = (0..9).map(|n| drone("dr-a", "", Some(&n.to_string()))).collect();
        assert!(problems(&many).concat().contains("dr-a (4); and 4 more."));
    }
}
