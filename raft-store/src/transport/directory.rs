//! The address book: the HTTP URL and the versions of each member, as it last announced them.

use super::wire::Versions;
use crate::identity::naming::PEERS_KNOWN_MAX;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use tokio::sync::watch;

/// The length limit of a peer's URL and version, since the leader's URL is a header of every HTTP response.
const TEXT_BYTES_MAX: usize = 512;

#[derive(Default)]
pub struct Directory {
    introduced: Mutex<BTreeMap<u64, (String, Versions)>>,
    changed: watch::Sender<u64>,
}

impl Directory {
    /// Records the URL of a peer's HTTP API, and its versions. Ignores both if one is too long.
    pub fn learn(&self, id: u64, url: &str, versions: &Versions) {
        if url.len().max(versions.program.len()) > TEXT_BYTES_MAX {
            return;
        }
        let mut introduced = self.introduced.lock();
        let room = introduced.len() < PEERS_KNOWN_MAX || introduced.contains_key(&id);
        let is_known = introduced.get(&id).is_some_and(|known| known.0 == url && known.1 == *versions);
        if room && !is_known {
            introduced.insert(id, (url.to_owned(), versions.clone()));
            self.changed.send_modify(|n| *n += 1);
        }
    }

    pub fn url_of(&self, id: u64) -> Option<String> {
        self.introduced.lock().get(&id).map(|(url, _)| url.clone())
    }

    pub fn versions_of(&self, id: u64) -> Option<Versions> {
        self.introduced.lock().get(&id).map(|(_, versions)| versions.clone())
    }

    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_that_is_too_long_is_ignored() {
        let directory = Directory::default();
        directory.learn(1, "http://a", &Versions::own());
        directory.learn(1, &"a".repeat(TEXT_BYTES_MAX + 1), &Versions::own());
        assert_eq!(directory.url_of(1).as_deref(), Some("http://a"));
    }
}
