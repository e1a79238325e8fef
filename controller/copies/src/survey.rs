//! Polls all members for reports on their replicas, for the status and to gate changes of the voters.

use crate::error::{ReplicaError, Result, reasons};
use crate::quorum::Quorum;
use crate::wire::{Reply, Report, Request};
use bytes::Bytes;
use futures::future::join_all;
use holdfast_api::files_copies::{CopyStatus, FilesStatus};
use holdfast_state::files::{CopyReads, ReplicasRecord};
use holdfast_types::files::{ReplicaId, Voters};
use holdfast_types::text::count;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The shorter poll interval while a caller is waiting for the replicas.
const EAGER_INTERVAL: Duration = Duration::from_millis(100);
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
const VERIFY_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum age of a report that counts towards a change of the voters.
const REPORT_AGE_MAX: Duration = Duration::from_secs(3);
/// How many polls a replica may lag before it counts as behind.
const LAG_POLLS: usize = 5;
/// How long an exact status waits for the latest saves to reach every replica.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a pending change of the voters is remembered after it was last requested.
const WAIT_FORGOTTEN_AFTER: Duration = Duration::from_secs(15);

pub(crate) type Reports = BTreeMap<u64, Result<Report, String>>;

/// A requested change of the voters that is waiting for the replicas.
struct Wait {
    present: Vec<Vec<u64>>,
    next: Vec<u64>,
    wanted: u64,
    requested_at: Instant,
}

#[derive(Default)]
struct SurveyState {
    /// The reports of the last poll, with the time at which it began.
    reports: Option<(Instant, Reports)>,
    /// The time of each recent poll, and the log index that a replica had to reach to be complete then.
    required: VecDeque<(Instant, u64)>,
    waits: Vec<Wait>,
}

pub(crate) struct Survey {
    quorum: Arc<Quorum>,
    surveyed: Mutex<SurveyState>,
    eager: Notify,
}

impl Survey {
    pub fn new(quorum: Arc<Quorum>) -> Self {
        Self { quorum, surveyed: Mutex::default(), eager: Notify::new() }
    }

    /// Returns the record of the replicas, if the built-in store is in use or is being filled with saves.
    pub fn record(&self) -> Result<Option<ReplicasRecord>> {
        let raft = &self.quorum.peers.raft;
        if raft.view().has_left_built_in_store()? {
            return Ok(None);
        }
        let record = raft.view().copies()?;
        let is_kept = record.voters.directories.keys().any(|member| record.voters.contains(*member));
        Ok((is_kept && (record.last_save_index > 0 || raft.epoch()?.is_some())).then_some(record))
    }

    pub async fn run(&self) {
        loop {
            if let Ok(Some(record)) = self.record() {
                let began = Instant::now();
                let reports = self.poll_reports().await.unwrap_or_default();
                let mut surveyed = self.surveyed.lock();
                surveyed.reports = Some((began, reports));
                if surveyed.required.back().is_none_or(|(at, _)| at.elapsed() >= POLL_INTERVAL) {
                    surveyed.required.push_back((began, record.last_index()));
                }
                if surveyed.required.len() > LAG_POLLS {
                    surveyed.required.pop_front();
                }
            }
            sleep(EAGER_INTERVAL).await;
            let _ = timeout(POLL_INTERVAL - EAGER_INTERVAL, self.eager.notified()).await;
        }
    }

    async fn broadcast(&self, request: Request, limit: Duration) -> Result<BTreeMap<u64, Result<Reply>>> {
        let send = async |member| {
            let reply = timeout(limit, self.quorum.request(member, request.clone(), Bytes::new())).await;
            let reply = reply.unwrap_or_else(|_| Err(ReplicaError::silent()));
            (member, reply.map(|(reply, _)| reply))
        };
        Ok(join_all(self.quorum.peers.raft.members()?.into_iter().map(send)).await.into_iter().collect())
    }

    pub async fn poll_reports(&self) -> Result<Reports> {
        self.quorum.check_formed()?;
        let report = |reply: Result<Reply>| match reply {
            Ok(Reply::Report(report)) => Ok(*report),
            Ok(_) => Err("its reply is of another kind".to_owned()),
            Err(error) => Err(error.to_string()),
        };
        let replies = self.broadcast(Request::Report, REPORT_TIMEOUT).await?;
        Ok(replies.into_iter().map(|(member, reply)| (member, report(reply))).collect())
    }

    fn can_verify(&self) -> Result<bool> {
        Ok(self.quorum.peers.raft.epoch()?.is_some())
    }

    pub async fn scrub_now(&self) -> Result<()> {
        if !self.can_verify()? {
            let why = "only a cluster that owns the built-in store can verify its copies; see `holdfast files status`";
            return Err(ReplicaError::Failed(why.to_owned()));
        }
        let replies = self.broadcast(Request::Verify, VERIFY_TIMEOUT).await?;
        let failed =
            reasons(replies.iter().filter_map(|(member, reply)| Some((member, reply.as_ref().err()?))));
        if failed.is_empty() {
            Ok(())
        } else {
            Err(ReplicaError::Failed(format!("not every copy can be verified ({failed})")))
        }
    }

    /// Like [`Self::settled_status`], but adds each replica's progress in verifying its objects.
    pub async fn exact_status(&self) -> Result<FilesStatus> {
        // Poll the scrubs first, so that the status has all findings of any scrub that is shown as finished.
        let scrubs = match self.can_verify()? {
            true => self.broadcast(Request::ScrubReport, REPORT_TIMEOUT).await?,
            false => BTreeMap::new(),
        };
        let mut status = self.settled_status().await?;
        for copy in &mut status.controllers {
            match scrubs.get(&copy.member) {
                Some(Ok(Reply::ScrubReport { is_verifying, repaired_objects })) => {
                    copy.verifying = *is_verifying;
                    copy.repaired_objects = *repaired_objects;
                }
                // The replica gave no scrub report. Show it as still verifying, unless it has a problem.
                Some(_) => copy.verifying = copy.problem.is_none(),
                None => {}
            }
        }
        Ok(status)
    }

    /// Returns the status. A replica counts as complete only if it has every save in this node's Raft state.
    async fn settled_status(&self) -> Result<FilesStatus> {
        let raft = &self.quorum.peers.raft;
        let wanted = raft.view().copies()?.last_index();
        let began = Instant::now();
        loop {
            let mut voters = raft.view().copies()?.voters;
            if voters.sets.is_empty() {
                voters.sets = raft.voters()?;
            }
            let status = status(&voters, wanted, &self.poll_reports().await?);
            let may_settle = |copy: &CopyStatus| !copy.complete && copy.problem.is_none();
            if began.elapsed() >= SETTLE_TIMEOUT || !status.controllers.iter().any(may_settle) {
                return Ok(FilesStatus {
                    in_use: self.record()?.is_some() && raft.epoch()?.is_some(),
                    ..status
                });
            }
            sleep(EAGER_INTERVAL).await;
        }
    }

    /// Builds the status from `reports` or the last poll. A replica a few seconds behind counts as complete.
    pub fn recent_status(&self, reports: Option<Reports>) -> Option<FilesStatus> {
        let record = self.record().ok()??;
        let surveyed = self.surveyed.lock();
        let wanted = if surveyed.required.len() == LAG_POLLS { surveyed.required[0].1 } else { 0 };
        Some(status(&record.voters, wanted, reports.as_ref().or(surveyed.reports.as_ref().map(|it| &it.1))?))
    }

    /// Returns why promoting or removing `member` must wait, if it must. `next` is the resulting voter set.
    /// Uses the reports of the last background poll, and sends no request itself.
    pub fn objection(&self, member: u64, next: &[u64]) -> Result<Option<String>> {
        let now_ms = self.quorum.peers.raft.cluster_time_ms();
        let Some(record) = self.record()? else { return Ok(None) };
        if record.accepted_loss.is_some_and(|(accepted, until_ms)| accepted == member && now_ms < until_ms) {
            return Ok(None);
        }
        let voters = &record.voters;
        let differs_by_member =
            |set: &[u64]| set.iter().filter(|it| **it != member).eq(next.iter().filter(|it| **it != member));
        if !matches!(&voters.sets[..], [present] if differs_by_member(present)) {
            return Ok(Some("the last change of the voters is not applied yet".to_owned()));
        }
        let SurveyState { reports, waits, .. } = &mut *self.surveyed.lock();
        waits
            .retain(|wait| wait.present == voters.sets && wait.requested_at.elapsed() < WAIT_FORGOTTEN_AFTER);
        let earlier = waits.extract_if(.., |wait| wait.next == next).next();
        let wanted = earlier.map_or(record.last_index(), |wait| wait.wanted);
        waits.push(Wait {
            present: voters.sets.clone(),
            next: next.to_vec(),
            wanted,
            requested_at: Instant::now(),
        });
        let none = Reports::new();
        let reports =
            reports.as_ref().filter(|(at, _)| at.elapsed() < REPORT_AGE_MAX).map_or(&none, |it| &it.1);
        let complete = |(&member, report): (&u64, &Result<Report, String>)| {
            let report = report.as_ref().ok()?;
            Some((ReplicaId { member, directory: report.directory? }, report.progress.complete))
        };
        if voters.may_become(next, wanted, &reports.iter().filter_map(complete).collect::<Vec<_>>()) {
            return Ok(None);
        }
        self.eager.notify_one();
        let copies = status(voters, wanted, reports).controllers;
        let behind =
            copies.iter().filter(|copy| (copy.voter || next.contains(&copy.member)) && !copy.complete);
        let behind: Vec<String> =
            behind.map(|copy| format!("controller {}: {}", copy.member, shortfall(copy))).collect();
        let behind = if behind.is_empty() { "they are being asked".to_owned() } else { behind.join("; ") };
        Ok(Some(format!("too few of the voters have all saved files so far ({behind})")))
    }
}

pub fn shortfall(copy: &CopyStatus) -> String {
    match &copy.problem {
        Some(problem) => problem.clone(),
        None if copy.damaged_objects > 0 => {
            format!("it has {}", count(copy.damaged_objects, "damaged object"))
        }
        None if copy.lacking_keys == 0 => "it is checking its files, or catching up with the log".to_owned(),
        None => format!(
            "it has {} MiB, and is still fetching {} of {} MiB",
            copy.bytes >> 20,
            count(copy.lacking_keys, "key"),
            copy.lacking_bytes >> 20
        ),
    }
}

fn status(voters: &Voters, wanted: u64, reports: &Reports) -> FilesStatus {
    let copy = |(&member, report): (&u64, &Result<Report, String>)| {
        let voter = voters.contains(member);
        let report = match report {
            Ok(report) => report,
            Err(why) => {
                return CopyStatus { member, voter, problem: Some(why.clone()), ..CopyStatus::default() };
            }
        };
        let is_known =
            report.directory.is_some_and(|directory| voters.knows(ReplicaId { member, directory }));
        let has_all = is_known && report.progress.complete >= wanted.max(1);
        let lacks_checksums = report.directory.is_some() && !report.has_checksums;
        CopyStatus {
            member,
            voter,
            complete: has_all && report.problem.is_none() && report.damaged_objects == 0,
            bytes: report.bytes,
            room_bytes: report.room_bytes,
            // Hide the backlog of a replica that has reached `wanted`: with frequent saves it is never empty.
            lacking_keys: if has_all { 0 } else { report.progress.lacking_keys },
            lacking_bytes: if has_all { 0 } else { report.progress.lacking_bytes },
            damaged_objects: report.damaged_objects,
            lost_keys: report.progress.lost_keys,
            lost: report.progress.lost.clone(),
            problem: report.problem.clone(),
            note: lacks_checksums.then(|| {
                "its file system has no extended attributes, so it cannot notice or repair damage".to_owned()
            }),
            ..CopyStatus::default()
        }
    };
    let controllers: Vec<CopyStatus> = reports.iter().map(copy).collect();
    let copies = controllers.iter().filter(|copy| copy.voter && copy.complete).count() as u64;
    FilesStatus { in_use: true, copies, controllers }
}
