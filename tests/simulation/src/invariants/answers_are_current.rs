//! Answers are current: no request is answered from a state that is older than what some client knew when the request
//! began. Tokens tell: they grow with every acquisition of a key. And no read is confirmed that may miss a committed entry.

use super::keys::Held;
use std::collections::BTreeMap;

/// A program is answered again that it holds a key.
pub fn confirmed(held: Option<&Held>, token: u64, now_ms: u64) -> Result<(), String> {
    if held.is_some_and(|held| held.token == token && held.expires_at_ms > now_ms) {
        return Ok(());
    }
    Err(format!("token {token} is said to hold at {now_ms} what is {held:?}"))
}

#[derive(Default)]
pub struct AnswersAreCurrent {
    /// By key: the newest token that any client was answered.
    known: BTreeMap<String, u64>,
    /// Index of the newest entry that any member has applied.
    committed: u64,
}

impl AnswersAreCurrent {
    /// A request begins. Its answer must have this token at least.
    pub fn begins(&self, key: &str) -> u64 {
        self.known.get(key).copied().unwrap_or(0)
    }

    pub fn committed(&mut self, index: u64) {
        self.committed = self.committed.max(index);
    }

    /// A read begins. It must see the entries up to this one.
    pub fn read_begins(&self) -> u64 {
        self.committed
    }

    /// A leader has confirmed that the read sees everything if it sees the entries up to `index`.
    pub fn read_confirmed(index: u64, at_least: u64) -> Result<(), String> {
        if index >= at_least {
            return Ok(());
        }
        Err(format!("a read was confirmed at {index}, but {at_least} was committed when it began"))
    }

    /// A request is answered.
    pub fn answered(&mut self, key: &str, token: u64, at_least: u64) -> Result<(), String> {
        let known = self.known.entry(key.to_owned()).or_default();
        *known = (*known).max(token);
        if token >= at_least {
            return Ok(());
        }
        Err(format!(
            "key {key}: the answer has token {token}, but {at_least} was known when the request began"
        ))
    }
}
