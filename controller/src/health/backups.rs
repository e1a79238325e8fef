//! Judges the age and the result of backups.

use holdfast_api::files_backups::BackupStatus;
use holdfast_api::health::{Finding, FindingKind as Kind, Health};
use holdfast_api::time::WallTime;
use holdfast_state::files::BackupsRecord;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
/// Age at which an hourly scheduled backup is overdue. It allows for one missed run.
const SCHEDULED_AGE_MS_MAX: u64 = 3 * HOUR_MS;
/// Age at which an unscheduled backup is overdue, assuming at least one a day.
const AGE_MS_MAX: u64 = 26 * HOUR_MS;

pub fn statuses(record: BackupsRecord, now: WallTime) -> Vec<BackupStatus> {
    let mut all = Vec::new();
    for (url, target) in record.targets {
        let scheduled = record.scheduled.as_ref() == Some(&url);
        let age_ms_max = if scheduled { SCHEDULED_AGE_MS_MAX } else { AGE_MS_MAX };
        // Use the absolute difference, so that a timestamp in the future cannot keep a backup fresh.
        let age_ms = now.wall_ms().abs_diff(target.since_wall_ms);
        all.push(BackupStatus {
            target: url,
            scheduled,
            has_succeeded: target.has_succeeded,
            age_ms,
            overdue: age_ms > age_ms_max,
            failure: target.failure,
            keep_ms: target.keep_ms,
        });
    }
    all
}

/// Reports failed and overdue backups. A target without a schedule may be a one-off or a typo. So a failed
/// backup to it is a problem only if an earlier one succeeded, and an overdue backup only if the target has a
/// retention period.
pub fn judge(record: BackupsRecord, now: WallTime) -> Health {
    let mut problems = Vec::new();
    let mut notes = Vec::new();
    for backup in statuses(record, now) {
        let target = &backup.target;
        let age = match backup.age_ms / HOUR_MS {
            0..2 => format!("{} min", backup.age_ms / MINUTE_MS),
            hours @ 2..48 => format!("{hours} hours"),
            hours => format!("{} days", hours / 24),
        };
        let last = if backup.has_succeeded {
            format!("the last good backup to {target} is {age} old")
        } else {
            format!("no backup to {target} has succeeded yet, after {age}")
        };
        let advice = format!(
            "see `systemctl status holdfast-backup.timer holdfast-backup`; if that target gets no more backups, run \
             `holdfast files status --forget-backup {target}`"
        );
        let failure = backup.failure.as_ref().map(|why| format!(", and the last run has failed ({why})"));
        let message = last + &failure.unwrap_or_default();
        if backup.failure.is_some() && (backup.scheduled || backup.has_succeeded) {
            problems.push(Finding::of(Kind::BackupFailed, message).with_advice(advice));
        } else if backup.overdue && (backup.scheduled || backup.keep_ms.is_some()) {
            problems.push(Finding::of(Kind::BackupOverdue, message).with_advice(advice));
        } else {
            notes.push(Finding::of(Kind::BackupAge, message));
        }
    }
    Health::new(super::first_of_each_kind(problems), super::first_of_each_kind(notes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_state::files::BackupChange;

    fn problems(record: &BackupsRecord, hours: u64) -> Vec<String> {
        let health = judge(record.clone(), WallTime::from_ms(hours * HOUR_MS));
        health.problems.into_iter().map(|problem| problem.message).collect()
    }

    #[test]
    fn a_backup_that_never_runs_or_never_ends_becomes_overdue() {
        let mut record = BackupsRecord::default();
        record.change("hourly", 0, &BackupChange::Scheduled);
        record.change("other", 0, &BackupChange::Succeeded { keep_ms: Some(1) });
        assert!(problems(&record, 3).is_empty());
        assert_eq!(problems(&record, 4), ["no backup to hourly has succeeded yet, after 4 hours"]);
        record.change("other", 26 * HOUR_MS, &BackupChange::Started);
        assert_eq!(problems(&record, 27).len(), 2);
    }

    #[test]
    fn a_failed_backup_is_a_problem_until_one_to_the_same_target_succeeds() {
        let succeeded = BackupChange::Succeeded { keep_ms: None };
        let mut record = BackupsRecord::default();
        record.change("a", 0, &succeeded);
        record.change("a", 1, &BackupChange::Failed("denied".into()));
        record.change("a", 2, &BackupChange::Started);
        record.change("b", 3, &succeeded);
        assert_eq!(
            problems(&record, 1),
            ["the last good backup to a is 60 min old, and the last run has failed (denied)"]
        );
        record.change("a", HOUR_MS, &succeeded);
        assert!(problems(&record, 1).is_empty());
    }

    #[test]
    fn a_single_backup_and_a_mistyped_target_are_never_a_problem() {
        let mut record = BackupsRecord::default();
        record.change("once", 0, &BackupChange::Succeeded { keep_ms: None });
        record.change("typo", 0, &BackupChange::Failed("no such bucket".into()));
        assert!(problems(&record, 1_000).is_empty());
        record.change("typo", 0, &BackupChange::Scheduled);
        assert_eq!(problems(&record, 0).len(), 1);
    }
}
