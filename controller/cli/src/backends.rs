//! `holdfast backends`.

use crate::args::BackendsCommand;
use crate::error::CliError;
use crate::format::{clean, duration, key, signal, started_from, time, word};
use crate::output::{Column, Out, fields};
use crate::{listing, logs};
use holdfast_client::api::TerminationKind;
use holdfast_client::api::http::{BackendInfo, BackendMetrics};
use holdfast_client::api::templates::{Extended, StartedFrom};
use holdfast_client::{BackendFilter, Client};
use serde_json::json;

type BackendRow = Extended<BackendInfo, StartedFrom>;

const COLUMNS: [Column; 8] = [
    Column::Left("ID"),
    Column::Left("KEY"),
    Column::Left("DRONE"),
    Column::Left("STATUS"),
    Column::Maybe("ADDRESS"),
    Column::Right("TOKEN"),
    Column::Right("AGE"),
    Column::Maybe("TEMPLATE"),
];

pub(crate) async fn run(client: &Client, command: BackendsCommand, out: &Out) -> Result<(), CliError> {
    match command {
        BackendsCommand::List { prefix, limit } => {
            let filter = BackendFilter { prefix, page_rows: listing::page_rows(limit.rows) };
            let backends = listing::collect(client.backends_with_templates(filter), limit.rows, out).await?;
            // Ages are counted in cluster time, which a listing does not tell.
            let now = match backends.is_empty() || out.json {
                true => None,
                false => client.cluster_info().await.ok().map(|info| info.cluster_time),
            };
            listing::print(&backends, out, "no backends", &COLUMNS, |backend| row(backend, now))
        }
        BackendsCommand::Show { id } => {
            let info = find(client, &id).await?;
            out.result(&info, &shown(&info))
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

async fn find(client: &Client, id: &str) -> Result<BackendRow, CliError> {
    client.backend_with_template(id).await?.ok_or_else(|| {
        CliError::Failed(format!("there is no backend {}; `holdfast backends list` shows them", clean(id)))
    })
}

fn row(Extended { base: backend, more }: &BackendRow, now: Option<u64>) -> Vec<String> {
    vec![
        backend.id.clone(),
        key(&backend.key.namespace, &backend.key.name),
        backend.drone.clone(),
        backend.status.to_string(),
        backend.address.map(|address| address.to_string()).unwrap_or_default(),
        backend.fencing_token.to_string(),
        now.map_or_else(|| "-".to_owned(), |now| duration(now.saturating_sub(backend.created_at))),
        started_from(more),
    ]
}

fn shown(Extended { base: backend, more }: &BackendRow) -> String {
    fields(&[
        ("id", backend.id.clone()),
        ("key", key(&backend.key.namespace, &backend.key.name)),
        ("tag", clean(&backend.key.tag)),
        ("template", started_from(more)),
        ("cluster", clean(&backend.cluster)),
        ("drone", backend.drone.clone()),
        ("status", format!("{} since {}", backend.status, time(backend.status_at))),
        ("address", backend.address.map(|address| address.to_string()).unwrap_or_default()),
        ("fencing token", backend.fencing_token.to_string()),
        ("created", time(backend.created_at)),
        (
            "ended by",
            backend.termination_kind.map(|kind| format!("{} termination", word(&kind))).unwrap_or_default(),
        ),
        ("because", backend.termination_reason.map(|reason| word(&reason)).unwrap_or_default()),
        ("exit code", backend.exit_code.map(|code| code.to_string()).unwrap_or_default()),
        (
            "memory",
            backend.metrics.as_ref().map(|of| format!("{} MiB", of.mem_used >> 20)).unwrap_or_default(),
        ),
        ("cpu", backend.metrics.as_ref().and_then(cpu_share).unwrap_or_default()),
        ("signal", backend.signal.map(signal).unwrap_or_default()),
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
