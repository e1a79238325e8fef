//! Forms the cluster, and raises its maximum ttl, the only initial setting that can change.

use super::commands::FormCluster;
use super::format_level::set_format_level;
use crate::access::{FIRST_ACCESS_TOKEN, create_access_token};
use crate::entry::{
    Changed, CommandResult, Context, Formed, Refusal, Wakeup, catch_refusal, put_cluster, wake,
};
use holdfast_tables::old_levels::FORMAT_LEVEL_OWN_LEASES;
use holdfast_tables::{ClusterRecord, Table, row_keys};
use holdfast_types::AccessGrant;

pub(crate) fn form_cluster(cx: &mut Context, form: &FormCluster) -> CommandResult<Formed> {
    if cx.cluster.is_some() {
        return Ok(Formed(false));
    }
    let ceiling = form.max_ttl_ms.map_or(Ok(()), |ms| form.lease.check_max_ttl("max_ttl_ms", ms));
    form.lease.check().and(ceiling).map_err(|error| Refusal::Lease(error.to_string()))?;
    if form.max_ttl_ms.is_some() && form.format_level < FORMAT_LEVEL_OWN_LEASES {
        return Err(Refusal::LevelTooLow.into());
    }
    // Never lower the format level: a restored state already has one.
    set_format_level(cx, form.format_level.max(cx.format_level))?;
    let mut record = ClusterRecord {
        cluster_id: form.cluster_id.clone(),
        token_secret: form.token_secret,
        lease: form.lease,
        terminated_keep_ms: form.terminated_keep_ms,
        key_events_kept: form.key_events_kept.max(1),
        max_ttl_ms: form.max_ttl_ms,
    };
    if let Some(mut restored) = cx.view().restored()? {
        // Keep the backup's settings. The cluster id and token secret stay new, so that the original
        // cluster's drones and tokens can be told from this cluster's.
        record.lease = restored.lease;
        record.max_ttl_ms = restored.max_ttl_ms;
        record.terminated_keep_ms = restored.terminated_keep_ms;
        record.key_events_kept = restored.key_events_kept;
        let quarantine_ms = restored.quarantine_ms.max(restored.lease.expiry_ms);
        restored.acquisitions_from_ms = Some(cx.now_ms.saturating_add(quarantine_ms));
        cx.put(Table::Meta, row_keys::RESTORED, &restored);
    }
    put_cluster(cx, record);
    if let Some(digest) = &form.admin_digest {
        // Ignore a refusal: the cluster is formed even if a restored state has a token of this name.
        let created = create_access_token(cx, digest, FIRST_ACCESS_TOKEN, &AccessGrant::ADMIN, None, None);
        _ = catch_refusal(created)?;
    }
    wake(cx, Wakeup::Formed);
    Ok(Formed(true))
}

pub(crate) fn raise_max_ttl(cx: &mut Context, max_ttl_ms: u64) -> CommandResult<Changed> {
    let cluster = cx.cluster()?.clone();
    let ceiling_ms = cluster.ceiling_ms();
    if max_ttl_ms == ceiling_ms {
        return Ok(Changed(false));
    }
    if max_ttl_ms < ceiling_ms {
        let why = format!("max_ttl_ms is {ceiling_ms}, and only a restore can lower it");
        return Err(Refusal::Lease(why).into());
    }
    cluster
        .lease
        .check_max_ttl("max_ttl_ms", max_ttl_ms)
        .map_err(|error| Refusal::Lease(error.to_string()))?;
    put_cluster(cx, ClusterRecord { max_ttl_ms: Some(max_ttl_ms), ..cluster });
    Ok(Changed(true))
}
