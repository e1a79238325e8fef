//! Follows the shared settings in `--authority-dir`, which can change while the controller runs.

use holdfast_api::machines::{PLACEHOLDER_DOMAIN, SettingsVersion, SharedSettings, connect_host};
use holdfast_joining::AuthorityDir;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;
use tokio::sync::watch;

const INTERVAL: Duration = Duration::from_millis(500);

/// The cluster's domains and file store URLs, from the shared settings. The default value has no domains.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterNames {
    pub version: SettingsVersion,
    /// The cluster's name, as drones, proxies and records use it.
    cluster: String,
    /// The cluster's domains, the current one first.
    domains: Vec<String>,
    /// The stores that `holdfast files move` has moved away from.
    pub former_stores: BTreeSet<String>,
    /// Where the machines' timers write backups.
    pub backup_target: Option<String>,
}

impl ClusterNames {
    fn of(settings: &SharedSettings) -> Self {
        Self {
            version: settings.version,
            cluster: settings.cluster(),
            domains: settings.domains(),
            former_stores: settings.former_stores.clone(),
            backup_target: settings.files_backup.as_ref().map(|store| store.url.clone()),
        }
    }

    /// Whether `holdfast init` or `holdfast machines set-domain` has given the cluster a domain.
    pub fn has_domain(&self) -> bool {
        self.domains.iter().any(|domain| domain != PLACEHOLDER_DOMAIN)
    }

    /// Returns the domains that serve keys of a template with `key_domain`. New URLs use the first.
    pub fn key_domains(&self, key_domain: String) -> Vec<String> {
        if self.domains.contains(&key_domain) { self.domains.clone() } else { vec![key_domain] }
    }

    /// Returns the host to put into new connect URLs for `cluster`.
    pub fn public_host(&self, cluster: String) -> String {
        match self.domains.first() {
            Some(domain) if cluster == self.cluster => connect_host(domain),
            _ => cluster,
        }
    }

    /// Returns all hosts that serve connect URLs for `cluster`.
    pub fn hosts(&self, cluster: String) -> Vec<String> {
        if cluster != self.cluster {
            return vec![cluster];
        }
        self.domains.iter().map(|domain| connect_host(domain)).collect()
    }
}

/// Returns the origin of a connect URL, with `https` if the cluster has no port or port 443.
pub fn connect_origin(cluster: &str, subdomain: Option<&str>) -> String {
    let port = cluster.rsplit_once(':').map(|(_, port)| port).filter(|port| !port.ends_with(']'));
    let scheme = if port.is_none_or(|port| port == "443") { "https" } else { "http" };
    match subdomain {
        Some(subdomain) => format!("{scheme}://{subdomain}.{cluster}"),
        None => format!("{scheme}://{cluster}"),
    }
}

/// Reads the settings in `dir`, and returns them with a task that polls for changes. Unreadable or invalid
/// settings are silently skipped, since other checks on this machine report them.
pub fn follow(dir: Option<PathBuf>) -> (watch::Receiver<ClusterNames>, impl Future<Output = ()>) {
    let (sender, receiver) = watch::channel(ClusterNames::default());
    let mut last_settings = None;
    let mut refresh = move || {
        let dir = dir.as_ref()?;
        let settings = AuthorityDir::read_settings(dir).ok();
        if settings != last_settings
            && let Ok(authority) = AuthorityDir::read(dir)
            && authority.check_domains().is_ok()
        {
            sender.send_replace(ClusterNames::of(&authority.settings));
            last_settings = settings;
        }
        Some(())
    };
    let has_dir = refresh().is_some();
    let task = async move {
        if !has_dir {
            return;
        }
        loop {
            tokio::time::sleep(INTERVAL).await;
            match tokio::task::spawn_blocking(move || refresh().map(|()| refresh)).await {
                Ok(Some(returned)) => refresh = returned,
                _ => return,
            }
        }
    };
    (receiver, task)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_clusters_own_names_follow_its_domain() {
        let all_domains = vec!["a.test".into(), "b.test".into()];
        let names =
            ClusterNames::of(&SharedSettings { domain: "b.test".into(), all_domains, ..Default::default() });
        assert_eq!(names.hosts("connect.a.test".into()), ["connect.b.test", "connect.a.test"]);
        assert_eq!(names.key_domains("a.test".into()), ["b.test", "a.test"]);
        assert_eq!(names.hosts("other".into()), ["other"]);
        assert_eq!(names.key_domains("other.test".into()), ["other.test"]);
    }
}
