//! GET `/metrics`, in Prometheus' text format.
//!
//! Counts of the replicated state are the same on each controller that has caught up. All others belong to this controller, and
//! their sum over the controllers is that of the cluster.

use super::health::for_scrape;
use crate::app::App;
use crate::drones::clock_census::ClockCensus;
use crate::drones::drone_clocks::SHOWN_MAX;
use crate::error::Failure;
use crate::files::status::{each_with_save_problem, needs_operator};
use crate::health::drone_state::{DRONE_STATES, drone_state, shown_drones};
use crate::health::{PROBLEM_KINDS, backups};
use crate::http::operation::{Operation, Route};
use crate::limits::open_requests::Slots;
use crate::reporting::certificates::CertificateVerdict;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use holdfast_api::files_backups::BackupStatus;
use holdfast_api::health::Health;
use holdfast_api::schemas::of_type;
use holdfast_api::time::WallTime;
use holdfast_raft_store::{ChecksumState, MemberStatus, NoLeader, StoreMetrics};
use holdfast_state::alarms::{AlarmCounts, AlarmReads};
use holdfast_state::backends::{BackendReads, Demand, DroneReads, DroneRecord};
use holdfast_state::files::{BackupReads, FileReads, FilesStoreRecord};
use holdfast_state::templates::{TemplateCounts, TemplateReads};
use holdfast_tables::{ReadState, StateError, View};
use holdfast_types::DroneId;
use prometheus_client::encoding::{EncodeGaugeValue, prometheus_text};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use utoipa::openapi::Type;

/// How long a scrape waits for the state. If the disk is stuck, the other metrics are still shown.
const STATE_DEADLINE: Duration = Duration::from_secs(1);
/// Maximum backends of silent drones whose ttl a scrape reads. Others are assumed to have the default ttl.
const TTLS_READ_MAX: usize = 10_000;

#[derive(Debug)]
pub struct Scrape(Registry);

impl Default for Scrape {
    fn default() -> Self {
        Self(Registry::with_prefix("holdfast"))
    }
}

type Labels = Vec<(&'static str, String)>;

impl Scrape {
    pub fn gauge<N>(&mut self, name: &str, help: &str, value: N)
    where
        N: EncodeGaugeValue + Debug + Send + Sync + 'static,
    {
        self.0.register(name, help, ConstGauge::new(value));
    }

    pub fn gauges(&mut self, name: &str, help: &str, samples: impl IntoIterator<Item = (Labels, i64)>) {
        let family = Family::<Labels, Gauge>::default();
        for (labels, value) in samples {
            family.get_or_create(&labels).set(value);
        }
        self.0.register(name, help, family);
    }

    fn gauges_by<L: ToString, N: TryInto<i64>>(
        &mut self,
        label: &'static str,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = (L, N)>,
    ) {
        let sample =
            |(of, value): (L, N)| (vec![(label, of.to_string())], value.try_into().unwrap_or(i64::MAX));
        self.gauges(name, help, samples.into_iter().map(sample));
    }

    /// Adds a gauge that is 1 if there is a `reason`, with the reason as its label.
    pub fn reason(&mut self, name: &str, help: &str, reason: Option<&str>) {
        self.gauges_by("reason", name, help, [(reason.unwrap_or_default(), reason.is_some())]);
    }

    fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.0.register(name, help, ConstCounter::new(value));
    }
}

impl IntoResponse for Scrape {
    fn into_response(self) -> Response {
        let mut text = String::new();
        match prometheus_text::encode(&mut text, &self.0) {
            Ok(()) => {
                ([(axum::http::header::CONTENT_TYPE, prometheus_text::CONTENT_TYPE)], text).into_response()
            }
            Err(error) => Failure::internal(format!("the metrics can't be written: {error}")).into_response(),
        }
    }
}

fn store(scrape: &mut Scrape, of: StoreMetrics) {
    let flag = u32::from;
    scrape.gauge("is_leader", "Whether this replica leads and a quorum answers it", flag(of.is_leader));
    scrape.gauge("leader_id", "Member id of the leader, 0 if unknown", of.leader.unwrap_or(0));
    scrape.gauge("term", "Current term. It grows with each election", of.term);
    scrape.gauge("format_level", "Format level in force, as far as the log is applied here", of.format_level);
    scrape.gauge("log_last_index", "Last log index here", of.last_log);
    scrape.gauge("log_purged_index", "Log index up to which the log is purged", of.purged);
    scrape.gauge("applied_index", "Last applied log index here", of.applied);
    scrape.gauge("snapshot_index", "Log index of the last snapshot here", of.snapshot);
    scrape.reason("failed", "Whether this replica has failed for good, and why", of.failed.as_deref());
    let help = "Whether this replica must not lead because of its disk, and why";
    scrape.reason("unfit_to_lead", help, of.unfit);
    let states = ChecksumState::ALL.map(|state| (state.name(), of.checksums.state == state));
    let help = "How the replicas' checksums compare here: 1 for the state that holds";
    scrape.gauges_by("state", "checksum_agreement", help, states);
    scrape.gauge("checksum_compared_index", "Log index at which that was found", of.checksums.index);
    scrape.gauge(
        "checksum_differing_members",
        "Other members whose checksum differs from that of the majority",
        of.checksums.differing.len(),
    );
    if let Some(free) = of.disk_free_bytes {
        scrape.gauge("disk_free_bytes", "Free bytes of the data directory's file system", free);
    }
    scrape.gauge("disk_reserve_bytes", "Bytes to keep free", of.disk_reserve_bytes);
    scrape.gauge(
        "disk_full",
        "Whether less than the reserve is free, or the disk refuses writes",
        flag(of.disk_full),
    );
    scrape.gauge("disk_stuck", "Whether a write has waited too long for the disk", flag(of.disk_stuck));
    let in_flight = Duration::from_millis(of.log_sync_under_way_ms.unwrap_or(0));
    let help = "How long the present sync of the log has taken so far";
    scrape.gauge("log_sync_in_flight_seconds", help, in_flight.as_secs_f64());
    scrape.0.register("log_sync_seconds", "Syncs of the log, one for each batch", of.log_syncs);
    let help = "Writes of applied entries to the state database, with their sync";
    scrape.0.register("state_commit_seconds", help, of.state_commits);
    scrape.0.register("apply_seconds", "Time to apply the committed entries of a batch", of.applies);
    scrape.gauge(
        "proposals_in_flight",
        "Proposals that wait for their answer here, those of other members included",
        of.in_flight.proposals,
    );
    scrape.gauge("proposals_in_flight_bytes", "Size of these proposals", of.in_flight.bytes);
    scrape.counter(
        "keys_expired",
        "Keys that were held until they expired: a drone or a program was lost. Counted by the leader",
        of.expired_keys,
    );
    scrape.counter(
        "renewals_late",
        "Renewals after more than half of the time in which they help. Counted by the leader",
        of.late_renewals,
    );
}

fn members(scrape: &mut Scrape, last_log: u64, members: &[MemberStatus]) {
    let id = |member: &MemberStatus| ("member", member.id.to_string());
    let lag = |member: &MemberStatus| Some((member.id, last_log.saturating_sub(member.last_log?)));
    let help = "Log entries that a member lacks. Only the leader knows that of others";
    scrape.gauges_by("member", "member_lag_entries", help, members.iter().filter_map(lag));
    let problem = |member: &MemberStatus| {
        let reason = member.problem.clone().unwrap_or_default();
        (vec![id(member), ("reason", reason)], i64::from(member.problem.is_some()))
    };
    scrape.gauges(
        "member_problem",
        "Whether something keeps this replica from talking to a member, and what to do",
        members.iter().map(problem),
    );
    let round_trips = Family::<Labels, Gauge<f64, AtomicU64>>::default();
    for member in members {
        if let Some(round_trip) = member.round_trip {
            round_trips.get_or_create(&vec![id(member)]).set(round_trip.as_secs_f64());
        }
    }
    let help = "Round trip from this replica to a member. Absent while the member does not answer";
    scrape.0.register("member_round_trip_seconds", help, round_trips);
}

/// Exports why there is no leader. Every cause gets a series, so that queries see zeros.
fn no_leader(scrape: &mut Scrape, cause: Option<&str>) {
    let help = "Why this replica knows no usable leader: 1 for the cause that holds";
    scrape.gauges_by("cause", "no_leader", help, NoLeader::CAUSES.map(|each| (each, cause == Some(each))));
}

/// Exports the health verdict. Every kind of problem gets a series, so that queries see zeros.
fn verdict(scrape: &mut Scrape, health: &Health) {
    let help = "Whether this controller finds none of the problems that `holdfast cluster status` reports";
    scrape.gauge("healthy", help, u32::from(health.healthy));
    let is_found = |kind| health.problems.iter().any(|problem| problem.known_kind() == Some(kind));
    let help = "Whether this controller finds a problem of this kind";
    scrape.gauges_by("kind", "health_problem", help, PROBLEM_KINDS.map(|kind| (kind, is_found(kind))));
}

fn certificates(scrape: &mut Scrape, mut of: CertificateVerdict) {
    let help = "Names for which the cluster orders a certificate, or an operator has installed one";
    scrape.gauges_by("state", "certificates", help, of.counts);
    let value = i64::from(!of.faults.is_empty());
    if of.faults.is_empty() {
        // Export a placeholder series, so that queries see a zero.
        of.faults.push(Default::default());
    }
    let faults = of.faults.into_iter().map(|(name, why)| (vec![("name", name), ("reason", why)], value));
    let help = "Whether a name's certificate is failing or about to expire, and why; the fifty most urgent";
    scrape.gauges("certificate_problem", help, faults);
}

/// Counts the backends whose drone has been silent for longer than their key's renewal interval.
fn overdue_backends<R: ReadState>(
    view: &View<R>,
    (drone_id, drone): (DroneId, &DroneRecord),
    silent_ms: u64,
    demand: &Demand,
    reads_left: &mut usize,
) -> Result<u64, StateError> {
    // A normal gap between heartbeats does not count as silence, even if it exceeds the renewal interval.
    let pause_ms =
        if drone.is_plane() { demand.heartbeat_age_ms_max(drone) } else { 2 * demand.heartbeat_ms() };
    if silent_ms <= pause_ms {
        return Ok(0);
    }
    let is_overdue = |own_ttl_ms| silent_ms > demand.with_own_ttl(own_ttl_ms).lease().renew_ms;
    let mut overdue = 0;
    let mut unread = drone.backend_count;
    if drone.own_leases && unread > 0 && *reads_left > 0 {
        for (id, _) in view.drone_backends(drone_id, None, *reads_left)? {
            overdue += u64::from(view.backend(&id)?.is_some_and(|backend| is_overdue(backend.ttl_ms)));
            unread = unread.saturating_sub(1);
            *reads_left -= 1;
        }
    }
    Ok(overdue + if is_overdue(None) { unread } else { 0 })
}

#[derive(Debug, Default, PartialEq, Eq)]
struct StateCounts {
    keys: u64,
    templates: TemplateCounts,
    alarms: AlarmCounts,
    backends: u64,
    drones: BTreeMap<&'static str, i64>,
    /// The longest-silent drones, as (seconds of silence, cluster, name).
    silent_s: Vec<(u64, String, String)>,
    /// Number of backends whose drone has missed a renewal.
    leases_expiring: u64,
    files_stores: Vec<FilesStoreRecord>,
    files_unsaved: u64,
    backups: Vec<BackupStatus>,
}

impl StateCounts {
    /// Gathers the counts. Scans recent drones, but not keys or backends, which the state already counts.
    fn read<R: ReadState>(view: &View<R>, now_ms: u64) -> Result<Self, StateError> {
        let mut counts =
            Self { keys: view.progress()?.keys_held, templates: view.template_counts()?, ..Self::default() };
        let Some(demand) = view.demand()? else { return Ok(counts) };
        counts.backups = backups::statuses(view.backups()?, WallTime::now());
        counts.alarms = view.alarm_counts()?;
        let stores = view.files_stores()?;
        each_with_save_problem(view, now_ms, |key, record| {
            counts.files_unsaved += u64::from(needs_operator(view, &key, &record, now_ms)?);
            Ok(())
        })?;
        let mut reads_left = TTLS_READ_MAX;
        let clocks = ClockCensus::read(view, now_ms)?;
        for (id, drone) in shown_drones(view, now_ms)? {
            let silent_ms = now_ms.saturating_sub(drone.heard_at_ms());
            *counts.drones.entry(drone_state(&drone, now_ms, &demand, &clocks, &stores)).or_default() += 1;
            counts.backends += drone.backend_count;
            counts.leases_expiring +=
                overdue_backends(view, (id, &drone), silent_ms, &demand, &mut reads_left)?;
            counts.silent_s.push((silent_ms / 1000, drone.cluster, drone.name));
        }
        counts.files_stores = stores.into_iter().map(|(_, store)| store).collect();
        counts.silent_s.sort_unstable_by(|a, b| b.cmp(a));
        counts.silent_s.truncate(SHOWN_MAX);
        Ok(counts)
    }

    fn show(self, scrape: &mut Scrape) {
        scrape.gauge("keys_held", "Keys that are held", self.keys);
        scrape.gauge("templates", "Stored templates", self.templates.templates);
        scrape.gauge("kept_keys", "Keys that the leader keeps running", self.templates.kept_keys);
        scrape.gauge(
            "kept_keys_waiting",
            "Kept keys that wait for a drone or back off",
            self.templates.due_starts,
        );
        scrape.gauge(
            "key_revocations",
            "Remembered revocations of keys' tokens",
            self.templates.key_revocations,
        );
        scrape.gauge("alarms", "Alarms of keys, whether they are waiting or due", self.alarms.alarms);
        scrape.gauge(
            "alarms_due",
            "Alarms whose time has come, and whose work is not done",
            self.alarms.rung,
        );
        scrape.gauge(
            "alarms_unsaved",
            "Alarms that a backend has ended, and that come back unless its files are saved",
            self.alarms.unsaved,
        );
        scrape.gauge("backends", "Backends that have not terminated", self.backends);
        let sum =
            |of: fn(&FilesStoreRecord) -> u64| self.files_stores.iter().map(of).fold(0, u64::saturating_add);
        scrape.gauge("files_keys", "Keys that have had files, deleted ones included", sum(|it| it.keys));
        let bytes = i64::try_from(sum(|it| it.bytes)).unwrap_or(i64::MAX);
        scrape.gauge("files_bytes", "Size of the last saves of all keys together", bytes);
        scrape.gauge(
            "files_unsaved",
            "Keys whose drone cannot save their files, or is lost",
            self.files_unsaved,
        );
        let help = "How often a key has gone on from its last save, without a lost drone's changes";
        scrape.counter("files_resumed", help, sum(|it| it.losses));
        let help =
            "Time since the last successful backup to a target, or else since the cluster learned of it";
        let ages = self.backups.iter().map(|backup| (&backup.target, backup.age_ms / 1000));
        scrape.gauges_by("target", "backup_age_seconds", help, ages);
        let drones = DRONE_STATES.map(|state| (state, self.drones.get(state).copied().unwrap_or(0)));
        let help = "Drones that have backends or were heard from within ten minutes";
        scrape.gauges_by("state", "drones", help, drones);
        scrape.gauges(
            "drone_heartbeat_age_seconds",
            "Time since the last sign of life of a drone; the fifty most silent ones",
            self.silent_s.into_iter().map(|(age_s, cluster, drone)| {
                (vec![("drone_cluster", cluster), ("drone", drone)], i64::try_from(age_s).unwrap_or(i64::MAX))
            }),
        );
        scrape.gauge(
            "leases_expiring",
            "Backends whose drone has been silent for longer than the renewal interval of their key",
            self.leases_expiring,
        );
    }
}

/// Reads the state's counts, or returns `None` on failure. Only one scrape at a time can block on the disk.
async fn state_counts(app: &App) -> Option<StateCounts> {
    let reading = app.metrics.reading_state.clone().try_lock_owned().ok()?;
    let local = app.store.local();
    let read = tokio::task::spawn_blocking(move || {
        let _reading = reading;
        StateCounts::read(&local.view, local.now_ms)
    });
    match tokio::time::timeout(STATE_DEADLINE, read).await {
        Ok(Ok(Ok(counts))) => Some(counts),
        Ok(Ok(Err(error))) => {
            tracing::warn!(%error, "failed to read the state's counts for metrics");
            None
        }
        Ok(Err(_)) | Err(_) => None,
    }
}

fn clocks(scrape: &mut Scrape, app: &App) {
    let (worst, faults) = app.clocks.worst();
    let help = "Millionths by which a drone's clock runs faster than this controller's; the worst ones";
    scrape.gauges_by("drone", "drone_clock_rate_error_ppm", help, worst);
    scrape.counter(
        "drone_clock_faults",
        "How often a drone's clock was found to run at a rate that leases don't allow for",
        faults,
    );
}

fn copies(scrape: &mut Scrape, app: &App) {
    if let Some(status) = app.copies.polled_status() {
        scrape.gauge(
            "files_copies",
            "Voters whose copy of the built-in store works and has every save",
            status.copies,
        );
        let voters = status.controllers.iter().filter(|copy| copy.voter).count();
        scrape.gauge(
            "files_copies_wanted",
            "Voters, each of which is to have a copy of the built-in store",
            voters,
        );
    }
    let Some(own) = app.copies.metrics() else { return };
    scrape.gauge(
        "files_copy_usable",
        "Whether this controller's copy takes new saves",
        u32::from(own.is_usable),
    );
    scrape.gauge("files_copy_bytes", "Size of the objects in this controller's copy", own.bytes);
    scrape.gauge(
        "files_copy_room_bytes",
        "How much more this controller's copy takes before it is full",
        own.room_bytes,
    );
    scrape.gauge(
        "files_copy_lacking_keys",
        "Keys whose saves this copy has still to check or fetch",
        own.lacking_keys,
    );
    let help = "Keys whose last save this copy cannot complete, because no controller has all of it";
    scrape.gauge("files_copy_lost_keys", help, own.lost_keys);
    scrape.gauge(
        "files_copy_damaged_objects",
        "Damaged objects in this copy that are not repaired yet",
        own.damaged_objects,
    );
    scrape.counter(
        "files_copy_repaired_objects",
        "Damaged objects that this copy has replaced",
        own.repaired_objects,
    );
    scrape.counter(
        "files_copy_fetched_objects",
        "Objects that this copy has lacked, and fetched from another",
        own.fetched_objects,
    );
    scrape.counter(
        "files_copy_fetched_bytes",
        "Size of the objects that this copy has fetched",
        own.fetched_bytes,
    );
}

pub fn routes() -> Vec<Route> {
    vec![
        Operation::get("/metrics", "getMetrics", "Get the metrics")
            .about("With `--protect-metrics` this requires the same permission as listing drones.")
            .answers_with("text/plain", of_type(Type::String), "Metrics in Prometheus format.")
            .common(&[401, 403, 500, 502, 503])
            .serve_openly(metrics),
    ]
}

async fn metrics(State(app): State<App>) -> Scrape {
    let mut scrape = Scrape::default();
    let status = app.store.status();
    let of_store = app.store.metrics();
    // Without a leader, omit the metrics from the state: it is stale, so all drones would look silent.
    let counts = async { if of_store.leader.is_some() { state_counts(&app).await } else { None } };
    let (counts, health) = tokio::join!(counts, for_scrape(&app));
    if let Some(counts) = counts {
        counts.show(&mut scrape);
    }
    if let Some((health, of_certificates)) = health {
        verdict(&mut scrape, &health);
        if let Some(of_certificates) = of_certificates {
            certificates(&mut scrape, of_certificates);
        }
    }
    app.metrics.register(&mut scrape.0);
    store(&mut scrape, of_store);
    members(&mut scrape, status.last_log, &status.members);
    no_leader(&mut scrape, status.no_leader.map(|why| why.cause));
    clocks(&mut scrape, &app);
    copies(&mut scrape, &app);
    let open = &app.open;
    let kinds = [
        &open.waiting_connects,
        &open.status_streams,
        &open.key_watches,
        &open.drone_sockets,
        &open.proxy_sockets,
        &open.dns_sockets,
    ];
    let help = "Open requests and sockets, of each kind that has a bound";
    scrape.gauges_by("kind", "open_requests", help, kinds.map(Slots::taken));
    let help = "The earliest expiry in the chain that is in use from a file, in seconds since 1970";
    scrape.gauges_by("file", "certificate_expiry_timestamp_seconds", help, app.settings.tls.expiries());
    scrape
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::drone_state::DRONE_SHOWN_MS;
    use crate::test_records;
    use holdfast_state::backends::BackendRecord;
    use holdfast_tables::codec::{FORMAT_LEVEL_MAX, encode};
    use holdfast_tables::{ClusterRecord, MemState, Table, Writes, row_keys};

    /// A cluster with the default lease and a two-hour ceiling, whose only drone was last seen at time 0.
    fn state(drone: DroneRecord, own_ttls_ms: &[Option<u64>]) -> View<MemState> {
        let cluster = ClusterRecord { max_ttl_ms: Some(7_200_000), ..test_records::cluster() };
        let heartbeat = Some(test_records::heartbeat(0, 1));
        let drone = DroneRecord { heartbeat, backend_count: own_ttls_ms.len() as u64, ..drone };
        let mut writes = Writes::new();
        let mut put = |table, key: &[u8], value| writes.insert((table, key.to_vec()), Some(value));
        put(Table::Meta, row_keys::FORMAT, FORMAT_LEVEL_MAX.to_be_bytes().to_vec());
        put(Table::Meta, row_keys::CLUSTER, encode(&cluster));
        put(Table::Drones, &row_keys::drone(DroneId(1)), encode(&drone));
        put(Table::DronesHeard, &row_keys::timed(0, &row_keys::drone(DroneId(1))), Vec::new());
        for (number, &ttl_ms) in own_ttls_ms.iter().enumerate() {
            let id = format!("ba-{number}");
            put(Table::Backends, id.as_bytes(), encode(&BackendRecord { ttl_ms, ..test_records::backend() }));
            put(
                Table::DroneBackends,
                &row_keys::drone_backend(DroneId(1), &id),
                9_u64.to_be_bytes().to_vec(),
            );
        }
        let mut state = MemState::default();
        state.commit(writes);
        View(state)
    }

    #[test]
    fn each_key_of_a_silent_drone_is_overdue_by_its_own_timeline() {
        let drone = DroneRecord { own_leases: true, ..test_records::drone() };
        let view = state(drone.clone(), &[Some(6_000), None, Some(7_200_000)]);
        for (now_ms, expiring, drone_is) in [
            (3_000, 0, "ready"),
            (3_001, 1, "ready"),
            (10_001, 2, "connecting"),
            (15_001, 2, "silent"),
            (1_200_000, 2, "silent"),
            (1_200_001, 3, "silent"),
        ] {
            let counts = StateCounts::read(&view, now_ms).unwrap();
            assert_eq!((counts.leases_expiring, counts.backends), (expiring, 3), "at {now_ms} ms");
            assert_eq!(counts.drones, [(drone_is, 1)].into(), "at {now_ms} ms");
        }
        assert!(StateCounts::read(&state(drone, &[]), DRONE_SHOWN_MS + 1).unwrap().drones.is_empty());
    }

    #[test]
    fn the_rarer_heartbeats_of_a_plane_drone_are_no_silence() {
        let view = state(DroneRecord { data_id: None, ..test_records::drone() }, &[None]);
        let expiring = |now_ms| StateCounts::read(&view, now_ms).unwrap().leases_expiring;
        assert_eq!([20_000, 20_001].map(expiring), [0, 1]);
    }
}
