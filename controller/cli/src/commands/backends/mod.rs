mod escapes;
pub(crate) mod logs;

use crate::common::format::{clean, duration, named, or_dash, signal, started_from, word};
use crate::common::listing::{self, Limit};
use crate::common::{Cell, CliError, Clock, Out, fields};
use clap::Subcommand;
use logs::LogsArgs;

use futures::stream;
use holdfast_api::TerminationKind;
use holdfast_api::http::{BackendInfo, BackendMetrics};
use holdfast_client::{BackendQuery, Client};
use serde_json::json;

#[derive(Debug, Subcommand)]
pub(crate) enum BackendsCommand {
    /// List the backends, including recently terminated ones, newest first
    List {
        /// Only the backends of this key
        #[arg(long, value_name = "KEY")]
        key: Option<String>,
        /// Only this namespace
        #[arg(long)]
        namespace: Option<String>,
        /// Only backends that were started from this template
        #[arg(long, value_name = "NAME")]
        template: Option<String>,
        /// Only ids with this prefix
        #[arg(long)]
        prefix: Option<String>,
        #[command(flatten)]
        limit: Limit,
    },
    /// Show one backend
    Show {
        /// Id of the backend
        id: String,
    },
    /// Print the output of a backend, by its id; `holdfast keys logs` takes a key
    Logs(LogsArgs),
    /// Terminate a backend: SIGTERM, then SIGKILL after its grace period
    Terminate {
        /// Id of the backend
        id: String,
        /// Send SIGKILL immediately
        #[arg(long)]
        hard: bool,
    },
}

pub(crate) async fn run(client: &Client, command: BackendsCommand, out: &Out) -> Result<(), CliError> {
    match command {
        BackendsCommand::List { key, namespace, template, prefix, limit } => {
            let mut query = BackendQuery::default();
            query.key = key;
            query.namespace = namespace;
            query.template = template;
            query.prefix = prefix;
            let all = listing::newest_backends(client, query).await?;
            let backends = listing::collect(stream::iter(all.into_iter().map(Ok)), limit.rows, out).await?;
            // Fetch the cluster time to compute ages, since the listing does not include it.
            let now = match backends.is_empty() || out.json {
                true => None,
                false => client.get_cluster().await.ok().map(|info| info.cluster_time),
            };
            listing::print(&backends, out, "no backends", |backend| row(backend, now))
        }
        BackendsCommand::Show { id } => {
            let missing = format!("there is no backend {}; `holdfast backends list` shows them", clean(&id));
            let info = client.get_backend(&id).await?.ok_or(CliError::Failed(missing))?;
            out.result(&info, &shown(&info, &Clock::read(client, out).await.unwrap_or_default()))
        }
        BackendsCommand::Logs(args) => logs::run(client, args, out).await,
        BackendsCommand::Terminate { id, hard } => {
            let kind = if hard { TerminationKind::Hard } else { TerminationKind::Soft };
            client.terminate(&id, kind).await?;
            let text = if hard { "is being killed" } else { "was asked to terminate" };
            out.result(&json!({ "id": id, "kind": kind }), &format!("{id} {text}"))
        }
    }
}

fn row(backend: &BackendInfo, now: Option<u64>) -> Vec<Cell> {
    vec![
        Cell::Left("ID", backend.id.clone()),
        Cell::Left("KEY", named(&backend.key)),
        Cell::Left("DRONE", backend.drone.clone()),
        Cell::Left("STATUS", backend.status.to_string()),
        Cell::Maybe("ADDRESS", backend.address.map_or_default(|address| address.to_string())),
        Cell::Right("TOKEN", backend.fencing_token.to_string()),
        Cell::Right("AGE", or_dash(now.map(|now| duration(now.saturating_sub(backend.created_at))))),
        Cell::Maybe("TEMPLATE", started_from(backend.template.as_deref(), backend.template_version)),
    ]
}

fn shown(backend: &BackendInfo, clock: &Clock) -> String {
    fields(&[
        ("id", backend.id.clone()),
        ("key", named(&backend.key)),
        ("tag", clean(&backend.key.tag)),
        ("template", started_from(backend.template.as_deref(), backend.template_version)),
        ("cluster", clean(&backend.cluster)),
        ("drone", backend.drone.clone()),
        ("status", format!("{} since {}", backend.status, clock.time(backend.status_at))),
        ("address", backend.address.map_or_default(|address| address.to_string())),
        ("fencing token", backend.fencing_token.to_string()),
        ("created", clock.time(backend.created_at)),
        ("ended by", backend.termination_kind.map_or_default(|kind| format!("{} termination", word(&kind)))),
        ("because", backend.termination_reason.map_or_default(|reason| word(&reason))),
        ("exit code", backend.exit_code.map_or_default(|code| code.to_string())),
        ("memory", backend.metrics.as_ref().map_or_default(|of| format!("{} MiB", of.mem_used >> 20))),
        ("cpu", backend.metrics.as_ref().and_then(cpu_share).unwrap_or_default()),
        ("signal", backend.signal.map_or_default(signal)),
        ("message", clean(backend.message.as_deref().unwrap_or_default())),
    ])
}

fn cpu_share(metrics: &BackendMetrics) -> Option<String> {
    let per_mille = metrics.cpu_used.saturating_mul(1_000).checked_div(metrics.sys_cpu)?;
    Some(format!("{}.{} % of its machine", per_mille / 10, per_mille % 10))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_is_shown_as_a_share_of_the_machine() {
        let share =
            |sys_cpu| cpu_share(&BackendMetrics { cpu_used: 5, sys_cpu, ..BackendMetrics::default() });
        assert_eq!((share(40).as_deref(), share(0)), (Some("12.5 % of its machine"), None));
    }
}
