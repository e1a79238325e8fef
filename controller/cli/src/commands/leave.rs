use crate::commands::cluster::retry_if_changing;
use crate::common::certificates::STALE_RECORDS;
use crate::common::{CliError, Out, failed, if_found, progress, wait_until};
use crate::machine;
use crate::machine::args::DirArgs;
use crate::machine::install::tolerance;
use crate::machine::layout::{BACKUP_ENV, CA, CLUSTER_DATA, Layout, SETTINGS, delete, set_aside};
use crate::machine::record::Machine;
use crate::machine::services::{self, Service, has_systemd};
use clap::Args;
use futures::future::join_all;
use holdfast_api::ApiErrorKind;
use holdfast_api::http::DrainRequest;
use holdfast_api::machine::{MachineRole, drone_name};
use holdfast_client::{Client, ClientError, RequestOptions};
use holdfast_settings::duration_ms;
use serde_json::json;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

/// Poll interval. It is not shorter because each poll of the drain's progress costs a log entry.
const POLL: Duration = Duration::from_secs(1);
/// Time allowed after the drain deadline for backends to stop and save their files.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// How long `leave` waits until all machines report to a controller other than this one. In the largest
/// clusters, a machine fetches the member list and reports only once a minute.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(150);
const LISTING_MS_MAX: u64 = 5_000;

#[derive(Debug, Args)]
pub(crate) struct LeaveArgs {
    /// How long this machine's backends may keep running before they are terminated
    #[arg(long = "deadline", value_name = "DURATION", default_value = "0s", value_parser = duration_ms("deadline", 0..=u64::MAX))]
    deadline_ms: u64,
    /// Only stop the programs and set their settings and data aside, without telling the cluster
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    place: DirArgs,
}

pub(crate) async fn run(args: LeaveArgs, options: RequestOptions, out: &Out) -> Result<(), CliError> {
    let layout = Layout::new(&args.place)?;
    let _lock = layout.lock_with_retry().await?;
    let machine = Machine::read_existing(&layout)?;
    let name = &machine.name;
    let mut lines = Vec::new();
    let mut has_left = false;
    if args.force {
        lines.push(format!("The cluster was not told. If it lists {name}, run `holdfast machines remove {name}` on a controller."));
    } else {
        let left = leave_cluster(&layout, &machine, &args, &options).await.map_err(with_next_step)?;
        has_left = left.is_some();
        lines.push(match left {
            Some(controllers) => format!("{name} has left. The cluster has {}.", tolerance(controllers)),
            None => format!("{name} was not part of the cluster any more."),
        });
    }
    if machine.has(MachineRole::Proxy) {
        lines.push(STALE_RECORDS.to_owned());
    }
    if has_systemd(&layout) {
        let _spinner = progress::spinner("stopping the programs");
        for service in Service::of(&machine).into_iter().rev() {
            services::disable(service).await?;
        }
    } else {
        lines.push("Stop its programs now.".to_owned());
    }
    let data = set_aside(&layout.data, &CLUSTER_DATA)?;
    lines.extend(data.as_ref().map(|dir| {
        let has_links = CLUSTER_DATA.iter().any(|name| dir.join(name).is_symlink());
        let links = if has_links { ", and what its links lead to," } else { "" };
        format!("Its data is in {}; delete that{links} when you do not need it.", dir.display())
    }));
    // Keep the settings unless the cluster confirmed the leave: they may hold the only copy of the CA keys.
    let settings = if has_left { None } else { set_aside(&layout.settings, &SETTINGS)? };
    lines.extend(
        settings
            .as_ref()
            .map(|dir| format!("Its settings and keys are in {}; delete that likewise.", dir.display())),
    );
    layout.delete_unfinished()?;
    SETTINGS.iter().try_for_each(|name| delete(&layout.path(name)))?;
    out.result(&json!({"name": name, "data": data, "settings": settings}), &lines.join("\n"))
}

/// Adds the advice to use `--force` to a failed request. Other errors, such as a failed safety check, get no
/// such advice, since forcing the leave could then cause an outage.
fn with_next_step(error: CliError) -> CliError {
    match error {
        CliError::Client(_) => failed!(
            "{}\nRun this again, or with --force to stop this machine without telling the cluster.",
            machine::plain(error)
        ),
        error => error,
    }
}

fn is_removed(error: &ClientError) -> bool {
    error.kind() == Some(ApiErrorKind::Unauthorized)
}

/// Returns the number of remaining controllers, or `None` if the cluster did not know this machine.
async fn leave_cluster(
    layout: &Layout,
    machine: &Machine,
    args: &LeaveArgs,
    options: &RequestOptions,
) -> Result<Option<usize>, CliError> {
    let mut others = match machine.client(layout, options)?.own_machine().await {
        Err(error) if is_removed(&error) => return Ok(None),
        status => status?.controllers,
    };
    others.retain(|url| !machine.has(MachineRole::Controller) || *url != machine.url());
    if others.is_empty() {
        return Err(failed!(
            "nothing was changed: this machine has the cluster's last controller. --force ends the cluster"
        ));
    }
    // Use the other controllers: the local one stops when it is removed, and could not respond.
    let client = machine.client_of(&others, layout, options)?;
    if machine.has(MachineRole::Controller) {
        check_majority(&client, &others).await?;
        let followed = wait_until_known(layout, machine, &others, options);
        progress::until("waiting until all machines know another controller", followed).await?;
    }
    if machine.has(MachineRole::Drone) {
        progress::until("draining", drain(&client, machine, args.deadline_ms)).await?;
    }
    match retry_if_changing(&client, || client.leave()).await {
        Err(error) if !is_removed(&error) => {
            let drained = format!(
                "; its drone stays drained until `holdfast drones undrain {}`",
                drone_name(&machine.name)
            );
            let drained = if machine.has(MachineRole::Drone) { drained.as_str() } else { "" };
            Err(failed!("{}{drained}", machine::plain(error.into())))
        }
        _ => Ok(Some(others.len())),
    }
}

/// Fails unless most of the other controllers are ready. The cluster checks this too, but after the drain.
async fn check_majority(client: &Client, others: &[String]) -> Result<(), CliError> {
    let asked = join_all(
        others.iter().map(async |url| (client.ready_at(url).await != Ok(true)).then_some(url.as_str())),
    );
    let down: Vec<_> = asked.await.into_iter().flatten().collect();
    if 2 * down.len() < others.len() {
        return Ok(());
    }
    Err(failed!(
        "nothing was changed: the cluster would stop without this machine, because {} is not ready. Start that, or if its \
         machine is dead, run `holdfast machines remove NAME` first",
        down.join(", ")
    ))
}

/// Waits until every machine also reports to another controller, so that none loses the cluster.
async fn wait_until_known(
    layout: &Layout,
    machine: &Machine,
    others: &[String],
    options: &RequestOptions,
) -> Result<(), CliError> {
    // List the machines with the hourly backup's access token: the machine's own token may not list them.
    let token = layout.read_variables(BACKUP_ENV)?.remove("HOLDFAST_TOKEN");
    let options = RequestOptions { deadline_ms: LISTING_MS_MAX, all_unreachable_ms: 0, ..options.clone() };
    // Use a new client for each request, because a reused one would learn the leader and ask it, not `url`.
    let reporting_to = async |url: String| {
        let client = machine::client(&[url], &layout.path(CA), token.as_ref()?, &options).ok()?;
        let mut machines = client.list_machines().await.ok()?;
        machines.retain(|other| other.report.is_some() && other.name != machine.name);
        Some(BTreeSet::from_iter(machines.into_iter().map(|other| other.name)))
    };
    let check = async || {
        // Find the machines that report only to this machine's controller. If that controller is down, treat
        // the set as empty: waiting is pointless, since they cannot learn the other members from it.
        let mut dependent = reporting_to(machine.url()).await.unwrap_or_default();
        for names in join_all(others.iter().cloned().map(&reporting_to)).await.into_iter().flatten() {
            dependent.retain(|name| !names.contains(name));
        }
        if dependent.is_empty() {
            return Ok(());
        }
        Err(failed!(
            "nothing was changed: these machines report to no other controller, and would lose the \
             cluster: {}. Check that they reach {}, and see `journalctl -u holdfast-renew` there",
            Vec::from_iter(dependent).join(", "),
            others.join(", ")
        ))
    };
    wait_until(POLL, FOLLOW_TIMEOUT, check).await
}

/// Drains this machine's drone, and waits until it has neither backends nor unsaved files.
async fn drain(client: &Client, machine: &Machine, deadline_ms: u64) -> Result<(), CliError> {
    // Send the deadline only with the first request: it is relative, so resending it would postpone it.
    let unsent_deadline_ms = Cell::new(Some(deadline_ms));
    let check = async || {
        let request = DrainRequest { deadline_ms: unsent_deadline_ms.take(), undo: false };
        match if_found(client.drain_own_drone(&request).await)?.and_then(|drained| drained.remaining) {
            None | Some(0) => Ok(()),
            Some(remaining) => Err(failed!(
                "{} is drained, but still has {remaining} backends or keys with unsaved files; `holdfast files list` on a controller shows why",
                drone_name(&machine.name)
            )),
        }
    };
    wait_until(POLL, Duration::from_millis(deadline_ms).saturating_add(DRAIN_TIMEOUT), check).await
}
