//! The scripts' commands for certificates, each after the word `tls`. Times are in seconds.
//!
//! `on DIRECTORY NAME…` · `off` · `review` · `account DIRECTORY THUMBPRINT [PREVIOUS]` · `add HOST` ·
//! `remove HOST` · `install NAME EXPIRY` · `uninstall NAME` · `lease NAME ID` · `step NAME ID` followed by
//! `extend`, `begin`, `store KEY`, `issued RENEWAL EXPIRY`, `checked RENEWAL NEXT`, `unreachable` or
//! `refused [NOT_BEFORE]`.

use crate::common::tls;
use crate::scripts::Result;
use crate::show::seconds;
use holdfast_state::certificates::{FailureKind, OrderStep, TlsCommand, TlsName, TlsPems};
use holdfast_state::log::Command;
use holdfast_tables::codec::decode;
use holdfast_tables::{Table, row_keys};
use holdfast_types::SecretText;

fn ms(text: &str) -> Result<u64> {
    Ok(text.trim_end_matches('s').parse::<u64>()? * 1000)
}

fn step(words: &[&str]) -> Result<OrderStep> {
    Ok(match *words {
        ["extend"] => OrderStep::Extend,
        ["begin"] => OrderStep::Begin,
        ["store", key] => OrderStep::Store(tls::order(key)),
        ["issued", renewal, expiry] => tls::issued(0, ms(renewal)?, ms(expiry)?),
        ["checked", renewal, next] => {
            OrderStep::Checked { renew_at_ms: ms(renewal)?, next_check_ms: ms(next)? }
        }
        ["unreachable"] => tls::failed(FailureKind::Unreachable, None),
        ["refused"] => tls::failed(FailureKind::Refused, None),
        ["refused", not_before] => tls::failed(FailureKind::Refused, Some(ms(not_before)?)),
        _ => return Err(format!("there is no step {words:?}").into()),
    })
}

pub fn command(words: &[String]) -> Result<Command> {
    let words: Vec<_> = words.iter().map(String::as_str).collect();
    Ok(match words[..] {
        ["on", directory, ref names @ ..] => tls::enable(directory, names),
        ["off"] => tls::command(TlsCommand::Configure(None)),
        ["review"] => tls::command(TlsCommand::Review),
        ["account", directory, thumbprint, ref previous @ ..] => tls::command(TlsCommand::SetAccount {
            previous: previous.first().map(|it| (*it).to_owned()),
            account: tls::account(directory, thumbprint),
        }),
        ["add", host] => tls::add_host(host, ""),
        ["remove", host] => tls::remove_host(host),
        ["install", name, expiry] => tls::install(name, ms(expiry)?),
        ["uninstall", name] => tls::command(TlsCommand::Uninstall { name: name.to_owned() }),
        ["lease", name, id] => tls::lease(name, id.parse()?),
        ["step", name, id, ref rest @ ..] => tls::step(name, id.parse()?, step(rest)?),
        _ => return Err(format!("there is no command tls {words:?}").into()),
    })
}

pub fn show_row(table: Table, key: &[u8], value: &[u8]) -> Result<String> {
    if table == Table::TlsNames {
        let TlsName { progress, indexed_at_ms, retired_at_ms, .. } = decode(value)?;
        let parts = [
            Some(format!("{} due={}", key.escape_ascii(), seconds(indexed_at_ms))),
            Some(format!("attempts={}", progress.attempts.len())),
            progress.lease.map(|lease| format!("lease={}", lease.id)),
            progress.order.map(|order| format!("order={:?}", order.key)),
            progress.failure.map(|failure| format!("{:?}: {}", failure.kind, failure.reason)),
            retired_at_ms.map(|at_ms| format!("retired={}", seconds(at_ms))),
        ];
        return Ok(Vec::from_iter(parts.into_iter().flatten()).join(" "));
    }
    let (number, rest) = row_keys::split_timed(key).ok_or("an entry")?;
    if table != Table::TlsPems {
        return Ok(format!("{} {}", seconds(number), rest.escape_ascii()));
    }
    let TlsPems { name, own, issued, is_retired } = decode(value)?;
    let pems = Vec::from_iter(own.iter().chain(&issued).map(SecretText::expose));
    Ok(format!("{number} {name} {pems:?} retired={is_retired}"))
}
