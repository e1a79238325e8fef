use crate::common::{CliError, failed, find_leader};
use holdfast_api::ControllerUrl;
use holdfast_client::{Client, ClientError};

/// Transfers leadership to member `to`, or to any other voter, and fails unless that member leads afterwards.
/// Returns false if `to` was already the leader.
pub(super) async fn transfer(
    client: &Client,
    urls: &[ControllerUrl],
    to: Option<u64>,
) -> Result<bool, CliError> {
    let (old, url) = find_leader(client).await?;
    if to == Some(old) {
        return Ok(false);
    }
    let mut response = client.transfer_leader_at(&url, to).await;
    // If the leader's advertised URL is unreachable, as behind a port-forward, try the URLs the user gave.
    for given in urls.iter().filter(|given| given.as_str() != url) {
        if matches!(response, Err(ClientError::Unreachable { .. }))
            && (urls.len() == 1
                || client.get_cluster_at(given.as_str()).await.is_ok_and(|it| it.answered_by == Some(old)))
        {
            response = client.transfer_leader_at(given.as_str(), to).await;
        }
    }
    response?;
    // Check who leads: the response only says that the leader stepped down, and any voter may have won.
    match failure(old, to, client.get_cluster().await?.leader) {
        Some(why) => Err(failed!("{why}; see `holdfast cluster status`")),
        None => Ok(true),
    }
}

fn failure(old: u64, wanted: Option<u64>, leader: Option<u64>) -> Option<String> {
    let Some(leader) = leader else { return Some("no leader is known after the transfer".to_owned()) };
    match wanted {
        Some(wanted) if leader == wanted => None,
        Some(wanted) if leader == old => Some(format!(
            "member {wanted} has not taken over, and member {old} still leads. A member cannot lead while it \
             is down, lags, or has a full or stuck disk"
        )),
        Some(wanted) => Some(format!("member {leader} has become the leader instead of member {wanted}")),
        None if leader == old => Some(format!("no other voter has taken over, and member {old} still leads")),
        None => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_succeeds_only_if_the_wanted_member_leads_afterwards() {
        let succeeds =
            |wanted| [None, Some(1), Some(2), Some(3)].map(|now| failure(1, wanted, now).is_none());
        assert_eq!(succeeds(Some(2)), [false, false, true, false]);
        assert_eq!(succeeds(None), [false, false, true, true]);
    }
}
