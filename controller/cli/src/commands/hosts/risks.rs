//! Warnings about the effects of `hosts add` on a live site.

use crate::common::format::{clean, key};
use crate::common::{if_readable, known_key};
use futures::TryStreamExt;
use holdfast_api::key_settings::KeyHost;
use holdfast_client::{Client, ClientError};
use std::future::ready;
use std::pin::pin;

/// Returns the warnings to confirm before adding `wanted`. Skips checks that the token may not make.
pub(super) async fn warnings_for_add(client: &Client, wanted: &KeyHost) -> Result<Vec<String>, ClientError> {
    let KeyHost { name, namespace, .. } = wanted;
    let template = if_readable(client.get_key(name, namespace).await)?.and_then(|held| held.template);
    Ok(judge(wanted, present(client, wanted).await?.as_ref(), template.as_deref()))
}

/// Returns the existing entry for the host name, if it belongs to the same key.
async fn present(client: &Client, wanted: &KeyHost) -> Result<Option<KeyHost>, ClientError> {
    let host = wanted.host.trim_end_matches('.').to_ascii_lowercase();
    // Return early if the key lacks this host name, as is usual, to avoid the slow listing below.
    if let Some(known) = if_readable(known_key(client, &wanted.name, &wanted.namespace).await)?
        && known.is_none_or(|known| !known.hosts.contains(&host))
    {
        return Ok(None);
    }
    let namespace = Some(wanted.namespace.clone());
    let hosts = client.list_hosts(namespace, None).try_skip_while(|it| ready(Ok(it.host < host)));
    let first = if_readable(pin!(hosts).try_next().await)?.flatten();
    Ok(first.filter(|it| it.host == host && it.name == wanted.name))
}

/// Returns warnings about replacing host entry `present` by `wanted`. The key's backend runs `template`.
fn judge(wanted: &KeyHost, present: Option<&KeyHost>, template: Option<&str>) -> Vec<String> {
    let host = clean(&wanted.host);
    let named = key(&wanted.namespace, &wanted.name);
    let mut risks = Vec::new();
    match present.map(|present| (present.public, wanted.public)) {
        Some((true, false)) => risks.push(format!(
            "{host} was public, and without --public it no longer is: every visitor without a token gets a 401."
        )),
        Some((false, true)) => risks.push(format!("{host} needed a token, and with --public everyone gets in.")),
        _ => {}
    }
    if let Some(present) = present.filter(|present| present.tag != wanted.tag) {
        risks.push(format!(
            "{host} had the tag {:?}. With another, its visitors are refused until the backend of {named} has ended.",
            present.tag
        ));
    }
    let earlier = template.or(present.map(|present| present.template.as_str()));
    if let Some(earlier) = earlier.filter(|earlier| *earlier != wanted.template) {
        risks.push(format!(
            "{named} belongs to the template {}. Visitors of {host} are refused while that runs, and then start {}.",
            clean(earlier),
            clean(&wanted.template)
        ));
    }
    risks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_that_visitors_would_notice_is_a_risk() {
        let live = KeyHost::new("a.test", "k", "app").with_public(true);
        let risks = |wanted: KeyHost, present| judge(&wanted, present, Some("app")).join(" ");
        assert_eq!(risks(live.clone(), Some(&live)), "");
        assert_eq!(risks(live.clone().with_public(false), None), "");
        assert!(risks(live.clone().with_public(false), Some(&live)).contains("gets a 401"));
        assert!(risks(live.clone().with_tag("new"), Some(&live)).contains("had the tag"));
        assert!(risks(KeyHost::new("b.test", "k", "shop"), None).contains("and then start shop"));
    }
}
