//! Golden scripts: each file in `scripts/` is a rule of keys, named as a sentence. After a deliberate change run with
//! `UPDATE_GOLDENFILES=1` and read the difference. A command in parentheses prints nothing.
//!
//! | log entries | |
//! | --- | --- |
//! | `start KEY BACKEND DRONE [ttl=]`, `end KEY`, `disown KEY` | see [`crate::toy_platform`] |
//! | `lock KEY HOLDER [ttl= claim= attempt=]`, `withdraw KEY claim=` or `attempt=` | |
//! | `renew_lock KEY TOKEN`, `unlock KEY TOKEN`, `stop KEY TOKEN` | |
//! | `prevent KEY`, `allow KEY`, `revoke KEY` | |
//! | `renew RENEWER ID[@TOKEN]…`, `join RENEWER ID[@TOKEN]…` | by name; `d1` is a drone, and `c1` a client |
//! | `round RENEWER [LEAVING…] [ttl=]`, `sweep` | |
//! | `deliver` | applies the last entry that was held back with `delayed=true` |
//!
//! The other commands are no entries: `clock TIME`, `level LEVEL`, `reserve KEY`, `split BOOL`, `superseded BOOL`,
//! `quarantine_until TIME`, and the reads `keys`, `rows`, `wrote` (by the last entry) and `events AFTER_INDEX`.

use crate::harness::{Command, EVENTS_KEPT, KeyCommand, NAMESPACE, Replica, Reply};
use crate::toy_platform::holder_name;
use goldenscript::ArgumentConsumer;
use holdfast_keys::{KeyChange, KeyEventReads, NamedKey, RenewKey, Renewer, Withdrawal};
use holdfast_tables::codec::FORMAT_LEVEL_MAX;
use holdfast_tables::{RestoredRecord, Table, Writes, row_keys};
use holdfast_types::{DroneId, FencingToken, LeaseConfig};
use std::collections::BTreeMap;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

struct ScriptRunner {
    replica: Replica,
    delayed: Option<Command>,
    written: Writes,
}

impl goldenscript::Runner for ScriptRunner {
    type Command = goldenscript::Command;

    fn run(&mut self, line: &goldenscript::Command, _: &goldenscript::Context) -> Result<String> {
        let args = &mut line.consume_args();
        let mut output = String::new();
        match line.name.as_str() {
            "clock" => self.replica.now_ms = ms(&next(args)?)?,
            "level" => self.replica.head.format_level = next(args)?.parse()?,
            "reserve" => self.replica.platform.reserved.extend([next(args)?]),
            "split" => self.replica.set_split(next(args)?.parse()?),
            "superseded" => self.replica.set_superseded(next(args)?.parse()?),
            "quarantine_until" => self.replica.put_meta(row_keys::RESTORED, &restored(ms(&next(args)?)?)),
            "keys" => output = join_or(self.replica.keys().iter().map(show_key), "\n", "no keys"),
            "rows" => output = format!("rows: {}", count(self.replica.state.rows().map(|(row, _)| row.0))),
            "wrote" => output = format!("wrote: {}", count(self.written.keys().map(|row| row.0))),
            "events" => output = self.events(next(args)?.parse()?)?,
            name => {
                let is_delayed = args.take_key("delayed").map(str::parse).transpose()?.unwrap_or(false);
                let command = self.parse(name, args)?;
                if is_delayed { self.delayed = Some(command) } else { output = self.apply(name, &command) }
            }
        }
        args.reject_next()?;
        Ok(output)
    }
}

impl ScriptRunner {
    fn parse(&mut self, name: &str, args: &mut ArgumentConsumer) -> Result<Command> {
        let ttl_ms = args.take_key("ttl").map(ms).transpose()?;
        Ok(match name {
            "deliver" => self.delayed.take().ok_or("no entry is delayed")?,
            "sweep" => self.replica.propose_sweep(),
            "round" => self.replica.propose_round(renewer(&next(args)?)?, ttl_ms, rest(args)),
            "renew" | "join" => Command::Renew {
                renewer: renewer(&next(args)?)?,
                items: rest(args).iter().map(|item| renew_key(item)).collect::<Result<_>>()?,
                join: name == "join",
            },
            _ => Command::Key(next(args)?, key_command(name, args, ttl_ms)?),
        })
    }

    fn apply(&mut self, name: &str, command: &Command) -> String {
        let reply;
        (reply, self.written) = self.replica.apply(command);
        let reply = match reply {
            Reply::Granted { token, ttl_ms } => format!("token={token} ttl={}", seconds(ttl_ms)),
            Reply::Refused(refusal) => format!("refused: {refusal:?}"),
            Reply::Changed(is_changed) => is_changed.to_string(),
            Reply::Renewals(outcomes) => format!("{outcomes:?}"),
            Reply::Round(Some(outcome)) => format!("{outcome:?}"),
            Reply::Round(None) => "refused".to_owned(),
            Reply::Done => "done".to_owned(),
        };
        let mut lines =
            vec![format!("#{} {} {name}: {reply}", self.replica.index, seconds(self.replica.now_ms))];
        let freed = self.replica.platform.freed.iter();
        lines.extend(freed.map(|(name, token)| format!("    key_freed: {name} token={token}")));
        lines.join("\n")
    }

    fn events(&self, after_index: u64) -> Result<String> {
        let view = self.replica.view();
        let Some(from) = view.key_event_after((after_index, u32::MAX))? else {
            return Ok(format!("events after #{after_index} may be lost"));
        };
        let events = view.key_events(from, usize::MAX)?.ok_or("the events were replaced")?;
        let lines = events.iter().map(|event| {
            let change = match &event.change {
                KeyChange::Acquired { holder, .. } => format!("Acquired by {}", holder_name(holder)),
                KeyChange::LockEnded { holder, end, .. } => format!("{end:?} by {holder}"),
                change => format!("{change:?}"),
            };
            format!("event {:?}: {} token={} {change}", event.at, event.name, event.token)
        });
        Ok(join_or(lines, "\n", "no events"))
    }
}

fn key_command(name: &str, args: &mut ArgumentConsumer, ttl_ms: Option<u64>) -> Result<KeyCommand> {
    let claim = args.take_key("claim").map(str::parse).transpose()?;
    let attempt = args.take_key("attempt").map(str::parse).transpose()?;
    Ok(match name {
        "start" => KeyCommand::Start { backend: next(args)?, drone: next(args)?[1..].parse()?, ttl_ms },
        "end" => KeyCommand::End,
        "disown" => KeyCommand::Disown,
        "lock" => KeyCommand::Lock { holder: next(args)?, ttl_ms, claim: claim.zip(attempt) },
        "renew_lock" => KeyCommand::RenewLock(next(args)?.parse()?),
        "unlock" => KeyCommand::Unlock(next(args)?.parse()?),
        "stop" => KeyCommand::Stop(next(args)?.parse()?),
        "withdraw" => KeyCommand::Withdraw(match attempt {
            Some(attempt) => Withdrawal::Attempt { attempt, recorded_as: None },
            None => Withdrawal::Claim(claim.ok_or("claim= or attempt= is missing")?),
        }),
        "allow" | "prevent" => KeyCommand::AllowRenew(name == "allow"),
        "revoke" => KeyCommand::Revoke,
        _ => return Err(format!("there is no command {name}").into()),
    })
}

fn next(args: &mut ArgumentConsumer) -> Result<String> {
    Ok(args.next_pos().ok_or("an argument is missing")?.to_owned())
}

fn rest(args: &mut ArgumentConsumer) -> Vec<String> {
    std::iter::from_fn(|| args.next_pos()).map(str::to_owned).collect()
}

fn ms(text: &str) -> Result<u64> {
    Ok((text.trim_end_matches('s').parse::<f64>()? * 1000.0).round() as u64)
}

fn renewer(text: &str) -> Result<Renewer<'static>> {
    Ok(match text.strip_prefix('c') {
        Some(id) => Renewer::Client { namespace: NAMESPACE, id: id.parse()? },
        None => Renewer::Drone(DroneId(text[1..].parse()?)),
    })
}

fn renew_key(text: &str) -> Result<RenewKey> {
    Ok(match text.split_once('@') {
        Some((id, token)) => RenewKey { id: id.to_owned(), token: Some(FencingToken(token.parse()?)) },
        None => RenewKey { id: text.to_owned(), token: None },
    })
}

fn restored(until_ms: u64) -> RestoredRecord {
    RestoredRecord {
        from_cluster_id: "parent".to_owned(),
        from_index: 0,
        index: 0,
        lease: LeaseConfig::default(),
        terminated_keep_ms: 0,
        key_events_kept: EVENTS_KEPT,
        quarantine_ms: until_ms,
        acquisitions_from_ms: Some(until_ms),
        max_ttl_ms: None,
    }
}

fn seconds(ms: u64) -> String {
    format!("{}s", ms as f64 / 1000.0)
}

fn show_key(NamedKey { name, record, .. }: &NamedKey) -> String {
    let holder = holder_name(&record.holder);
    format!("{name}: holder={holder} token={} expires={}", record.token, seconds(record.expires_at_ms))
}

/// How often each table occurs, except `meta`.
fn count(tables: impl Iterator<Item = Table>) -> String {
    let mut counts = BTreeMap::<_, usize>::new();
    for table in tables.filter(|table| *table != Table::Meta) {
        *counts.entry(table.name()).or_default() += 1;
    }
    join_or(counts.iter().map(|(table, count)| format!("{table}={count}")), " ", "nothing")
}

fn join_or(parts: impl Iterator<Item = String>, separator: &str, if_empty: &str) -> String {
    parts.reduce(|all, part| all + separator + &part).unwrap_or_else(|| if_empty.to_owned())
}

#[test]
fn every_script_gives_what_it_says() {
    let folder = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/scripts")).unwrap();
    let mut scripts: Vec<_> = folder.map(|entry| entry.unwrap().path()).collect();
    scripts.sort();
    assert!(scripts.len() >= 20, "only {} scripts were found", scripts.len());
    let mut failed = Vec::new();
    for path in scripts {
        let run = || {
            let replica = Replica::new(FORMAT_LEVEL_MAX);
            goldenscript::run(&mut ScriptRunner { replica, delayed: None, written: Writes::new() }, &path)
        };
        match std::panic::catch_unwind(run) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => failed.push(format!("{}: {error}", path.display())),
            Err(_) => failed.push(format!("{}: differs, see above", path.display())),
        }
    }
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}
