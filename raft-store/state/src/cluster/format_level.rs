//! Sets and raises the cluster's format level ([`holdfast_tables::codec`]).

use crate::backends::backfill;
use crate::entry::{Changed, CommandResult, Context, Refusal};
use holdfast_tables::codec::check_level;
use holdfast_tables::old_levels::FORMAT_LEVEL_TENANTS;
use holdfast_tables::{StateError, Table, row_keys};

/// Sets the format level. It takes effect at once, even for the remaining writes of this log entry.
pub(super) fn set_format_level(cx: &mut Context, level: u32) -> Result<(), StateError> {
    check_level(level, || format!("the log sets the format level {level}"))?;
    cx.txn.put(Table::Meta, row_keys::FORMAT.to_vec(), level.to_be_bytes().to_vec());
    // Also backfill the namespace index at formation: a restored state of any level may lack it.
    let may_lack_index = cx.cluster.is_none() || cx.format_level < FORMAT_LEVEL_TENANTS;
    cx.format_level = level;
    if may_lack_index && level >= FORMAT_LEVEL_TENANTS {
        backfill(cx, None)?;
    }
    Ok(())
}

/// Raises the format level, unless a member has joined since the members in `asked` confirmed support.
pub(crate) fn raise_format_level(cx: &mut Context, level: u32, asked: &[u64]) -> CommandResult<Changed> {
    let refused = |why| Err(Refusal::FormatLevel(why).into());
    if level <= cx.format_level {
        return match cx.format_level {
            same if same == level => Ok(Changed(false)),
            now => refused(format!("the format level is {now}, and is never lowered")),
        };
    }
    let members = cx.view().member_ids()?;
    if let Some(other) = members.members().iter().find(|id| !asked.contains(id)) {
        return refused(format!(
            "member {other} was added meanwhile, and has not said that it knows level {level}"
        ));
    }
    set_format_level(cx, level)?;
    cx.txn.put(Table::Meta, row_keys::FORMAT_SINCE.to_vec(), cx.at.index.to_be_bytes().to_vec());
    Ok(Changed(true))
}
