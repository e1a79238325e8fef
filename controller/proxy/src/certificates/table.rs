//! The certificates received from the controllers, and their precedence for each host.

use holdfast_api::certificates_socket::{CertificateUpdate, NamedCertificates};
use holdfast_tls::{Bundle, wildcard_of};
use holdfast_types::SecretText;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

/// The certificates of one host name or wildcard.
struct OfName {
    own: Option<Arc<Bundle>>,
    issued: Option<Arc<Bundle>>,
}

/// A certificate update with its private keys already parsed, which is too slow to do under the table's lock.
pub(super) struct ParsedUpdate {
    restarts: bool,
    names: Vec<(String, Result<OfName, String>)>,
    cursor: Option<String>,
}

impl ParsedUpdate {
    pub(super) fn new(update: &CertificateUpdate) -> Self {
        let names = update.names.iter().map(|named| (named.name.clone(), parse(named))).collect();
        Self { restarts: update.restarts, names, cursor: update.cursor.clone() }
    }
}

fn parse(named: &NamedCertificates) -> Result<OfName, String> {
    let bundle = |pem: &SecretText| Bundle::parse(pem.expose()).map(Arc::new);
    Ok(OfName {
        own: named.own.as_ref().map(bundle).transpose()?,
        issued: named.issued.as_ref().map(bundle).transpose()?,
    })
}

/// Returns whether the `--tls-cert` certificate is neither self-signed nor from the cluster's own CA. It may
/// then be publicly trusted, so it takes precedence over certificates issued by ACME.
pub(super) fn is_replaced(file: &Bundle) -> bool {
    !file.is_from_own_ca() && !file.is_self_signed
}

#[derive(Default)]
pub(super) struct CertificateTable {
    names: HashMap<String, OfName>,
    /// The names received so far in a full certificate listing. When it ends, all other names are dropped.
    listed: Option<HashSet<String>>,
    /// For each name whose latest certificate is unusable, the reason. Its previous certificate stays in use.
    pub(super) unusable: BTreeMap<String, String>,
    pub(super) cursor: Option<String>,
    /// Whether a controller has ever sent the full list of certificates.
    pub(super) is_loaded: bool,
}

impl CertificateTable {
    pub(super) fn apply(&mut self, update: ParsedUpdate) {
        if update.restarts {
            self.cursor = None;
            self.listed = Some(HashSet::new());
            self.unusable.clear();
        }
        for (name, parsed) in update.names {
            if let Some(listed) = &mut self.listed {
                listed.insert(name.clone());
            }
            self.unusable.remove(&name);
            match parsed {
                Ok(OfName { own: None, issued: None }) => drop(self.names.remove(&name)),
                Ok(certificates) => drop(self.names.insert(name, certificates)),
                Err(problem) => drop(self.unusable.insert(name, problem)),
            }
        }
        if update.cursor.is_some() {
            if let Some(listed) = self.listed.take() {
                self.names.retain(|name, _| listed.contains(name));
            }
            self.cursor = update.cursor;
            self.is_loaded = true;
        }
    }

    /// Returns the certificates for `host` in order of preference. `file` is the `--tls-cert` certificate.
    pub(super) fn candidates<'a>(
        &'a self,
        host: &str,
        file: Option<&'a Arc<Bundle>>,
    ) -> impl Iterator<Item = &'a Arc<Bundle>> + use<'a> {
        let wildcard = wildcard_of(host).and_then(|name| self.names.get(&name));
        let matching = self.names.get(host).into_iter().chain(wildcard);
        let own = matching.clone().filter_map(|of| of.own.as_ref());
        let replaced = file.filter(|file| is_replaced(file) && file.covers(host));
        own.chain(replaced).chain(matching.filter_map(|of| of.issued.as_ref()))
    }
}
