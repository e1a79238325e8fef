//! The lease under which one controller orders a name's certificate, and the limits on orders.

use super::commands::OrderStep;
use super::limits::{
    CERTIFICATES_PER_WEEK_MAX, FAILED_ORDERS_PER_HOUR_MAX, NAMESPACE_ORDERS_PER_HOUR_MAX,
    NAMESPACE_SUBDOMAINS_PER_WEEK_MAX, ORDER_LEASE_MS, PEM_BYTES_MAX, TLS_WAIT_MS_MAX,
};
use super::names::{bump_pems_revision, load_tls_name, order_time_ms, put_tls_name, tls_now_ms, too_large};
use super::reads::CertificateReads;
use super::records::{FailureKind, IssuedCertificate, OrderFailure, OrderLease, OrderProgress, TlsName};
use crate::entry::{Accepted, CommandResult, Context};
use holdfast_tables::old_levels::FORMAT_LEVEL_HOST_CHECKS;
use holdfast_tables::{HOUR_MS, ReadState, StateError, Table, WEEK_MS, row_keys};
use holdfast_types::SecretText;
use holdfast_types::backend::message;
use holdfast_types::backoff::Backoff;

const AFTER_REFUSAL: Backoff = Backoff::from_ms(30_000, 6 * HOUR_MS);
const AFTER_SETBACK: Backoff = Backoff::from_ms(5_000, 5 * 60_000);
/// After this many failures other than the CA's refusals (about a day's worth), a name is tried hourly.
const FREQUENT_SETBACKS_MAX: u32 = 300;
/// The back-off after a name did not resolve to the proxies. It is short, because the CA was not contacted.
const PRECHECK_BACKOFF: Backoff = Backoff::from_ms(5_000, 20_000);
/// After this many failed DNS prechecks (about a day's worth), they run only every [`RARE_PRECHECK_MS`].
const FREQUENT_PRECHECKS_MAX: u32 = 4_000;
const RARE_PRECHECK_MS: u64 = 120_000;
/// The retry delay after the CA tried an address at which no proxy responds. It is short, since the CA may
/// pick another address next time. Rate limits still apply.
const AFTER_DEAD_ADDRESS_MS: u64 = 10_000;
/// After this many consecutive refusals by the CA, even a refusal due to a dead proxy address gets the full
/// back-off. Let's Encrypt pauses an account's orders for a name after about 1,000.
const UNLUCKY_REFUSALS_MAX: u32 = 200;
/// The minimum time between two leases to order a name's certificate, whatever the lease holder requests.
const WAIT_MS_MIN: u64 = 1_000;
/// How many expired rate-limit counters a new order deletes. An order adds at most two.
const OLD_COUNTS_PER_ORDER: usize = 4;

/// A rate limit that blocks new orders until `until_ms`.
struct ReachedLimit {
    until_ms: u64,
    reason: String,
}

fn bounded(at_ms: u64, now_ms: u64) -> u64 {
    at_ms.clamp(now_ms.saturating_add(WAIT_MS_MIN), now_ms.saturating_add(TLS_WAIT_MS_MAX))
}

fn end_of_hour_ms(now_ms: u64) -> u64 {
    (now_ms - now_ms % HOUR_MS).saturating_add(HOUR_MS)
}

/// Returns the row of `tls_orders` that counts this order against its namespace's hourly limit. A renewal is
/// exempt, so that orders for new names cannot delay it, unless it has failed within the last hour.
fn count_row(record: &TlsName, now_ms: u64) -> Option<Vec<u8>> {
    let renews = record.issued.as_ref().is_some_and(|issued| issued.directory == record.progress.directory);
    if renews && record.progress.attempts.is_empty() {
        return None;
    }
    Some(row_keys::timed(end_of_hour_ms(now_ms), record.namespace.as_ref()?.as_bytes()))
}

/// Returns the row of `tls_orders` that counts a namespace's weekly first certificates for names below the
/// cluster's domain, or `None` if this order is not one of those.
fn subdomains_row(cx: &Context, name: &str, record: &TlsName) -> Result<Option<Vec<u8>>, StateError> {
    let names = cx.view().tls_settings()?.acme.map(|acme| acme.names).unwrap_or_default();
    let is_below = names.iter().filter_map(|own| own.strip_prefix('*')).any(|suffix| name.ends_with(suffix));
    let counts = cx.format_level >= FORMAT_LEVEL_HOST_CHECKS && is_below && record.issued.is_none();
    let (true, Some(namespace)) = (counts, &record.namespace) else { return Ok(None) };
    // Prefix the namespace with a zero byte, so that this weekly row cannot collide with an hourly row.
    Ok(Some(row_keys::timed(end_of_week_ms(tls_now_ms(cx)?), &[&[0], namespace.as_bytes()].concat())))
}

fn end_of_week_ms(now_ms: u64) -> u64 {
    (now_ms - now_ms % WEEK_MS).saturating_add(WEEK_MS)
}

fn step_bytes(step: &OrderStep) -> usize {
    match step {
        OrderStep::Store(order) => {
            order.url.len() + order.key.expose().len() + order.txt_value.as_ref().map_or(0, String::len)
        }
        OrderStep::Issued { chain, .. } => chain.len(),
        _ => 0,
    }
}

impl OrderProgress {
    fn succeed(&mut self, next_at_ms: u64) {
        let Self { directory, attempts, .. } = std::mem::take(self);
        *self = Self { directory, attempts, next_at_ms, ..Self::default() };
    }

    fn fail(&mut self, failure: OrderFailure, not_before_ms: Option<u64>, now_ms: u64, format_level: u32) {
        self.lease = None;
        let has_own_pace = |kind| kind == FailureKind::Precheck && format_level >= FORMAT_LEVEL_HOST_CHECKS;
        if self.failure.as_ref().is_some_and(|last| has_own_pace(last.kind) != has_own_pace(failure.kind)) {
            self.setbacks = 0;
        }
        let pause_ms = if failure.kind.is_refusal() {
            self.order = None;
            self.refusals = self.refusals.saturating_add(1);
            match (failure.kind, self.refusals) {
                (FailureKind::DeadAddress, ..=UNLUCKY_REFUSALS_MAX) => AFTER_DEAD_ADDRESS_MS,
                _ => AFTER_REFUSAL.pause(self.refusals - 1).as_millis() as u64,
            }
        } else {
            self.setbacks = self.setbacks.saturating_add(1);
            match (has_own_pace(failure.kind), self.setbacks) {
                (true, ..=FREQUENT_PRECHECKS_MAX) => {
                    PRECHECK_BACKOFF.pause(self.setbacks - 1).as_millis() as u64
                }
                (true, _) => RARE_PRECHECK_MS,
                (false, ..=FREQUENT_SETBACKS_MAX) => {
                    AFTER_SETBACK.pause(self.setbacks - 1).as_millis() as u64
                }
                (false, _) => HOUR_MS,
            }
        };
        self.not_before_ms = not_before_ms.map_or(0, |at_ms| bounded(at_ms, now_ms));
        self.next_at_ms = now_ms.saturating_add(pause_ms).max(self.not_before_ms);
        self.failure = Some(failure);
    }

    fn wait_for(&mut self, limit: ReachedLimit, controller: u64) {
        self.lease = None;
        self.next_at_ms = limit.until_ms;
        // Show the rate limit as the last failure, unless that is a refusal by the CA, which says more.
        if self.failure.as_ref().is_none_or(|failure| !failure.kind.is_refusal()) {
            self.failure =
                Some(OrderFailure { kind: FailureKind::Limited, reason: limit.reason, controller });
        }
    }
}

pub(super) fn lease_order(
    cx: &mut Context,
    name: &str,
    controller: u64,
    id: u64,
) -> Result<Accepted, StateError> {
    let now_ms = tls_now_ms(cx)?;
    let mut record = load_tls_name(cx, name)?;
    let holds = |record: &TlsName| record.progress.lease.is_some_and(|lease| lease.id == id);
    if !holds(&record) && order_time_ms(cx, name, &record)?.is_some_and(|at_ms| at_ms <= now_ms) {
        let needs_new_order = record.issued.is_none() && record.progress.order.is_none();
        if needs_new_order && let Some(limit) = reached_limit(cx, name, &record, now_ms)? {
            record.progress.wait_for(limit, controller);
        } else {
            record.progress.lease = Some(OrderLease { id, controller, has_begun: false });
            record.progress.next_at_ms = now_ms.saturating_add(ORDER_LEASE_MS);
        }
    }
    let is_granted = holds(&record);
    put_tls_name(cx, name, record)?;
    Ok(Accepted(is_granted))
}

/// Applies a step of a certificate order. An expired lease stays usable until another one is granted.
pub(super) fn order_step(cx: &mut Context, name: &str, id: u64, step: &OrderStep) -> CommandResult<Accepted> {
    if step_bytes(step) > PEM_BYTES_MAX {
        return Err(too_large());
    }
    let now_ms = tls_now_ms(cx)?;
    let mut record = load_tls_name(cx, name)?;
    let Some(lease) = record.progress.lease.filter(|lease| lease.id == id) else {
        return Ok(Accepted(false));
    };
    record.progress.next_at_ms = now_ms.saturating_add(ORDER_LEASE_MS);
    let mut is_accepted = true;
    match *step {
        OrderStep::Extend => {}
        OrderStep::Begin => is_accepted = lease.has_begun || begin_order(cx, name, &mut record, lease)?,
        OrderStep::Store(ref order) => record.progress.order = Some(order.clone()),
        OrderStep::Issued { ref chain, validity, renew_at_ms, next_check_ms } => {
            let Some(order) = record.progress.order.take() else { return Ok(Accepted(false)) };
            let pem = SecretText::new(format!("{}\n{chain}", order.key.expose().trim_end()));
            bump_pems_revision(cx, name, &mut record, |pems| pems.issued = Some(pem))?;
            let directory = record.progress.directory.clone();
            // Count a certificate towards the weekly limit only while it is valid. Otherwise the daily
            // renewals of a one-day certificate would exceed the limit.
            let counts_ms = validity.not_after_ms.saturating_sub(validity.not_before_ms).min(WEEK_MS);
            record.issuances.push((directory.clone(), now_ms.saturating_add(counts_ms)));
            record.issued = Some(IssuedCertificate { directory, validity, renew_at_ms });
            record.progress.attempts.pop();
            record.progress.succeed(bounded(renew_at_ms.min(next_check_ms), now_ms));
        }
        OrderStep::Checked { renew_at_ms, next_check_ms } => {
            let Some(issued) = &mut record.issued else { return Ok(Accepted(false)) };
            issued.renew_at_ms = renew_at_ms;
            record.progress.succeed(bounded(renew_at_ms.min(next_check_ms), now_ms));
        }
        OrderStep::Failed { kind, ref reason, not_before_ms } => {
            // An order is stored before the CA validates it. If it failed earlier, and the CA did not refuse
            // it, stop counting it against the rate limits.
            let is_stored = record.progress.order.is_some();
            if !kind.is_refusal() && lease.has_begun && !is_stored {
                record.progress.attempts.pop();
                count_orders(cx, &record, -1)?;
            }
            if (is_stored && kind.is_refusal()) || (lease.has_begun && !is_stored) {
                add_to_count(cx, subdomains_row(cx, name, &record)?, -1)?;
            }
            let failure = OrderFailure { kind, reason: message(reason), controller: lease.controller };
            record.progress.fail(failure, not_before_ms, now_ms, cx.format_level);
        }
    }
    put_tls_name(cx, name, record)?;
    Ok(Accepted(is_accepted))
}

/// Counts a new order and returns true. If no order may be made, ends the lease and returns false.
fn begin_order(
    cx: &mut Context,
    name: &str,
    record: &mut TlsName,
    lease: OrderLease,
) -> Result<bool, StateError> {
    let now_ms = tls_now_ms(cx)?;
    if order_time_ms(cx, name, record)?.is_none() {
        record.progress.lease = None;
        return Ok(false);
    }
    record.progress.order = None;
    if let Some(limit) = reached_limit(cx, name, record, now_ms)? {
        record.progress.wait_for(limit, lease.controller);
        return Ok(false);
    }
    record.progress.lease = Some(OrderLease { has_begun: true, ..lease });
    count_orders(cx, record, 1)?;
    add_to_count(cx, subdomains_row(cx, name, record)?, 1)?;
    record.progress.attempts.push(now_ms.saturating_add(HOUR_MS));
    Ok(true)
}

fn add_to_count(cx: &mut Context, row: Option<Vec<u8>>, change: i64) -> Result<(), StateError> {
    if let Some(row) = row {
        let count = cx.view().tls_orders(&row)?.saturating_add_signed(change);
        cx.txn.put(Table::TlsOrders, row, count.to_be_bytes().into());
    }
    Ok(())
}

fn count_orders(cx: &mut Context, record: &TlsName, change: i64) -> Result<(), StateError> {
    let now_ms = tls_now_ms(cx)?;
    add_to_count(cx, count_row(record, now_ms), change)?;
    let past = row_keys::after_time(now_ms);
    for (row, _) in cx.txn.scan(Table::TlsOrders, &[], Some(&past), OLD_COUNTS_PER_ORDER)? {
        cx.txn.delete(Table::TlsOrders, row);
    }
    Ok(())
}

fn reached_limit(
    cx: &Context,
    name: &str,
    record: &TlsName,
    now_ms: u64,
) -> Result<Option<ReachedLimit>, StateError> {
    let OrderProgress { directory, attempts, .. } = &record.progress;
    let issuances = record.issuances.iter().filter(|(by, _)| by == directory).map(|(_, until)| *until);
    let (until_ms, reason) = if issuances.clone().count() >= CERTIFICATES_PER_WEEK_MAX {
        (issuances.min(), format!("{CERTIFICATES_PER_WEEK_MAX} certificates a week for one name"))
    } else if attempts.len() >= FAILED_ORDERS_PER_HOUR_MAX {
        (attempts.iter().copied().min(), format!("{FAILED_ORDERS_PER_HOUR_MAX} failed orders an hour"))
    } else if let Some(row) = count_row(record, now_ms)
        && cx.view().tls_orders(&row)? >= NAMESPACE_ORDERS_PER_HOUR_MAX
    {
        let reason = format!("{NAMESPACE_ORDERS_PER_HOUR_MAX} orders an hour for one namespace");
        (Some(end_of_hour_ms(now_ms)), reason)
    } else if let Some(row) = subdomains_row(cx, name, record)?
        && cx.view().tls_orders(&row)? >= NAMESPACE_SUBDOMAINS_PER_WEEK_MAX
    {
        let reason = format!(
            "{NAMESPACE_SUBDOMAINS_PER_WEEK_MAX} new certificates a week for one namespace's names below the cluster's domain"
        );
        (Some(end_of_week_ms(now_ms)), reason)
    } else {
        return Ok(None);
    };
    let reason = format!("the limit of {reason} is reached");
    Ok(until_ms.map(|until_ms| ReachedLimit { until_ms, reason }))
}
