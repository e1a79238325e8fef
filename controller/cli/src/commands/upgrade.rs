//! `holdfast upgrade`: replaces this machine's running programs with the installed ones, one after another.

use crate::common::format::clean;
use crate::common::{CliError, Out, adjusted, failed, lock_request, progress, wait_until};
use crate::machine::args::DirArgs;
use crate::machine::isolation;
use crate::machine::layout::{DRONE_ENV, Layout, PROXY_ENV};
use crate::machine::record::Machine;
use crate::machine::self_checks::{address_in, is_ready};
use crate::machine::services::{self, Service, has_systemd};
use crate::machine::shared::drone_start;
use backon::Retryable;
use clap::Args;
use futures::TryStreamExt;
use holdfast_api::health::FindingKind;
use holdfast_api::limits::WAIT_MS_MAX;
use holdfast_api::machine::MachineRole;
use holdfast_api::templates::TemplateInfo;
use holdfast_api::{ApiErrorKind, Build, defaults};
use holdfast_client::{Client, Lease};
use holdfast_tables::codec::FORMAT_LEVEL_MIN;
use serde_json::json;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

/// The lock that serializes controller upgrades, in case the command runs on all machines at once.
const LOCK_NAMESPACE: &str = "holdfast";
const LOCK_NAME: &str = "upgrade";
/// Maximum number of attempts to acquire the upgrade lock, each waiting up to [`WAIT_MS_MAX`].
const LOCK_WAITS_MAX: usize = 15;
/// Timeout for one program to restart and, if it is a controller, to catch up.
const STEP_DEADLINE: Duration = Duration::from_secs(5 * 60);
/// How long to wait for all controllers to be healthy before restarting anything.
const OTHERS_DEADLINE: Duration = Duration::from_secs(20);
/// How long `--force` waits for a leader that reports the format level, in milliseconds.
const FORCED_READ_MS_MAX: u64 = 4_000;
const POLL: Duration = Duration::from_millis(250);
/// Findings that make it unsafe to restart a controller: the cluster or its files might not survive.
const UNSAFE: [FindingKind; 8] = [
    FindingKind::NoLeader,
    FindingKind::WritesFailing,
    FindingKind::StatesDiffer,
    FindingKind::MemberProblem,
    FindingKind::MemberUnreachable,
    FindingKind::MemberLags,
    FindingKind::FilesCopyFailing,
    FindingKind::FilesCopyBehind,
];

#[derive(Debug, Args)]
#[command(after_help = "Install the new package first. Run it on each machine; backends keep running.")]
pub(crate) struct UpgradeArgs {
    /// Restart this machine's controller without waiting for the others, even if the cluster stops meanwhile
    #[arg(long)]
    force: bool,
}

pub(crate) async fn run(client: &Client, args: UpgradeArgs, out: &Out) -> Result<(), CliError> {
    let layout = Layout::new(&DirArgs { dir: None })?;
    let machine = Machine::read_existing(&layout)?;
    if !has_systemd(&layout) {
        let advice = "restart the controller, send the drone SIGHUP, and restart the proxy and `holdfast machines renew`";
        return Err(failed!("this machine does not run systemd; {advice}"));
    }
    let own_url = machine.has(MachineRole::Controller).then(|| machine.url());
    check_format_level(client, own_url.as_deref(), args.force).await?;
    isolation::require_choices(&layout).await?;
    let mut turn = None;
    let mut replaced = Vec::new();
    let upgraded = async {
        // Restart the renewal service last, so that its report covers the upgraded programs.
        for service in [Service::Controller, Service::Drone, Service::Proxy, Service::Renew] {
            if !Service::of(&machine).contains(&service) {
                continue;
            }
            if !services::is_active(service).await {
                out.note(&format!("warning: {} is not running, and is left alone", service.unit()));
                continue;
            }
            if service == Service::Controller && !args.force {
                let waiting = take_turn(client, &machine);
                turn = Some(progress::until("waiting for other machines' upgrades", waiting).await?);
                let check = async || check_controllers(client, &machine).await;
                wait_until(POLL, OTHERS_DEADLINE, check).await.map_err(not_restarted)?;
            }
            progress::until(service.unit(), replace(client, &layout, &machine, service, args.force)).await?;
            out.note(&format!("{} is back", service.unit()));
            replaced.push(service.unit());
        }
        Ok::<_, CliError>(())
    };
    let upgraded = upgraded.await;
    if let Some(turn) = turn {
        // Ignore errors: an unreleased lock expires.
        let _ = turn.release().await;
    }
    upgraded?;
    let version = Build::current().version;
    let (level, old_defaults) = tokio::join!(level_advice(client), old_defaults(client));
    let advice = level.unwrap_or_default() + &defaults_advice(&old_defaults);
    let text = format!("{} runs version {version}{advice}", machine.name);
    out.result(&json!({"version": version, "restarted": replaced, "old_defaults": old_defaults}), &text)
}

/// Returns each template's settings that rely on a default of release 0.7, or nothing if listing fails.
async fn old_defaults(client: &Client) -> BTreeMap<String, Vec<String>> {
    let templates: Vec<TemplateInfo> = client.templates(None).try_collect().await.unwrap_or_default();
    let settings =
        templates.into_iter().map(|TemplateInfo { name, spawn_config, mut old_defaults, .. }| {
            // A 0.7 controller does not report `old_defaults`, so also derive them from the unset fields.
            old_defaults.extend(defaults::unset(&spawn_config).into_iter().map(str::to_owned));
            (name, old_defaults)
        });
    settings.filter(|(_, names)| !names.is_empty()).collect()
}

fn defaults_advice(old_defaults: &BTreeMap<String, Vec<String>>) -> String {
    if old_defaults.is_empty() {
        return String::new();
    }
    let lines =
        old_defaults.iter().map(|(name, settings)| clean(&format!("  {name}: {}", settings.join(", "))));
    format!(
        "\nThese templates keep defaults of 0.7, which can lose writes or release a broken version:\n{}\n\
         Once all controllers are upgraded, run `holdfast templates deploy NAME FILE` for each, with its unchanged file.",
        Vec::from_iter(lines).join("\n")
    )
}

/// Refuses a cluster below [`FORMAT_LEVEL_MIN`], which the installed programs cannot serve. Without a leader,
/// asks the local controller at `own_url`. `force` ignores a level that is unreadable, but not a low one.
async fn check_format_level(client: &Client, own_url: Option<&str>, force: bool) -> Result<(), CliError> {
    let read_ms_max = if force { FORCED_READ_MS_MAX } else { u64::MAX };
    let reader = adjusted(client, |it| it.deadline_ms = it.deadline_ms.min(read_ms_max));
    let mut cluster = reader.get_cluster().await;
    if cluster.is_err()
        && let Some(url) = own_url
        && let Ok(own) = client.get_cluster_at(url).await
        // Trust the local format level only if the controller has a cluster id, and so is initialized.
        && own.cluster_id.is_some()
    {
        cluster = Ok(own);
    }
    match cluster.map(|cluster| cluster.format_level) {
        Ok(level @ ..FORMAT_LEVEL_MIN) => Err(failed!(
            "nothing was restarted: the cluster is at format level {level}, and this version needs level \
             {FORMAT_LEVEL_MIN}.\nUpgrade all programs to 0.7 first, and run `holdfast cluster format-level \
             {FORMAT_LEVEL_MIN}`."
        )),
        Err(error) if !force => Err(not_restarted(format!("the format level cannot be read: {error}"))),
        _ => Ok(()),
    }
}

/// Builds the error for a failed check that `--force` would skip.
fn not_restarted(why: impl Display) -> CliError {
    failed!("nothing was restarted: {why}\nRepair that first, or add --force.")
}

async fn take_turn(client: &Client, machine: &Machine) -> Result<Lease, CliError> {
    let mut request = lock_request(LOCK_NAMESPACE, LOCK_NAME, &machine.name);
    request.wait_ms = Some(WAIT_MS_MAX);
    (|| Lease::acquire(client, &request))
        .retry(std::iter::repeat_n(Duration::ZERO, LOCK_WAITS_MAX - 1))
        .when(|error| error.kind() == Some(ApiErrorKind::KeyHeld))
        .await
        .map_err(not_restarted)
}

/// Restarts `service` with the installed binary, and waits until it serves.
async fn replace(
    client: &Client,
    layout: &Layout,
    machine: &Machine,
    service: Service,
    force: bool,
) -> Result<(), CliError> {
    let last_start = drone_start(layout);
    services::replace(service).await?;
    let settings = if service == Service::Drone { DRONE_ENV } else { PROXY_ENV };
    let metrics = address_in(layout, machine, settings, "HOLDFAST_METRICS_LISTEN")?;
    let check = async || match (service, metrics) {
        (Service::Controller, _) if !force => check_controllers(client, machine).await,
        (Service::Drone, _) if drone_start(layout) == last_start => Err(failed!("it has not started again")),
        (Service::Drone | Service::Proxy, Some(metrics)) if !is_ready(metrics).await => {
            Err(failed!("it is not connected to a controller"))
        }
        _ => Ok(()),
    };
    wait_until(POLL, STEP_DEADLINE, check).await.map_err(|why| {
        let unit = service.unit();
        failed!(
            "{unit} is not back: {why}\nSee `journalctl -u {unit}`, and upgrade no other machine until it is."
        )
    })
}

/// Checks that the cluster can spare a controller, as seen by the local one.
async fn check_controllers(client: &Client, machine: &Machine) -> Result<(), CliError> {
    let not_yet = |why: &dyn Display| CliError::Failed(clean(&why.to_string()));
    let url = machine.url();
    if client.ready_at(&url).await != Ok(true) {
        return Err(not_yet(&format!("{url} is not ready")));
    }
    let cluster = client.get_cluster_at(&url).await.map_err(|error| not_yet(&error))?;
    for member in &cluster.members {
        // Probe each member directly: just after an election, the health verdict omits missing members.
        match &member.url {
            Some(url) if client.ready_at(url).await == Ok(true) => {}
            _ => return Err(not_yet(&format!("member {} at {} is not ready", member.id, member.peer_addr))),
        }
    }
    let health = client.verdict_at(&url).await.map_err(|error| not_yet(&error))?;
    let found = health.problems.iter().find(|it| it.known_kind().is_some_and(|kind| UNSAFE.contains(&kind)));
    found.map_or(Ok(()), |problem| Err(not_yet(problem)))
}

async fn level_advice(client: &Client) -> Option<String> {
    let cluster = client.get_cluster().await.ok()?;
    let known = cluster.members.iter().map(|member| member.format_level_max).min()??;
    (known > cluster.format_level).then(|| {
        format!("\nOnce all machines are upgraded, and you will not go back, run `holdfast cluster format-level {known}`.")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_client::RequestOptions;
    use holdfast_fake_controller::{self as fake, Fake};

    /// Checks a cluster at `level`. Without a leader, only this machine's controller responds, from its own state.
    async fn check(level: u32, has_leader: bool, is_controller: bool, force: bool) -> Result<(), String> {
        let cluster = json!({"cluster_id": "c", "term": 1, "cluster_time": 1, "members": [],
            "checksum": {"index": 1, "value": "2"}, "format_level": level});
        let controller = Fake::start(move |_, asked| match has_leader || asked.line.contains("=local") {
            true => fake::json(&cluster.to_string()),
            false => fake::refusal(ApiErrorKind::NoLeader),
        })
        .await;
        let options = RequestOptions { deadline_ms: 100, ..RequestOptions::default() };
        let client = Client::new(vec![controller.url.clone()]).unwrap().with_options(options);
        let own_url = is_controller.then_some(controller.url.as_str());
        check_format_level(&client, own_url, force).await.map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn a_cluster_below_the_lowest_level_is_refused_even_with_force_or_without_a_leader() {
        for (has_leader, is_controller) in [(true, false), (true, true), (false, true)] {
            for force in [false, true] {
                let error = check(FORMAT_LEVEL_MIN - 1, has_leader, is_controller, force).await.unwrap_err();
                let step = "Upgrade all programs to 0.7 first, and run `holdfast cluster format-level 6`.";
                assert!(error.starts_with("nothing was restarted") && error.ends_with(step), "{error}");
                assert_eq!(check(FORMAT_LEVEL_MIN, has_leader, is_controller, force).await, Ok(()));
            }
        }
    }

    #[tokio::test]
    async fn the_templates_with_old_defaults_are_listed_whichever_release_responds() {
        let page = json!({"templates": [
            {"name": "chosen", "version": 1, "spawn_config": {"probe_as_visitor": false}},
            {"name": "from-0-7", "version": 1, "spawn_config": {"files": true, "ready": "tcp"}},
            {"name": "today", "version": 1, "spawn_config": {"probe_as_visitor": false},
                "old_defaults": ["probe_as_visitor"]}]});
        let controller = Fake::start(move |_, _| fake::json(&page.to_string())).await;
        let client = Client::new(vec![controller.url.clone()]).unwrap();
        let advice = defaults_advice(&old_defaults(&client).await);
        assert!(advice.contains(":\n  from-0-7: files.save\n  today: probe_as_visitor\nOnce"), "{advice}");
        assert!(advice.contains("`holdfast templates deploy NAME FILE`"), "{advice}");
    }

    #[tokio::test]
    async fn only_force_goes_on_if_the_level_cannot_be_read() {
        let error = check(FORMAT_LEVEL_MIN, false, false, false).await.unwrap_err();
        assert!(error.contains("the format level cannot be read") && error.contains("--force"), "{error}");
        assert_eq!(check(FORMAT_LEVEL_MIN, false, false, true).await, Ok(()));
    }
}
