//! A controller's `--authority-dir`: the cluster's CAs, and the settings that all machines share.

use holdfast_api::machines::{CaFiles, ClusterCas, SharedSettings};
use holdfast_tls::authority::{Authority, PublicKey, is_key_of};
use holdfast_types::written::read_text;
use std::fs::File;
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
        let api = create(Purpose::Api, None)?;
        let peer = create(Purpose::Peer, None)?;
        let proxy = create(Purpose::Proxy, Some(settings.domain.as_str()))?;
        Ok(Self { settings, cas: ClusterCas { api, peer, proxy } })
    }

    /// May wait for a disk.
    pub fn read(dir: &Path) -> Result<Self, String> {
        let ca = |purpose| read_ca(dir, purpose);
        let cas = ClusterCas { api: ca(Purpose::Api)?, peer: ca(Purpose::Peer)?, proxy: ca(Purpose::Proxy)? };
        Ok(Self { settings: read_settings(dir)?, cas })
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

    /// Signs a key of the machine at `address`, and reads only the CA that this needs. Returns the certificate and that of its CA,
    /// which joiners look for, in PEM. May wait for a disk.
    pub fn sign(dir: &Path, purpose: Purpose, address: &str, key: &PublicKey) -> Result<String, String> {
        let settings = read_settings(dir)?;
        let ca = read_ca(dir, purpose)?;
        let names = match purpose {
            Purpose::Api | Purpose::Peer => vec![address.to_owned()],
            Purpose::Proxy => vec![format!("*.{}", settings.domain), format!("*.{}", settings.cluster())],
        };
        let lifetime = Duration::from_millis(settings.certificate_lifetime_ms).min(CA_LIFETIME);
        let signed = Authority::open_for(purpose.as_str(), &ca.key)
            .and_then(|authority| authority.sign(names, key, SystemTime::now() + lifetime))
            .map_err(|error| format!("signing with the {} CA failed: {error}", purpose.as_str()))?;
        Ok(signed + &ca.certificate)
    }
}

fn read_file(path: &Path) -> Result<String, String> {
    let text = File::open(path).and_then(|file| read_text(file, FILE_BYTES_MAX));
    text.map_err(|error| format!("{}: {error}", path.display()))
}

fn read_settings(dir: &Path) -> Result<SharedSettings, String> {
    let path = dir.join(SETTINGS_FILE);
    // The parser's own message may quote a credential.
    serde_json::from_str(&read_file(&path)?)
        .map_err(|error| format!("{} is not valid at line {}", path.display(), error.line()))
}

/// A wrong key would sign certificates that no one accepts, and spread to the controllers that join.
fn read_ca(dir: &Path, purpose: Purpose) -> Result<CaFiles, String> {
    let [certificate, key] = purpose.ca_files().map(|name| dir.join(name));
    let ca = CaFiles { certificate: read_file(&certificate)?, key: read_file(&key)? };
    if !is_key_of(&ca.key, &ca.certificate) {
        return Err(format!(
            "{} is not the key of {}; copy both from another controller",
            key.display(),
            certificate.display()
        ));
    }
    Ok(ca)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ca_with_a_wrong_key_is_not_used_and_does_not_stop_the_others() {
        let dir = tempfile::tempdir().unwrap();
        let settings = SharedSettings {
            domain: "example.net".into(),
            certificate_lifetime_ms: 60_000,
            files_store: None,
            store_variables: Default::default(),
            files_backup: None,
        };
        for (name, text) in AuthorityDir::create(settings).unwrap().files() {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        assert!(AuthorityDir::read(dir.path()).is_ok());
        let (public, other_key) = PublicKey::generate().unwrap();
        std::fs::write(dir.path().join("peer-ca-key.pem"), other_key).unwrap();
        let sign = |purpose| AuthorityDir::sign(dir.path(), purpose, "10.0.0.1", &public);
        assert!(sign(Purpose::Peer).unwrap_err().contains("peer-ca-key.pem is not the key of"));
        assert!(AuthorityDir::read(dir.path()).is_err());
        assert!(sign(Purpose::Api).is_ok() && sign(Purpose::Proxy).is_ok());
    }
}
