//! A controller's `--authority-dir`: the cluster's CAs, and the settings that all machines share.

use crate::pem;
use holdfast_api::machines::{CaFiles, ClusterCas, Joined, SharedSettings, connect_host};
use holdfast_tls::authority::{Authority, PublicKey, is_key_of};
use holdfast_tls::{certificates_in, check_chain};
use holdfast_types::machine::MachineRole;
use holdfast_types::written::read_text;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::time::{Duration, SystemTime};

pub const SETTINGS_FILE: &str = "cluster.json";
/// A write-ahead file with the whole new content. It overrides the other files while they are replaced.
pub const PENDING_FILE: &str = "pending.json";
/// A CA's lifetime. It must outlast the cluster, since only an operator replaces a CA.
const CA_LIFETIME: Duration = Duration::from_secs(30 * 365 * 24 * 60 * 60);
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// The use of a certificate. Each use has its own CA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Api,
    Peer,
    Proxy,
}

impl Purpose {
    pub const ALL: [Self; 3] = [Self::Api, Self::Peer, Self::Proxy];

    /// Returns the hosts that a certificate for `address` must cover, with a sample for each wildcard.
    pub fn hosts(self, address: &str, domains: &[String]) -> Vec<String> {
        self.names(address, domains).iter().map(|name| name.replace('*', "any")).collect()
    }

    fn names(self, address: &str, domains: &[String]) -> Vec<String> {
        let of_domain = |domain: &String| [format!("*.{domain}"), format!("*.{}", connect_host(domain))];
        match self {
            Self::Api | Self::Peer => vec![address.to_owned()],
            Self::Proxy => domains.iter().flat_map(of_domain).collect(),
        }
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Api => "api",
            Self::Peer => "peer",
            Self::Proxy => "proxy",
        }
    }

    pub fn ca_files(self) -> [String; 2] {
        ["ca", "ca-key"].map(|part| format!("{}-{part}.pem", self.as_str()))
    }
}

/// The content of an authority directory. Its methods' errors are for operators, and show no secret.
#[derive(Clone, Serialize, Deserialize)]
pub struct AuthorityDir {
    pub settings: SharedSettings,
    pub cas: ClusterCas,
}

impl AuthorityDir {
    pub fn create(settings: SharedSettings) -> Result<Self, String> {
        let create = |purpose| create_ca(purpose, &settings.domains());
        let api = create(Purpose::Api)?;
        let peer = create(Purpose::Peer)?;
        let proxy = create(Purpose::Proxy)?;
        Ok(Self { settings, cas: ClusterCas { api, peer, proxy } })
    }

    /// Reads the settings and CAs from `dir`. Blocks on disk IO.
    pub fn read(dir: &Path) -> Result<Self, String> {
        // Read the settings first. They are written last, so the CAs read below are at least as new.
        let settings = Self::read_settings(dir)?;
        let ca = |purpose| read_ca(dir, purpose);
        let cas = ClusterCas { api: ca(Purpose::Api)?, peer: ca(Purpose::Peer)?, proxy: ca(Purpose::Proxy)? };
        Ok(Self::pending(dir).unwrap_or(Self { settings, cas }))
    }

    /// Reads only the shared settings from `dir`. Blocks on disk IO.
    pub fn read_settings(dir: &Path) -> Result<SharedSettings, String> {
        Self::pending(dir).map_or_else(|| read_json(&dir.join(SETTINGS_FILE)), |pending| Ok(pending.settings))
    }

    /// Returns the content of an unfinished or interrupted write, if there is one.
    pub fn pending(dir: &Path) -> Option<Self> {
        read_json(&dir.join(PENDING_FILE)).ok()
    }

    /// Fails if the domain was edited by hand, since the proxies' CA can sign only for the original one.
    pub fn check_domains(&self) -> Result<(), String> {
        try_signing(&self.cas.proxy, &self.settings.domains())
    }

    /// Returns the settings and CAs that a machine with `roles` may receive.
    pub fn share(self, roles: &BTreeSet<MachineRole>) -> Joined {
        let Self { mut settings, cas } = self;
        settings.restrict_to(roles);
        Joined {
            settings,
            proxy_ca: cas.proxy.certificate.clone(),
            api_ca: Some(cas.api.certificate.clone()),
            cas: roles.contains(&MachineRole::Controller).then_some(cas),
        }
    }

    /// Returns the name and content of each file to write, except [`PENDING_FILE`]. [`SETTINGS_FILE`] comes
    /// last, so that it marks a complete directory.
    pub fn files(&self) -> Vec<(String, String)> {
        let of_ca = |purpose: Purpose| {
            let CaFiles { certificate, key } = self.ca(purpose).clone();
            purpose.ca_files().into_iter().zip([certificate, key])
        };
        let settings = (SETTINGS_FILE.to_owned(), format!("{:#}\n", serde_json::json!(self.settings)));
        Purpose::ALL.into_iter().flat_map(of_ca).chain([settings]).collect()
    }

    pub(crate) fn ca_mut(&mut self, purpose: Purpose) -> &mut CaFiles {
        match purpose {
            Purpose::Api => &mut self.cas.api,
            Purpose::Peer => &mut self.cas.peer,
            Purpose::Proxy => &mut self.cas.proxy,
        }
    }

    pub(crate) fn ca(&self, purpose: Purpose) -> &CaFiles {
        match purpose {
            Purpose::Api => &self.cas.api,
            Purpose::Peer => &self.cas.peer,
            Purpose::Proxy => &self.cas.proxy,
        }
    }

    /// Issues a certificate for `key` to the machine at `address`. Returns it in PEM, followed by the CA's
    /// certificate, which joiners look for. Blocks on disk IO.
    pub fn sign(dir: &Path, purpose: Purpose, address: &str, key: &PublicKey) -> Result<String, String> {
        let settings = Self::read_settings(dir)?;
        let lifetime = Duration::from_millis(settings.certificate_lifetime_ms).min(CA_LIFETIME);
        sign_with(&read_ca(dir, purpose)?, purpose, address, &settings.domains(), key, lifetime)
    }
}

/// Creates a CA for `purpose`. Only the proxies' CA is restricted to `domains`.
pub(crate) fn create_ca(purpose: Purpose, domains: &[String]) -> Result<CaFiles, String> {
    let domains =
        if purpose == Purpose::Proxy { domains.iter().map(String::as_str).collect() } else { Vec::new() };
    let made = Authority::create_for(purpose.as_str(), &domains, SystemTime::now() + CA_LIFETIME);
    let (_, own) = made.map_err(|error| format!("creating a CA failed: {error}"))?;
    Ok(CaFiles { certificate: own.certificate, key: own.key })
}

/// Checks that the proxy CA `ca` can sign for `domains`.
pub(crate) fn try_signing(ca: &CaFiles, domains: &[String]) -> Result<(), String> {
    let (key, _) = PublicKey::generate().map_err(|error| format!("making a key failed: {error}"))?;
    sign_with(ca, Purpose::Proxy, "", domains, &key, CA_LIFETIME).map(drop)
}

/// Signs `key` with `ca`, and verifies that clients would accept the resulting chain.
fn sign_with(
    ca: &CaFiles,
    purpose: Purpose,
    address: &str,
    domains: &[String],
    key: &PublicKey,
    lifetime: Duration,
) -> Result<String, String> {
    let name = purpose.as_str();
    let signer = signer(ca).ok_or_else(|| format!("the key of the {name} CA is missing"))?;
    let signed = Authority::open_for(name, &signer.key)
        .and_then(|authority| {
            authority.sign(purpose.names(address, domains), key, SystemTime::now() + lifetime)
        })
        .map_err(|error| format!("signing with the {name} CA failed: {error}"))?;
    let hosts = purpose.hosts(address, domains);
    check_chain(&certificates_in(&signed), &certificates_in(&signer.certificate), &hosts).map_err(|why| {
        let advice = match purpose {
            Purpose::Proxy => format!(
                ". If the domain in {SETTINGS_FILE} was edited, undo that, and run `holdfast machines set-domain`"
            ),
            Purpose::Api | Purpose::Peer => String::new(),
        };
        format!("the {name} CA cannot sign for {}: {why}{advice}", purpose.names(address, domains).join(", "))
    })?;
    Ok(signed + &signer.certificate)
}

/// Returns the CA's first certificate with its private key, which during a rotation may not be the first key.
pub(crate) fn signer(ca: &CaFiles) -> Option<CaFiles> {
    let certificate = pem::sections(&ca.certificate, pem::CERTIFICATE).into_iter().next()?;
    let key = pem::sections(&ca.key, pem::KEY).into_iter().find(|key| is_key_of(key, &certificate))?;
    Some(CaFiles { certificate, key })
}

fn read_file(path: &Path) -> Result<String, String> {
    let text = File::open(path).and_then(|file| read_text(file, FILE_BYTES_MAX));
    text.map_err(|error| format!("{}: {error}", path.display()))
}

fn read_json<T: DeserializeOwned>(path: &Path) -> Result<T, String> {
    // Report only the line number, since the parser's message may quote a credential.
    serde_json::from_str(&read_file(path)?)
        .map_err(|error| format!("{} is not valid at line {}", path.display(), error.line()))
}

/// Reads a CA and checks that its key matches, since a wrong key would spread to joining controllers.
fn read_ca(dir: &Path, purpose: Purpose) -> Result<CaFiles, String> {
    if let Some(pending) = AuthorityDir::pending(dir) {
        return Ok(pending.ca(purpose).clone());
    }
    let [certificate, key] = purpose.ca_files().map(|name| dir.join(name));
    let ca = CaFiles { certificate: read_file(&certificate)?, key: read_file(&key)? };
    if signer(&ca).is_none() {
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
    fn an_update_that_is_interrupted_after_any_file_is_read_whole() {
        let dir = tempfile::tempdir().unwrap();
        let write = |(name, text): &(String, String)| std::fs::write(dir.path().join(name), text).unwrap();
        let old =
            AuthorityDir::create(SharedSettings { domain: "a.test".into(), ..Default::default() }).unwrap();
        old.files().iter().for_each(write);
        let (_, new) = old.rotate_cas().unwrap();
        for file in
            [(PENDING_FILE.to_owned(), serde_json::json!(new).to_string())].into_iter().chain(new.files())
        {
            write(&file);
            assert_eq!(AuthorityDir::read(dir.path()).unwrap().files(), new.files(), "after {}", file.0);
        }
    }

    #[test]
    fn a_ca_with_a_wrong_key_is_not_used_and_does_not_stop_the_others() {
        let dir = tempfile::tempdir().unwrap();
        let settings = SharedSettings {
            domain: "example.net".into(),
            certificate_lifetime_ms: 60_000,
            ..SharedSettings::default()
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
