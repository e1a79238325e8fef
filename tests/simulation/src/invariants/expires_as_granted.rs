//! The state has the expiry that a key was granted last. With a later one, a round has extended a key that
//! its holder did not name. With an earlier one, the key could be freed while its backend runs, which
//! `no_early_expiry` sees only if it happens.

use super::Committed;
use super::keys::Keys;
use holdfast_keys::KeyReads;
use holdfast_state::log::Command;
use holdfast_tables::View;
use holdfast_types::KeyName;

/// `keys` has followed the entry.
pub fn committed(committed: &Committed<'_>, keys: &Keys) -> Result<(), String> {
    // Most entries are heartbeats. If one changed an expiry, the next other entry would show it.
    if committed.proposal.is_none_or(|proposal| matches!(proposal.command, Command::Heartbeats(_))) {
        return Ok(());
    }
    for held in keys.all_held() {
        // All simulated keys are in the default namespace.
        let stored = View(committed.rows)
            .key(KeyName { namespace: "", name: &held.key })
            .expect("the state can be read");
        let stored_ms = stored.map(|key| key.expires_at_ms);
        if stored_ms != Some(held.expires_at_ms) {
            return Err(format!("key {} expires at {stored_ms:?} in the state: {held:?}", held.key));
        }
    }
    Ok(())
}
