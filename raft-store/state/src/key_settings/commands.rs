//! The commands for a key's settings.

use crate::hosts::HostRecord;
use bincode::{Decode, Encode};
use std::collections::BTreeMap;

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum KeySettingsCommand {
    /// Sets some of a key's variables, and removes those without a value.
    ChangeEnv { namespace: String, name: String, changes: BTreeMap<String, Option<String>> },
    /// Gives a key a host name, or changes what one of its names does.
    AddHost { host: String, record: HostRecord },
    /// Removes a host name, if it still belongs to this key.
    RemoveHost { host: String, namespace: String, name: String },
    /// Removes all that could start the key, revokes its tokens, and kills its backend. Its files stay.
    Delete {
        namespace: String,
        name: String,
        /// The key stays suspended until the last step, since its dying backend can still set an alarm.
        is_last: bool,
    },
}
