//! How the golden scripts write down records and outcomes.

use holdfast_keys::{KeyChange, KeyEventRecord, KeyHolder, KeyRecord};
use holdfast_state::backends::{
    ActionRecord, BackendRecord, DroneRecord, PendingAction, Presence, SpawnTarget,
};
use holdfast_state::entry::{Holder, Outcome, Wakeup};
use holdfast_state::kept::KeyRules;
use holdfast_tables::{ReadState, StateError, Table, Writes, row_keys};
use holdfast_types::files::{FilesRecord, Generation, Save, SaveFormat};
use holdfast_types::{BackendState, DroneId};
use std::collections::BTreeMap;
use std::fmt::Write as _;

pub fn seconds(ms: u64) -> String {
    if ms.is_multiple_of(1000) {
        format!("{}s", ms / 1000)
    } else {
        format!("{}.{:03}s", ms / 1000, ms % 1000)
    }
}

pub fn show_pair(key: &[u8]) -> String {
    match row_keys::split_pair(key) {
        Some(("", name)) => name.to_owned(),
        Some((namespace, name)) => format!("{}/{name}", namespace.trim_start_matches(char::is_control)),
        None => format!("{key:?}"),
    }
}

pub fn show_key(name: &[u8], key: &KeyRecord) -> String {
    let tag = if key.tag.is_empty() { String::new() } else { format!(" tag={}", key.tag) };
    let renew = match (key.is_stopped, key.allow_renew) {
        (true, _) => " stopped",
        (false, true) => "",
        (false, false) => " renewal=prevented",
    };
    let managed = if key.is_managed { " managed" } else { "" };
    let holder = match &key.holder {
        KeyHolder::Backend { id, drone_id } => format!("backend={id} drone={drone_id}"),
        KeyHolder::Program { name, .. } => format!("program={name}"),
    };
    let indexed =
        if key.is_paged() { "paged".to_owned() } else { format!("indexed={}", seconds(key.indexed_at_ms)) };
    format!(
        "{}{tag} {holder} token={} expires={} {indexed}{managed}{renew}",
        show_pair(name),
        key.token,
        seconds(key.expires_at_ms)
    )
}

pub fn show_rules(name: &[u8], rules: &KeyRules) -> String {
    let mut out = show_pair(name);
    if let Some(keep) = &rules.keep {
        let due = keep.due.map_or("held".to_owned(), |due| format!("due={}", seconds(due.at_ms)));
        write!(out, " kept by {} {due} quick_ends={}", keep.template, keep.quick_ends).unwrap();
    }
    if rules.is_by_alarm {
        out.push_str(" for its alarm");
    }
    out + if rules.is_suspended { " suspended" } else { "" }
}

fn show_state(state: &BackendState) -> String {
    match state {
        BackendState::Terminated { reason: Some(reason), .. } => format!("terminated({reason:?})"),
        other => other.status().to_string(),
    }
}

pub fn show_backend(id: &[u8], backend: &BackendRecord) -> String {
    let history: Vec<String> =
        backend.history.iter().map(|(at, state)| format!("{}@{}", show_state(state), seconds(*at))).collect();
    let mut out = format!(
        "{} key={} drone={} token={} {}",
        String::from_utf8_lossy(id),
        show_pair(&row_keys::key(backend.key.as_name())),
        backend.drone.name,
        backend.token,
        history.join(" ")
    );
    if let Some(template) = &backend.template {
        write!(out, " template={}@{}", template.name, template.version).unwrap();
    }
    match backend.drone.presence {
        Presence::Expected => {}
        Presence::Doubtful => out.push_str(" doubtful"),
        Presence::Leaving => out.push_str(" leaving"),
    }
    if backend.drone.spawn_repeated {
        out.push_str(" sent twice");
    }
    if let Some((kind, reason)) = backend.termination_asked {
        let as_idle = if backend.ends_as_idle { " if still idle" } else { "" };
        write!(out, " asked={kind:?}/{reason:?}{as_idle}").unwrap();
    }
    if let Some(at) = backend.limits.lifetime_ends_at_ms {
        write!(out, " ends={}", seconds(at)).unwrap();
    }
    if let Some(activity) = &backend.activity {
        match activity.idle_since_ms {
            Some(at) => write!(out, " idle since {}", seconds(at)).unwrap(),
            None if activity.incarnation.is_empty() => {}
            None => out.push_str(" busy"),
        }
        if let Some(at) = activity.kept_alive_at_ms {
            write!(out, " kept alive at {}", seconds(at)).unwrap();
        }
    }
    if !backend.access.revocations.is_empty() {
        let users = backend.access.revocations.iter().map(|of| format!("{}@{}", of.user, of.index));
        write!(out, " revoked={:?}", users.collect::<Vec<_>>()).unwrap();
    }
    out
}

pub fn show_drone(id: &[u8], drone: &DroneRecord) -> String {
    let heartbeat = drone.heartbeat.map_or("none".to_owned(), |h| {
        format!("{} term={} local={}s", seconds(h.at_ms), h.term, h.local_time_ms / 1000)
    });
    let mut draining = drone.draining.to_string();
    if let Some(at) = drone.drain_deadline_ms {
        write!(draining, " until {}", seconds(at)).unwrap();
    }
    if drone.stopping {
        draining.push_str(" stopping");
    }
    if !drone.session.is_listed {
        draining.push_str(" unlisted");
    }
    format!(
        "{} {} pool={:?} incarnation={} session={} backends={} draining={draining} heartbeat={heartbeat}",
        row_keys::split_drone(id).unwrap_or(DroneId(-1)),
        drone.name,
        drone.pool,
        drone.incarnation,
        drone.session.id,
        drone.backend_count,
    )
}

/// `from` is from when the lease counts, if it is not the heartbeat of the acquisition.
pub fn show_action(record: &ActionRecord, from: Option<i64>) -> String {
    match &record.action {
        PendingAction::Spawn { target, local_time_ms, heartbeat_at_ms, lease, token, .. } => {
            let deadlines = lease.deadlines(from.unwrap_or(*local_time_ms));
            let target = match target {
                SpawnTarget::Incarnation(incarnation) => format!("incarnation={incarnation}"),
                SpawnTarget::Session { session, address } if address.is_empty() => {
                    format!("session={session}")
                }
                SpawnTarget::Session { session, address } => format!("session={session}@{address}"),
            };
            format!(
                "spawn {} token={token} {target} heartbeat_at={} local soft={}s hard={}s",
                record.backend_id,
                seconds(*heartbeat_at_ms),
                deadlines.soft_terminate_at / 1000,
                deadlines.hard_terminate_at / 1000,
            )
        }
        PendingAction::Terminate { kind, reason } => {
            format!("terminate {} {kind:?} {reason:?}", record.backend_id)
        }
    }
}

fn show_holder(holder: &Holder) -> String {
    let asked = holder.termination_asked.map_or(String::new(), |kind| format!(" asked={kind:?}"));
    format!(
        "{} on {} token={} {}{asked}",
        holder.backend_id,
        holder.drone,
        holder.token,
        show_state(&holder.state)
    )
}

pub fn show_outcome(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Acquired(holder) => format!("acquired {}", show_holder(holder)),
        Outcome::Found(holder) => format!("found {}", show_holder(holder)),
        Outcome::Leaving(holder) => format!("leaving {}", show_holder(holder)),
        Outcome::Refused(refusal) => format!("refused: {refusal}"),
        Outcome::Locked { token, lease } => format!("locked token={token} {lease}"),
        Outcome::Files(verdict, record) => format!("{verdict:?}: {}", show_files(record)),
        other => format!("{other:?}"),
    }
}

fn show_save(save: Option<Save>) -> String {
    save.map_or("nothing".to_owned(), |save| format!("{}({:?})", save.id, save.kind))
}

pub fn show_files(record: &FilesRecord) -> String {
    let Generation { epoch, token } = record.generation;
    let state = if record.is_open { "open" } else { "closed" };
    let mut out = format!("{state} generation={epoch}-{token} head={}", show_save(record.head));
    if let Some(home) = &record.home {
        write!(out, " home={}", home.drone).unwrap();
    }
    if record.abandoned.token > 0 {
        write!(out, " abandoned={}-{}", record.abandoned.epoch, record.abandoned.token).unwrap();
    }
    if record.needs_marker {
        out.push_str(" needs a marker");
    }
    if record.format == SaveFormat::V2 {
        out.push_str(" format 2");
    }
    for name in record.checkpoints.saves.keys() {
        write!(out, " pins {name}").unwrap();
    }
    if let Some(pause) = record.checkpoints.pause {
        write!(out, " paused by {} until {}", pause.token, seconds(pause.until_ms)).unwrap();
    }
    if record.is_damaged {
        out.push_str(" damaged");
    }
    if let Some(save_problem) = &record.save_problem {
        write!(out, " trouble={:?}", save_problem.kind).unwrap();
        if let Some((token, since_ms)) = save_problem.claim {
            write!(out, " claimed by {token} since {}", seconds(since_ms)).unwrap();
        }
    }
    if let Some(loss) = &record.loss {
        write!(out, " lost {} at {}", loss.drone, seconds(loss.at_ms)).unwrap();
    }
    out
}

pub fn show_key_event(event: &KeyEventRecord) -> String {
    let KeyEventRecord { at: (index, number), time_ms, namespace, name, token, change } = event;
    let change = match change {
        KeyChange::Acquired { tag, holder } => {
            let holder = match holder {
                KeyHolder::Backend { id, drone_id } => format!("backend={id} drone={drone_id}"),
                KeyHolder::Program { name, .. } => format!("program={name}"),
            };
            format!("acquired {holder} tag={tag:?}")
        }
        KeyChange::Released => "released".to_owned(),
        KeyChange::Expired => "expired".to_owned(),
        KeyChange::LockEnded { holder, acquired_at_ms, end, .. } => {
            format!("{end:?} program={holder} since={}", seconds(*acquired_at_ms))
        }
        KeyChange::FilesResumed { drone, from } => {
            format!("resumed without {drone} from {}", show_save(*from))
        }
    };
    let key = show_pair(&row_keys::pair(namespace, name));
    format!("#{index}.{number} {} {key} token={token} {change}", seconds(*time_ms))
}

pub fn show_wakeup(wakeup: &Wakeup) -> String {
    match wakeup {
        Wakeup::Actions { drone_id } => format!("actions of {drone_id}"),
        Wakeup::Backend { backend_id } => backend_id.clone(),
        Wakeup::KeyFreed { namespace, name } => {
            format!("{} freed", show_pair(&row_keys::pair(namespace, name)))
        }
        Wakeup::KeyEvents => "key events".to_owned(),
        Wakeup::Renewed(renewal) => format!("{:?} renewed", renewal.key),
        Wakeup::SessionClosed { drone_id } => format!("session of {drone_id} closed"),
        Wakeup::Session { drone_id, session } => format!("session {session} of {drone_id}"),
        Wakeup::AccessTokens => "access tokens".to_owned(),
        Wakeup::Tls => "certificates".to_owned(),
        Wakeup::Addresses => "addresses".to_owned(),
        Wakeup::Formed => "formed".to_owned(),
        Wakeup::Everything => "everything".to_owned(),
    }
}

/// How many records of each table are new, changed or gone. Progress changes always and is left out.
pub fn show_writes(before: &impl ReadState, writes: &Writes) -> Result<String, StateError> {
    let mut counts: BTreeMap<(Table, char), usize> = BTreeMap::new();
    for ((table, key), value) in writes {
        if *table == Table::Meta && key == row_keys::PROGRESS {
            continue;
        }
        let sign = match (before.get(*table, key)?, value) {
            (None, Some(_)) => '+',
            (Some(old), Some(new)) if old == *new => '=',
            (Some(_), Some(_)) => '~',
            (Some(_), None) => '-',
            (None, None) => continue,
        };
        *counts.entry((*table, sign)).or_default() += 1;
    }
    if counts.is_empty() {
        return Ok("nothing".to_owned());
    }
    let parts: Vec<String> =
        counts.iter().map(|((table, sign), n)| format!("{}{sign}{n}", table.name())).collect();
    Ok(parts.join(" "))
}
