//! Changes of the membership, as an operator makes them, while other faults are there.

use super::site::{Node, TortureHosts, poll_until};
use holdfast_api::http::{ClusterInfo, MemberChangeResult, MemberInfo};
use reqwest::Method;
use serde_json::json;

impl TortureHosts {
    async fn listed(&self, is_meant: impl Fn(&MemberInfo) -> bool) -> Result<Option<MemberInfo>, String> {
        let info: ClusterInfo = self.command(Method::GET, "/ctrl/cluster", None).await?.ok();
        Ok(info.members.into_iter().find(is_meant))
    }

    /// Removes the member with that address. Its id is asked for once, because the address may get another member.
    pub(super) async fn remove_member(&self, peer_addr: &str) -> Result<(), String> {
        let member = self.listed(|member| member.peer_addr == peer_addr).await?;
        let member = member.ok_or_else(|| format!("no member has the address {peer_addr}"))?;
        self.command(Method::DELETE, &format!("/ctrl/cluster/members/{}", member.id), None).await?;
        Ok(())
    }

    /// Adds the controller that waits on a host, and waits until it votes and serves.
    pub(super) async fn add_member(&self, node: &Node) -> Result<(), String> {
        let body = json!({"peer_addr": node.peer_addr});
        // The role in the list would not do: a member can lead before its promotion has ended.
        poll_until(&format!("the member on {} votes", node.name), async || {
            let answer = self.command(Method::POST, "/ctrl/cluster/members", Some(body.clone())).await?;
            let added: MemberChangeResult = answer.ok();
            if added.role == "voter" { Ok(()) } else { Err(format!("{added:?}")) }
        })
        .await?;
        node.wait_ready().await
    }
}
