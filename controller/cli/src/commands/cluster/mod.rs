pub(crate) mod args;
mod drill;
mod status;
mod transfer;
mod waiting;

pub(crate) use waiting::{retry_if_changing, retry_until_done};

use crate::commands::dev::await_dev_cluster;
use crate::common::format::{duration, or_dash};
use crate::common::{Cell, CliError, Out, failed, progress, table, usage};
use args::ClusterCommand;
use holdfast_api::ControllerUrl;
use holdfast_api::health::TWO_VOTERS;
use holdfast_api::http::{Checksum, ClusterInfo, DrainResult, InitCluster, SetMember};
use holdfast_client::{Client, ClientError};
use std::time::Duration;
use tokio::time::Instant;

/// How long `init` waits for the first leader. The members create their databases first, which can be slow.
const FIRST_LEADER_MAX: Duration = Duration::from_secs(60);
/// `init` gives up early after this many failed polls, which indicate that the controller is gone.
const FAILED_POLLS_MAX: u32 = 25;
const WAIT_POLL: Duration = Duration::from_millis(200);

pub(crate) async fn run(
    client: &Client,
    urls: &[ControllerUrl],
    command: ClusterCommand,
    out: &Out,
) -> Result<(), CliError> {
    match command {
        ClusterCommand::Status { watch, check: _ } => status::run(client, urls, watch, out).await,
        ClusterCommand::Ready => ready(client, urls, out).await,
        ClusterCommand::Members => status::members(client, urls, out).await,
        ClusterCommand::Init { members, lease, max_ttl_ms } => {
            let mut request = InitCluster::new(members);
            request.lease = lease;
            request.max_ttl_ms = max_ttl_ms;
            init(client, urls, &request, out).await
        }
        ClusterCommand::Add { peer_addr, wait, wait_timeout_ms, accept_loss } => {
            let change = SetMember { id: None, peer_addr };
            add(client, change, wait.then_some(wait_timeout_ms), accept_loss, out).await
        }
        ClusterCommand::Move { id, peer_addr } => {
            let text = format!("member {id} is now reached at {peer_addr}");
            let change = SetMember { id: Some(id), peer_addr };
            let done = retry_if_changing(client, || client.set_member(&change)).await?;
            out.result(&done, &text)
        }
        ClusterCommand::Remove { id, accept_loss } => {
            let done = retry_if_changing(client, || client.remove_member_with(id, accept_loss)).await?;
            out.result(&done, &format!("member {id} is removed; its id is never used again"))
        }
        ClusterCommand::AcceptChecksum { index, value } => {
            accept_checksum(client, Checksum { index, value }, out).await
        }
        ClusterCommand::Resume => {
            let updated = client.resume_cluster().await?;
            let text =
                if updated { "keys are granted and renewed again" } else { "the cluster is not stopped" };
            print_update(updated, text, out)
        }
        ClusterCommand::FormatLevel { level: None, .. } => {
            let info = client.get_cluster().await?;
            out.result(&info, &format_levels(&info))
        }
        ClusterCommand::FormatLevel { level: Some(level), force } => {
            let updated = client.raise_format_level_with(level, force).await?;
            let before = if updated { "now" } else { "already" };
            print_update(updated, &format!("the format level is {before} {level}"), out)
        }
        ClusterCommand::MaxTtl { max_ttl_ms } => {
            let updated = client.raise_max_ttl(max_ttl_ms).await?;
            let text = format!(
                "the longest ttl is {}\nNote it down, since a restore may ask for it.",
                duration(max_ttl_ms)
            );
            print_update(updated, &text, out)
        }
        ClusterCommand::TransferLeader { to } => {
            let updated = transfer::transfer(client, urls, to).await?;
            let text =
                if updated { "the leader has handed over" } else { "that member is already the leader" };
            print_update(updated, text, out)
        }
        ClusterCommand::Drill(args) => drill::run(client, urls, args, out).await,
    }
}

fn print_update(updated: bool, text: &str, out: &Out) -> Result<(), CliError> {
    out.result(&DrainResult { updated, remaining: None }, text)
}

fn format_levels(info: &ClusterInfo) -> String {
    let rows = info.members.iter().map(|member| {
        vec![
            Cell::Right("ID", member.id.to_string()),
            Cell::Left("VERSION", or_dash(member.version.as_ref())),
            Cell::Right("KNOWS UP TO", or_dash(member.format_level_max)),
        ]
    });
    format!("format level {}\n\n{}", info.format_level, table(rows))
}

/// Sends the init request to the first reachable URL in `urls`, so that a retry goes to the same controller.
async fn init(
    client: &Client,
    urls: &[ControllerUrl],
    init: &InitCluster,
    out: &Out,
) -> Result<(), CliError> {
    let mut unreachable = None;
    for url in urls {
        match client.init_cluster_at(url.as_str(), init).await {
            Ok(formed) => {
                let members = formed.members.iter().map(|it| format!("{} at {}", it.id, it.peer_addr));
                let members = Vec::from_iter(members).join(", ");
                let id = &formed.cluster_id;
                // Succeed only once there is a leader: until then, only this controller knows the members.
                if !elects_first_leader(client, url).await {
                    return Err(failed!(
                        "all members of cluster {id} have responded ({members}), but it has no leader yet. \
                         Keep their data: `holdfast cluster status` shows what is missing, and `holdfast \
                         cluster ready` waits longer"
                    ));
                }
                if formed.members.len() == 2 {
                    out.note(TWO_VOTERS);
                }
                return out.result(&formed, &format!("cluster {id} is formed: {members}"));
            }
            Err(error @ ClientError::Unreachable { .. }) => unreachable = Some(error),
            Err(error) => return Err(error.into()),
        }
    }
    Err(unreachable.map_or_else(|| usage!("--controller must name a controller"), Into::into))
}

async fn elects_first_leader(client: &Client, url: &ControllerUrl) -> bool {
    let began = Instant::now();
    let mut failed_polls = 0;
    while began.elapsed() < FIRST_LEADER_MAX && failed_polls < FAILED_POLLS_MAX {
        match client.ready_at(url.as_str()).await {
            Ok(true) => return true,
            Ok(false) => {}
            Err(_) => failed_polls += 1,
        }
        tokio::time::sleep(WAIT_POLL).await;
    }
    false
}

async fn becomes_ready(client: &Client, url: &ControllerUrl, until: Instant) -> Result<bool, ClientError> {
    loop {
        let ready = client.ready_at(url.as_str()).await;
        if matches!(ready, Ok(true)) || Instant::now() >= until {
            return ready;
        }
        tokio::time::sleep(WAIT_POLL).await;
    }
}

async fn ready(client: &Client, urls: &[ControllerUrl], out: &Out) -> Result<(), CliError> {
    let until = Instant::now() + Duration::from_millis(client.options().deadline_ms);
    let texts = Vec::from_iter(urls.iter().map(|url| url.as_str().to_owned()));
    for (position, url) in urls.iter().enumerate() {
        let is_ready = match becomes_ready(client, url, until).await {
            Err(ClientError::Unreachable { detail }) if another_responds(client, urls, url).await => {
                return Err(CliError::PartlyUnreachable { url: url.to_string(), detail });
            }
            result => result?,
        };
        if !is_ready {
            return Err(failed!("{url} is not ready; `holdfast cluster status` shows why"));
        }
        // Skip the remaining URLs if this is a `holdfast dev` cluster with fewer controllers than `urls`.
        if position + 1 >= await_dev_cluster(&texts, until).await? {
            break;
        }
    }
    out.result(&serde_json::json!({ "ready": true }), "ready")
}

async fn another_responds(client: &Client, urls: &[ControllerUrl], silent: &ControllerUrl) -> bool {
    for url in urls.iter().filter(|url| url.as_str() != silent.as_str()) {
        if client.ready_at(url.as_str()).await.is_ok() {
            return true;
        }
    }
    false
}

async fn add(
    client: &Client,
    change: SetMember,
    wait_ms: Option<u64>,
    accept_loss: bool,
    out: &Out,
) -> Result<(), CliError> {
    let mut done = retry_if_changing(client, || client.set_member_with(&change, accept_loss)).await?;
    let id = done.id;
    if let Some(wait_ms) = wait_ms
        && done.role == "learner"
    {
        wait_for_vote(client, &change, id, Instant::now() + Duration::from_millis(wait_ms)).await?;
        done.role = "voter".to_owned();
    }
    let text = match (done.role.as_str(), done.updated) {
        ("voter", _) => format!("member {id} votes"),
        (_, true) => format!("member {id} is added; it votes when it has caught up"),
        (_, false) => format!("member {id} was already added; it votes when it has caught up"),
    };
    out.result(&done, &text)
}

/// Waits until the new member `id` is a voter. A timeout is an error, so that a script that replaces a
/// controller does not go on to remove the old one.
pub(crate) async fn wait_for_vote(
    client: &Client,
    change: &SetMember,
    id: u64,
    until: Instant,
) -> Result<(), CliError> {
    let bar = progress::entries(&format!("member {id} is catching up"));
    let began = Instant::now();
    loop {
        let info = client.get_cluster().await?;
        let member = info.members.iter().find(|member| member.id == id);
        let votes = match member.map(|member| member.role.as_str()) {
            // The role "leader" does not tell if the member is a voter yet. A repeated `set_member` does.
            Some("leader") => retry_if_changing(client, || client.set_member(change)).await?.role == "voter",
            role => role == Some("follower"),
        };
        if votes {
            return Ok(());
        }
        if Instant::now() >= until {
            return Err(failed!(
                "member {id} is added, but does not vote yet; `holdfast cluster status` shows why. Repeat this \
                 command to wait longer"
            ));
        }
        bar.set_length(info.members.iter().filter_map(|member| member.last_log).max().unwrap_or(1));
        bar.set_position(member.and_then(|member| member.last_log).unwrap_or(0));
        // Poll quickly at first: in a small cluster, a learner becomes a voter in less than `WAIT_POLL`.
        tokio::time::sleep((began.elapsed() / 10).clamp(WAIT_POLL / 20, WAIT_POLL)).await;
    }
}

async fn accept_checksum(client: &Client, checksum: Checksum, out: &Out) -> Result<(), CliError> {
    checksum.number()?;
    let updated = client.accept_checksum(&checksum).await?;
    let Checksum { index, value } = &checksum;
    let text = if updated {
        format!(
            "checksum {value} at index {index} is accepted: members with another one are removed, and keys can be \
             acquired again"
        )
    } else {
        format!("checksum {value} at index {index} was already accepted")
    };
    print_update(updated, &text, out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_level_is_shown_with_what_each_controller_knows() {
        let info = r#"{"cluster_id":"c","leader":1,"term":2,"cluster_time":1,"checksum":{"index":1,"value":"2"},
            "lease":null,"format_level":6,"members":[
                {"id":1,"url":null,"peer_addr":"a:1","role":"leader","version":"0.8.0","format_level_max":6},
                {"id":2,"url":null,"peer_addr":"b:1","role":"follower"}]}"#;
        let shown = format_levels(&serde_json::from_str(info).unwrap());
        let lines: Vec<&str> = shown.lines().map(str::trim_end).collect();
        let rows = ["ID  VERSION  KNOWS UP TO", " 1  0.8.0              6", " 2  -                  -"];
        assert_eq!(lines, [&["format level 6", ""][..], &rows[..]].concat());
    }
}
