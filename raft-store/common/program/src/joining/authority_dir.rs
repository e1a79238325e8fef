//! A controller's `--authority-dir`: the cluster's CAs, and the settings that all machines share.

use holdfast_api::machines::{CaFiles, ClusterCas, SharedSettings};
use holdfast_tls::authority::{Authority, PublicKey};
use holdfast_types::written::read_text;
use std::fs::File;
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, SystemTime};

/// The file with the [`SharedSettings`].
pub const SETTINGS_FILE: &str = "cluster.json";
/// Nothing replaces a CA, so it must outlast its cluster.
const CA_LIFETIME: Duration = Duration::from_secs(30 * 365 * 24 * 60 * 60);
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// What a certificate is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Api,
    Peer,
    Proxy,
}

impl Purpose {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Api => "api",
            Self::Peer => "peer",
            Self::Proxy => "proxy",
        }
    }

    /// Names of the files with its CA's certificate and key.
    pub fn ca_files(self) -> [String; 2] {
        ["ca", "ca-key"].map(|part| format!("{}-{part}.pem", self.as_str()))
    }
}

/// The content of the directory. Its errors are sentences for an operator, and show no secret.
pub struct AuthorityDir {
    pub settings: SharedSettings,
    pub cas: ClusterCas,
}

impl AuthorityDir {
    /// Makes the CAs of a new cluster.
    pub fn create(settings: SharedSettings) -> Result<Self, String> {
        let create = |purpose: Purpose, domain| {
            let made = Authority::create_for(purpose.as_str(), domain, SystemTime::now() + CA_LIFETIME);
            let (_, own) = made.map_err(|error| format!("creating a CA failed: {error}"))?;
            Ok::<_, String>(CaFiles { certificate: own.certificate, key: own.key })
        };
        let (api, peer) = (create(Purpose::Api, None)?, create(Purpose::Peer, None)?);
        let proxy = create(Purpose::Proxy, Some(settings.domain.as_str()))?;
        Ok(Self { settings, cas: ClusterCas { api, peer, proxy } })
    }

    /// May wait for a disk.
    pub fn read(dir: &Path) -> Result<Self, String> {
        let read = |name: &str| {
            let text = File::open(dir.join(name)).and_then(|file| read_text(file, FILE_BYTES_MAX));
            text.map_err(|error| format!("{}: {error}", dir.join(name).display()))
        };
        let ca = |purpose: Purpose| {
            let [certificate, key] = purpose.ca_files();
            Ok::<_, String>(CaFiles { certificate: read(&certificate)?, key: read(&key)? })
        };
        // The parser's own message may quote a credential.
        let settings = serde_json::from_str(&read(SETTINGS_FILE)?).map_err(|error| {
            format!("{} is not valid at line {}", dir.join(SETTINGS_FILE).display(), error.line())
        })?;
        let cas = ClusterCas { api: ca(Purpose::Api)?, peer: ca(Purpose::Peer)?, proxy: ca(Purpose::Proxy)? };
        Ok(Self { settings, cas })
    }

    /// Names and contents of its files. [`SETTINGS_FILE`] comes last, so that it marks a complete directory.
    pub fn files(&self) -> Vec<(String, String)> {
        let of_ca = |purpose: Purpose| {
            let CaFiles { certificate, key } = self.ca(purpose).clone();
            purpose.ca_files().into_iter().zip([certificate, key])
        };
        let settings = (SETTINGS_FILE.to_owned(), format!("{:#}\n", serde_json::json!(self.settings)));
        [Purpose::Api, Purpose::Peer, Purpose::Proxy].into_iter().flat_map(of_ca).chain([settings]).collect()
    }

    fn ca(&self, purpose: Purpose) -> &CaFiles {
        match purpose {
            Purpose::Api => &self.cas.api,
            Purpose::Peer => &self.cas.peer,
            Purpose::Proxy => &self.cas.proxy,
        }
    }

    /// Signs a key for the API or the peer port of the controller at `address`.
    pub fn sign_controller(
        &self,
        purpose: Purpose,
        address: IpAddr,
        key: &PublicKey,
    ) -> Result<String, String> {
        self.sign(purpose, vec![address.to_string()], key)
    }

    /// Signs a key for the cluster's name, its subdomains, and key URLs.
    pub fn sign_proxy(&self, key: &PublicKey) -> Result<String, String> {
        let names = [self.settings.domain.clone(), self.settings.cluster()].map(|name| format!("*.{name}"));
        self.sign(Purpose::Proxy, names.into(), key)
    }

    /// Returns the certificate and that of its CA, which joiners look for, in PEM.
    fn sign(&self, purpose: Purpose, names: Vec<String>, key: &PublicKey) -> Result<String, String> {
        let lifetime = Duration::from_millis(self.settings.certificate_lifetime_ms).min(CA_LIFETIME);
        let ca = self.ca(purpose);
        let signed = Authority::open_for(purpose.as_str(), &ca.key)
            .and_then(|authority| authority.sign(names, key, SystemTime::now() + lifetime))
            .map_err(|error| format!("signing with the {} CA failed: {error}", purpose.as_str()))?;
        Ok(signed + &ca.certificate)
    }
}
