use crate::common::format::{clean, count, duration};
use crate::common::listing::{self, Limit};
use crate::common::sharing::SILENT_MS;
use crate::common::{ANY_MS, Cell, CliError, Out, confirm, failed, progress, usage};
use clap::{Args, Subcommand};
use futures::TryStreamExt;
use holdfast_api::http::{DrainRequest, DroneInfo, LostRequest};
use holdfast_api::lease::CLOCK_RATE_TOLERANCE_PERCENT;
use holdfast_api::names::check_cluster;
use holdfast_client::{Client, DroneFilter};
use holdfast_settings::{checked, duration_ms};
use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_millis(500);

/// Delay before `drain --wait` prints a note about unsaved files.
const QUIET: Duration = Duration::from_secs(3);

#[derive(Debug, Subcommand)]
pub(crate) enum DronesCommand {
    /// List the drones
    List {
        /// Only this cluster
        #[arg(long, value_name = "HOST:PORT", value_parser = checked("cluster", check_cluster))]
        cluster: Option<String>,
        #[command(flatten)]
        limit: Limit,
    },
    /// Stop starting backends on a drone, for example before maintenance
    Drain(DrainArgs),
    /// Undo drain: the drone accepts new backends again
    Undrain(DroneArgs),
    /// Declare a drone's machine dead, which frees its keys immediately
    Lost(LostArgs),
}

#[derive(Debug, Args)]
#[command(after_help = "\
A drone that still sends heartbeats is refused. Only you can know that a silent machine is dead: if it is merely cut off, each of
its keys can end up with two backends.
A drone that is restarted later registers as usual. A Plane drone needs `holdfast drones lost NAME --undo` first.")]
pub(crate) struct LostArgs {
    #[command(flatten)]
    pub(crate) drone: DroneArgs,
    /// Do not ask for confirmation
    #[arg(long)]
    pub(crate) yes: bool,
    /// Let a drone of Plane, rather than of Holdfast, register under the lost drone's name again
    #[arg(long, conflicts_with = "yes")]
    pub(crate) undo: bool,
}

#[derive(Debug, Args)]
pub(crate) struct DroneArgs {
    /// Name of the drone
    pub(crate) name: String,
    /// The drone's cluster; needed only if several clusters have a drone of that name
    #[arg(long, value_name = "HOST:PORT", value_parser = checked("cluster", check_cluster))]
    pub(crate) cluster: Option<String>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  holdfast drones drain dr-a --deadline 10m --wait    # returns when no backend is left on dr-a")]
pub(crate) struct DrainArgs {
    #[command(flatten)]
    pub(crate) drone: DroneArgs,
    /// Terminate the remaining backends after this time; by default they keep running
    #[arg(long = "deadline", value_name = "DURATION", value_parser = duration_ms("deadline", ANY_MS))]
    pub(crate) deadline_ms: Option<u64>,
    /// Wait until no backend is left on the drone, and the files of its keys are saved
    #[arg(long)]
    pub(crate) wait: bool,
    /// Timeout for --wait, counted from the deadline if there is one
    #[arg(
        long = "wait-timeout",
        value_name = "DURATION",
        default_value = "10m",
        value_parser = duration_ms("wait-timeout", ANY_MS)
    )]
    pub(crate) wait_timeout_ms: u64,
}

pub(crate) async fn run(client: &Client, command: DronesCommand, out: &Out) -> Result<(), CliError> {
    match command {
        DronesCommand::List { cluster, limit } => {
            let filter = DroneFilter { cluster, page_rows: listing::page_rows(limit.rows) };
            let drones = listing::collect(client.list_drones(filter), limit.rows, out).await?;
            listing::print(&drones, out, "no drones", row)
        }
        DronesCommand::Drain(args) => drain(client, args, out).await,
        DronesCommand::Lost(args) => lost(client, args, out).await,
        DronesCommand::Undrain(DroneArgs { name, cluster }) => {
            let cluster = cluster_of(client, &name, cluster).await?;
            let undo = DrainRequest { undo: true, ..DrainRequest::default() };
            let result = client.drain_with(&cluster, &name, &undo).await?;
            let text = if result.updated { "accepts backends again" } else { "was not draining" };
            out.result(&result, &format!("{name} {text}"))
        }
    }
}

async fn lost(client: &Client, args: LostArgs, out: &Out) -> Result<(), CliError> {
    let LostArgs { drone: DroneArgs { name, cluster }, yes, undo } = args;
    if undo {
        let cluster = cluster_of(client, &name, cluster).await?;
        let request = LostRequest { undo, ..LostRequest::default() };
        let result = client.declare_lost(&cluster, &name, &request).await?;
        let text = if result.updated { "can be used again" } else { "was not refused" };
        return out.result(&result, &format!("the name {name} {text} by Plane drones"));
    }
    let drone = find(client, &name, cluster).await?;
    note_kept_keys(client, &drone.cluster, &name, "as soon as it is declared lost", out).await;
    if !yes {
        let cluster = client.get_cluster().await?;
        let ceiling_ms = cluster.max_ttl_ms.unwrap_or(cluster.lease.unwrap_or_default().expiry_ms);
        confirm(&risk(&drone, ceiling_ms), "Is the machine dead?", "if the machine is dead", out)?;
    }
    let request = LostRequest { incarnation: Some(drone.incarnation), undo };
    let result = client.declare_lost(&drone.cluster, &name, &request).await?;
    let text = match (result.updated, drone.backend_count) {
        (true, 0) => "is declared lost; it had no backends".to_owned(),
        (true, backends) => {
            format!("is declared lost; the keys of its {} are free", count(backends, "backend"))
        }
        (false, _) => "was already declared lost".to_owned(),
    };
    out.result(&result, &format!("{name} {text}"))
}

/// Prints how many of the drone's keys the cluster will restart elsewhere. Prints nothing on an error.
async fn note_kept_keys(client: &Client, cluster: &str, name: &str, when: &str, out: &Out) {
    let counted = client.list_kept_keys(None, None).try_fold(0, |sum, kept| {
        let is_here = kept.backend.is_some_and(|backend| backend.cluster == cluster && backend.drone == name);
        std::future::ready(Ok(sum + u64::from(is_here && !kept.suspended && !kept.by_alarm)))
    });
    if let Ok(kept @ 1..) = counted.await {
        out.note(&format!("{name} has {}, which will start on other drones {when}", count(kept, "kept key")));
    }
}

/// Returns the warning that is shown before a drone is declared lost.
fn risk(drone: &DroneInfo, ceiling_ms: u64) -> String {
    let heard = match drone.last_heartbeat_age_ms {
        Some(ms @ 0..SILENT_MS) => format!("IS ALIVE: its last heartbeat came {} ago", duration(ms)),
        Some(ms) => format!("was last heard from {} ago", duration(ms)),
        None => "has sent no heartbeat since it connected".to_owned(),
    };
    format!(
        "{} {heard}, and has {}.\n\
         If that machine is still running, a second backend can be started for each of these keys while the first is \
         alive, and the two can damage each other's data.\n\
         Without this command each key is freed when its ttl has passed since its last renewal, which takes at most {}. \
         `holdfast keys list` shows the time left.",
        clean(&drone.name),
        count(drone.backend_count, "backend"),
        duration(ceiling_ms),
    )
}

async fn drain(client: &Client, args: DrainArgs, out: &Out) -> Result<(), CliError> {
    let DrainArgs { drone: DroneArgs { name, cluster }, deadline_ms, wait, wait_timeout_ms } = args;
    let cluster = cluster_of(client, &name, cluster).await?;
    let mut result = match deadline_ms {
        None => client.drain(&cluster, &name).await?,
        Some(_) => client.drain_with(&cluster, &name, &DrainRequest { deadline_ms, undo: false }).await?,
    };
    if result.remaining != Some(0) {
        let when = match deadline_ms {
            Some(_) => "at the deadline",
            None => "only once terminated, as by --deadline: kept keys have no idle limit",
        };
        note_kept_keys(client, &cluster, &name, when, out).await;
    }
    let mut text = if result.updated { "accepts no new backends" } else { "was already draining" }.to_owned();
    if wait {
        let spinner = progress::spinner("draining");
        let began = Instant::now();
        let mut has_said = false;
        let time_ms = wait_timeout_ms.saturating_add(deadline_ms.unwrap_or(0));
        let end = Instant::now().checked_add(Duration::from_millis(time_ms));
        loop {
            let drone = find(client, &name, Some(cluster.clone())).await?;
            let backends = drone.backend_count;
            let unsaved = drone.unsaved_files.unwrap_or(0);
            if backends == 0 && unsaved == 0 {
                break;
            }
            let now = Instant::now();
            if unsaved > 0 && !has_said && now.duration_since(began) >= QUIET {
                let note = format!("waiting for {}; `holdfast files list` shows why", left(0, unsaved));
                spinner.suspend(|| out.note(&note));
                has_said = true;
            }
            if end.is_some_and(|end| now >= end) {
                let left = left(backends, unsaved);
                let or = match backends {
                    0 => "see `holdfast files list`",
                    _ => "terminate its backends with --deadline",
                };
                return Err(failed!("{name} still has {left}; wait longer with --wait-timeout, or {or}"));
            }
            tokio::time::sleep(POLL).await;
        }
        result.remaining = Some(0);
        text = "accepts no new backends and has none".to_owned();
    } else if let Some(remaining) = result.remaining {
        // `remaining` counts backends plus keys with unsaved files. Look up the drone to report them
        // separately. Ignore a failed lookup, since the drain itself has succeeded.
        let drone = if remaining > 0 { find(client, &name, Some(cluster)).await.ok() } else { None };
        let unsaved = drone.and_then(|drone| drone.unsaved_files).unwrap_or(0);
        text += &format!(" and has {}", left(remaining.saturating_sub(unsaved), unsaved));
    }
    out.result(&result, &format!("{name} {text}"))
}

fn left(backends: u64, unsaved: u64) -> String {
    match (backends, unsaved) {
        (0, 0) => "none".to_owned(),
        (_, 0) => count(backends, "backend"),
        (0, _) => format!("{} with unsaved files", count(unsaved, "key")),
        _ => format!("{} and {}", left(backends, 0), left(0, unsaved)),
    }
}

async fn cluster_of(client: &Client, name: &str, given: Option<String>) -> Result<String, CliError> {
    match given {
        Some(cluster) => Ok(cluster),
        None => find(client, name, None).await.map(|drone| drone.cluster),
    }
}

/// Finds the drone called `name`. Fails if no `cluster` is given and several have such a drone.
async fn find(client: &Client, name: &str, cluster: Option<String>) -> Result<DroneInfo, CliError> {
    let filter = DroneFilter { cluster, page_rows: None };
    let of_name = |drone: &DroneInfo| std::future::ready(drone.name == name);
    let found: Vec<DroneInfo> = client.list_drones(filter).try_filter(of_name).try_collect().await?;
    let clusters: Vec<&str> = found.iter().map(|drone| drone.cluster.as_str()).collect();
    if clusters.len() > 1 {
        let clusters = clusters.join(", ");
        return Err(usage!("several clusters have a drone {name}; choose one with --cluster: {clusters}"));
    }
    let unknown = format!("there is no drone {name}; `holdfast drones list` shows them");
    found.into_iter().next().ok_or(CliError::Failed(unknown))
}

fn state(drone: &DroneInfo) -> &str {
    match drone {
        DroneInfo { lost: true, .. } => "lost",
        DroneInfo { stopping: true, .. } => "stopping",
        DroneInfo { draining: true, .. } => "draining",
        _ => drone.state.as_deref().unwrap_or_default(),
    }
}

/// Lists the reasons why the drone gets fewer backends than others, or must not be switched off yet.
fn remarks(drone: &DroneInfo) -> String {
    let short = drone.short_of_memory.then(|| "short of memory".to_owned());
    let demoted =
        (!drone.demotions.is_empty()).then(|| format!("demoted for {}", drone.demotions.join(", ")));
    let unsaved = drone.unsaved_files.filter(|keys| *keys > 0).map(|keys| left(0, keys));
    [drone.problem.clone(), short, demoted, unsaved].into_iter().flatten().collect::<Vec<_>>().join("; ")
}

/// Formats the drone's clock rate error. Returns an empty string if it is within the lease's tolerance.
fn clock(drone: &DroneInfo) -> String {
    let Some(ppm) = drone.clock_error_ppm else { return String::new() };
    let tenths = ppm.unsigned_abs() / 1_000;
    if u64::from(tenths) <= CLOCK_RATE_TOLERANCE_PERCENT * 10 {
        return String::new();
    }
    let direction = if ppm > 0 { "fast" } else { "slow" };
    format!("{}.{} % {direction}", tenths / 10, tenths % 10)
}

fn row(drone: &DroneInfo) -> Vec<Cell> {
    let memory = |all: u64| format!("{} of {} MiB", drone.declared_memory_bytes >> 20, all >> 20);
    let heard = drone.last_heartbeat_age_ms.map(|ms| format!("{} ago", duration(ms)));
    vec![
        Cell::Left("NAME", drone.name.clone()),
        Cell::Left("CLUSTER", drone.cluster.clone()),
        Cell::Maybe("POOL", drone.pool.clone()),
        Cell::Left("STATE", state(drone).to_owned()),
        Cell::Right("BACKENDS", drone.backend_count.to_string()),
        Cell::Maybe("MEMORY", drone.memory_bytes.map_or_default(memory)),
        Cell::Right("HEARD", heard.unwrap_or_else(|| "never".to_owned())),
        Cell::Maybe("CLOCK", clock(drone)),
        Cell::Left("VERSION", drone.version.clone()),
        Cell::Maybe("ISOLATES", if drone.isolates_backends { "yes".to_owned() } else { String::new() }),
        Cell::Maybe("REMARKS", remarks(drone)),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_row_says_why_a_drone_is_avoided() {
        let drone = json!({"id": 1, "name": "dr-a", "cluster": "c", "pool": "", "ready": false, "draining": false,
            "backend_count": 1, "version": "1", "state": "failing", "problem": "its disk is full", "short_of_memory": true,
            "isolates_backends": true,
            "unsaved_files": 2, "demotions": ["template db"], "memory_bytes": 1 << 30, "declared_memory_bytes": 1 << 28});
        let row = row(&serde_json::from_value(drone).unwrap());
        let row = Vec::from_iter(row.iter().map(Cell::text));
        assert_eq!(row[3..6], ["failing", "1", "256 of 1024 MiB"]);
        assert_eq!(row[9], "yes");
        assert_eq!(
            row[10],
            "its disk is full; short of memory; demoted for template db; 2 keys with unsaved files"
        );
    }
}
