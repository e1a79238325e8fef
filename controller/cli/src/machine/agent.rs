//! `holdfast machines renew`: the agent that maintains a machine. It renews certificates, tracks the
//! cluster's members, reports to every controller, and applies newer shared settings.

use super::layout::{Layout, MAX_TTL};
use super::record::{Machine, known_controllers};
use super::services::{self, Service, has_systemd};
use super::shared::{self, Applied, is_drone_stale};
use super::{members, plain, renew, self_checks};
use crate::common::{CliError, Out};
use futures::future::join_all;
use holdfast_api::machine::MachineRole;
use holdfast_api::machines::{MachineReport, ReportReceipt, SETTINGS_LEVEL, SettingsVersion};
use holdfast_client::{Client, RequestOptions};
use std::cell::{Cell, RefCell};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Interval between certificate checks, which send no request unless a renewal is due.
const CHECK_CERTIFICATES: Duration = Duration::from_secs(2);
/// Minimum interval between fetches of the member list. Large clusters use their longer report interval.
const MEMBERS_PAUSE: Duration = Duration::from_secs(2);
/// Report interval while settings are changing, and until a controller has set another interval.
const REPORT_SOON: Duration = Duration::from_secs(1);
const REPORT_MS_MAX: u64 = 3_000;
/// Allowance for a program being late to check its certificate files for changes.
const RELOAD_SLACK: Duration = Duration::from_secs(2);
/// How long reports stay frequent after new settings are applied, since a CA rotation's next step may follow.
const NEXT_STEP: Duration = Duration::from_secs(3);
const RELOAD_AGAIN: Duration = Duration::from_secs(30);

pub(crate) async fn run(
    layout: &Layout,
    watch: bool,
    options: &RequestOptions,
    out: &Out,
) -> Result<(), CliError> {
    let machine = &Machine::read_existing(layout)?;
    let agent = &Agent {
        layout,
        machine,
        options,
        client: RefCell::default(),
        renewal_failure: RefCell::default(),
        members_failure: RefCell::default(),
    };
    let mut reporter = Reporter { next_in: REPORT_SOON, ..Reporter::default() };
    let certificates = async || {
        let renewed = renew::certificates(layout, machine, options).await.map_err(plain);
        agent.renewal_failure.replace(renewed.as_ref().err().map(ToString::to_string));
        renewed
    };
    let controllers = async || -> Result<Vec<String>, CliError> {
        let (_, client) = agent.client(options)?;
        let urls = client.own_machine().await?.controllers;
        let stored = members::store(layout, &urls);
        agent.members_failure.replace(stored.as_ref().err().map(ToString::to_string));
        Ok(Vec::from_iter(stored?.then(|| format!("the controllers are now {}", urls.join(",")))))
    };
    if !watch {
        let mut done = [certificates().await?, controllers().await?].concat();
        match reporter.report(agent).await {
            Ok(lines) => done.extend(lines),
            // Only warn: a failed report must not hide that any due certificates were renewed.
            Err(error) => out.note(&format!("warning: {}", plain(error))),
        }
        let text = if done.is_empty() { "nothing is due".to_owned() } else { done.join("\n") };
        return out.result(&done, &text);
    }
    let check_in = Cell::new(CHECK_CERTIFICATES);
    let ask_in = Cell::new(MEMBERS_PAUSE);
    let report_in = Cell::new(REPORT_SOON);
    let report = async || {
        let done = reporter.report(agent).await;
        report_in.set(reporter.next_in);
        if !machine.has(MachineRole::Controller) {
            ask_in.set(reporter.next_in.max(MEMBERS_PAUSE));
        }
        done
    };
    // Run the loops concurrently, so that a request stuck on an expired certificate delays no other loop.
    tokio::select! {
        left = repeat(layout, &check_in, certificates, out) => left,
        left = repeat(layout, &ask_in, controllers, out) => left,
        left = repeat(layout, &report_in, report, out) => left,
    }
}

/// Runs `step` until the machine leaves the cluster. Logs its results, except for repeated failures.
async fn repeat(
    layout: &Layout,
    pause: &Cell<Duration>,
    mut step: impl AsyncFnMut() -> Result<Vec<String>, CliError>,
    out: &Out,
) -> Result<(), CliError> {
    let mut last_failure = None;
    while Machine::read(layout)?.is_some() {
        let failure = match step().await {
            Ok(done) => {
                done.iter().for_each(|line| out.note(line));
                None
            }
            Err(error) => Some(plain(error).to_string()),
        };
        if failure != last_failure
            && let Some(failure) = &failure
        {
            out.note(&format!("warning: {failure}; trying again"));
        }
        last_failure = failure;
        sleep(pause.get()).await;
    }
    Ok(())
}

struct Agent<'a> {
    layout: &'a Layout,
    machine: &'a Machine,
    options: &'a RequestOptions,
    /// The client, cached to reuse its connections, with the URLs for which it was built.
    client: RefCell<Option<(Vec<String>, Client)>>,
    renewal_failure: RefCell<Option<String>>,
    members_failure: RefCell<Option<String>>,
}

impl Agent<'_> {
    /// Returns the known controllers' URLs, and a client for them with `options`.
    fn client(&self, options: &RequestOptions) -> Result<(Vec<String>, Client), CliError> {
        let urls = known_controllers(self.layout)?;
        let client = match self.client.take() {
            Some((known, client)) if known == urls => client.with_options(options.clone()),
            _ => self.machine.client_of(&urls, self.layout, options)?,
        };
        Ok(self.client.borrow_mut().insert((urls, client)).clone())
    }
}

#[derive(Default)]
struct Reporter {
    /// The error from the last attempt to apply newer settings or to reload the drone.
    update_failure: Option<String>,
    /// Whether the last check found problems. A first bad check is not reported: a program may be restarting.
    had_problems: bool,
    /// The applied settings version, and the time since which all files have matched it.
    complete_since: Option<(SettingsVersion, Instant)>,
    reloaded_at: Option<Instant>,
    next_in: Duration,
}

impl Reporter {
    /// Reports to each controller, and acts on the responses. Fails if none responds.
    async fn report(&mut self, agent: &Agent<'_>) -> Result<Vec<String>, CliError> {
        let applied = Applied::read(agent.layout)?;
        let report = self.check(agent, applied.clone().unwrap_or_default()).await;
        let options = RequestOptions { attempt_ms: REPORT_MS_MAX, ..agent.options.clone() };
        let (urls, client) = agent.client(&options)?;
        let sent =
            join_all(urls.iter().map(async |url| Ok((url, client.report_at(url, &report).await?)))).await;
        let (receipts, failures): (Vec<Result<_, CliError>>, Vec<_>) =
            sent.into_iter().partition(Result::is_ok);
        let Some((url, receipt)) = receipts.into_iter().flatten().max_by_key(|(_, receipt)| receipt.settings)
        else {
            return failures.into_iter().find_map(Result::err).map_or(Ok(Vec::new()), Err);
        };
        let is_behind = applied
            .is_none_or(|applied| (applied.version, applied.level) < (receipt.settings, SETTINGS_LEVEL));
        let is_recent = !report.is_applied || self.applied_for().is_some_and(|time| time < NEXT_STEP);
        let is_settling = is_behind || (is_recent && report.problems.is_empty());
        self.next_in = Duration::from_millis(receipt.next_in_ms).max(REPORT_SOON);
        let updated = self.update(agent, &client, url, &receipt, is_behind).await.map_err(plain);
        if is_settling && updated.is_ok() {
            self.next_in = REPORT_SOON;
        }
        self.update_failure = updated.as_ref().err().map(ToString::to_string);
        updated
    }

    /// Returns how long the programs have used the current settings, or `None` if they may not have reloaded.
    fn applied_for(&self) -> Option<Duration> {
        let (_, since) = self.complete_since?;
        since.elapsed().checked_sub(holdfast_tls::reload_interval() + RELOAD_SLACK)
    }

    async fn check(&mut self, agent: &Agent<'_>, applied: Applied) -> MachineReport {
        let Agent { layout, machine, .. } = *agent;
        let checked = self_checks::run(layout, machine, &applied.domains).await;
        let mut report = checked.unwrap_or_else(|error| MachineReport {
            problems: vec![error.to_string()],
            ..MachineReport::default()
        });
        let unstored = agent.members_failure.borrow().clone();
        report.problems.extend(unstored.map(|why| format!("it cannot store the controllers' URLs: {why}")));
        let renewal = agent.renewal_failure.borrow().clone();
        report.problems.extend(renewal.map(|why| format!("it cannot renew a certificate: {why}")));
        let unapplied = self.update_failure.as_ref();
        report.problems.extend(unapplied.map(|why| format!("it cannot apply new settings: {why}")));
        let is_stale = is_drone_stale(layout).unwrap_or(true);
        if is_stale {
            report.problems.push(
                "its drone still has its old settings, and must be reloaded (SIGHUP); if that fails, its log says why"
                    .to_owned(),
            );
        }
        if !std::mem::replace(&mut self.had_problems, !report.problems.is_empty()) {
            report.problems.clear();
        }

        let is_current = |purpose| renew::is_current(layout, machine, purpose).unwrap_or(false);
        let is_complete = !is_stale && renew::purposes(machine).all(is_current);
        let since = self.complete_since.filter(|(version, _)| *version == applied.version);
        self.complete_since = is_complete.then(|| since.unwrap_or((applied.version, Instant::now())));
        report.settings = applied.version;
        report.settings_level = SETTINGS_LEVEL;
        report.is_applied = self.applied_for().is_some();
        report
    }

    async fn update(
        &mut self,
        agent: &Agent<'_>,
        client: &Client,
        url: &str,
        receipt: &ReportReceipt,
        is_behind: bool,
    ) -> Result<Vec<String>, CliError> {
        let layout = agent.layout;
        let mut done = Vec::new();
        let notes_ttl =
            agent.machine.has(MachineRole::Controller) && noted_max_ttl_ms(layout) < Some(receipt.max_ttl_ms);
        let new = if is_behind { Some(client.shared_settings_at(url).await?) } else { None };
        // If `init`, `join` or `leave` holds the lock, skip the update until the next report.
        if (notes_ttl || new.is_some())
            && let Ok(_lock) = layout.lock()
            && Machine::read(layout)?.is_some()
        {
            if notes_ttl {
                layout.write(MAX_TTL, &format!("{}ms\n", receipt.max_ttl_ms))?;
            }
            if let Some(new) = new.filter(|new| new.settings.version >= receipt.settings) {
                done.push(format!("the shared settings are now of version {}", new.settings.version.number));
                shared::apply(layout, new)?;
                self.reloaded_at = None;
            }
        }
        if has_systemd(layout)
            && is_drone_stale(layout)?
            && self.reloaded_at.is_none_or(|at| at.elapsed() >= RELOAD_AGAIN)
            && services::is_active(Service::Drone).await
        {
            self.reloaded_at = Some(Instant::now());
            shared::reload_drone(layout).await?;
            done.push("the drone is reloaded".to_owned());
        }
        Ok(done)
    }
}

/// Returns the highest `--max-ttl` of the cluster that this controller's machine has recorded.
pub(crate) fn noted_max_ttl_ms(layout: &Layout) -> Option<u64> {
    layout.read(MAX_TTL).ok()??.trim().strip_suffix("ms")?.parse().ok()
}
