//! The commands of scripts for alarms. Their times are milliseconds of the wall clock.
//!
//! `wake KEY TEMPLATE TIME` · `cancel_alarm KEY` · `set_alarm BACKEND TIME` · `delete_alarm BACKEND` · `ring
//! TIME` · `read_alarm KEY INDEX` · `settle KEY [saved=INDEX]`. `alarm KEY` is no entry, and shows what the
//! key has.

use crate::common::alarms::{by_holder, cancel, mark_read, ring, settle, wake};
use crate::common::{Replica, key_named};
use crate::files_commands::next;
use crate::scripts::Result;
use goldenscript::ArgumentConsumer;
use holdfast_state::alarms::AlarmReads;
use holdfast_state::backends::BackendReads;
use holdfast_state::log::Command;
use std::fmt::Write as _;

pub const NAMES: [&str; 7] =
    ["wake", "cancel_alarm", "set_alarm", "delete_alarm", "ring", "read_alarm", "settle"];

/// `name` is one of [`NAMES`].
pub fn command(replica: &Replica, name: &str, args: &mut ArgumentConsumer<'_>) -> Result<Command> {
    let first = next(args)?;
    Ok(match name {
        "wake" => wake(&first, &next(args)?, next(args)?.parse()?),
        "cancel_alarm" => cancel(&first, None),
        "ring" => ring(first.parse()?),
        "read_alarm" => mark_read(&first, next(args)?.parse()?),
        "settle" => settle(&first, args.take_key("saved").map(str::parse).transpose()?),
        _ => {
            let at_ms = if name == "set_alarm" { Some(next(args)?.parse()?) } else { None };
            let backend = replica.view().backend(&first)?.ok_or("no such backend")?;
            by_holder(backend.drone.id.0, &first, backend.token.0, replica.index, at_ms)
        }
    })
}

pub fn show(replica: &Replica, key: &str) -> Result<String> {
    let unread = |is_unread| if is_unread { " (unread)" } else { "" };
    let mut out = String::new();
    match replica.view().alarm(key_named(key))? {
        Some(alarm) => {
            write!(out, "alarm at {}{}", alarm.at_ms, unread(alarm.unread_since.is_some()))?;
            if let Some(index) = alarm.rung_index {
                write!(out, ", due since #{index}")?;
            }
            for later in alarm.later {
                write!(out, ", then at {}{}", later.at_ms, unread(later.is_unread))?;
            }
        }
        None => out.push_str("no alarm"),
    }
    if let Some(alarm) = replica.view().unsaved_alarm(key_named(key))? {
        write!(
            out,
            "; the one at {} awaits a save of token {} since #{}",
            alarm.at_ms, alarm.token, alarm.index
        )?;
    }
    Ok(out)
}
