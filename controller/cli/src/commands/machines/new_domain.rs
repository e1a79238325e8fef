//! Keeps `holdfast machines set-domain` from moving URLs to names that have no certificate yet.

use crate::common::certificates::{acme_requirements, names_of};
use crate::common::format::clean;
use crate::common::{CliError, Out, failed, wait_until};
use futures::TryStreamExt;
use holdfast_api::certificates::{CertificateInfo, CertificateState};
use holdfast_client::Client;
use holdfast_tls::wildcard_of;
use std::time::Duration;

const POLL: Duration = Duration::from_secs(2);
const ORDER_DEADLINE: Duration = Duration::from_secs(90);

/// Waits until the cluster has a certificate for each name under `new` for which it has one under `old`.
pub(super) async fn wait_for_certificates(
    client: &Client,
    old: &str,
    new: &str,
    out: &Out,
) -> Result<(), CliError> {
    let is_ordering = client.acme().await?.enabled;
    if is_ordering {
        out.note(&acme_requirements(&names_of(new)));
    }
    let check = async || {
        let all: Vec<CertificateInfo> = client.list_certificates(None).try_collect().await?;
        let Some(name) = first_lacking(&all, old, new) else { return Ok(()) };
        let reason = all.iter().find(|it| it.name == name).and_then(|it| it.reason.as_deref());
        let reason = reason.map_or_default(|why| format!(" ({})", clean(why)));
        Err(failed!(
            "URLs have not changed yet, since {name} has no certificate{reason}. Run this again once \
             `holdfast hosts certificate` has installed or lists one"
        ))
    };
    wait_until(POLL, if is_ordering { ORDER_DEADLINE } else { Duration::ZERO }, check).await
}

fn first_lacking(all: &[CertificateInfo], old: &str, new: &str) -> Option<String> {
    let is_covered = |name: &str| {
        let wildcard = wildcard_of(name);
        let mut usable =
            all.iter().filter(|it| it.expires_at.is_some() && it.state != CertificateState::Expired);
        usable.any(|it| it.name == name || Some(&it.name) == wildcard.as_ref())
    };
    let mut pairs = names_of(old).into_iter().zip(names_of(new));
    pairs.find(|(old, new)| is_covered(old) && !is_covered(new)).map(|(_, new)| new)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn the_new_domain_needs_only_the_certificates_that_the_old_one_has() {
        let valid = |name: &&str| {
            from_value(json!({"name": name, "source": "acme", "state": "valid", "expires_at": 1})).unwrap()
        };
        let lacking = |names: &[&str]| {
            let all: Vec<CertificateInfo> = names.iter().map(valid).collect();
            first_lacking(&all, "a.test", "b.test")
        };
        assert_eq!(lacking(&[]), None);
        assert_eq!(lacking(&["*.a.test", "connect.b.test"]).unwrap(), "*.b.test");
        assert_eq!(lacking(&["connect.a.test"]).unwrap(), "connect.b.test");
        assert_eq!(lacking(&["connect.a.test", "*.b.test"]), None);
    }
}
