use crate::hosts::HostRecord;
use bincode::{Decode, Encode};
use std::collections::BTreeMap;

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum KeySettingsCommand {
    /// Sets some of a key's environment variables. A value of `None` removes the variable.
    ChangeEnv { namespace: String, name: String, changes: BTreeMap<String, Option<String>> },
    /// Adds a host name to a key, or updates the record of one that it has.
    AddHost { host: String, record: HostRecord },
    /// Removes a host name, if it still belongs to this key.
    RemoveHost { host: String, namespace: String, name: String },
    /// Removes everything that could start the key, revokes its tokens, and kills its backend. Files stay.
    Delete {
        namespace: String,
        name: String,
        /// A deletion has two steps, and this is true for the second. The first leaves the key suspended,
        /// since its backend could still set an alarm that restarts it.
        is_last: bool,
    },
}
