//! Converts stored events and renewals to the events of the API.

use holdfast_api::watch::{KeyEvent, KeyEventKind, KeyPosition};
use holdfast_core::outcome::Renewal;
use holdfast_core::records::{KeyChange, KeyEventRecord, KeyHolder};

pub fn key_event(record: KeyEventRecord) -> KeyEvent {
    let mut event = KeyEvent {
        kind: KeyEventKind::Released,
        id: Some(KeyPosition { index: record.at.0, sub: record.at.1 }),
        name: record.name,
        namespace: record.namespace,
        token: record.token,
        time: record.time_ms,
        tag: None,
        backend: None,
        holder: None,
        expires_at: None,
    };
    match record.change {
        KeyChange::Released => {}
        KeyChange::Expired => event.kind = KeyEventKind::Expired,
        KeyChange::Acquired { tag, holder } => {
            event.kind = KeyEventKind::Acquired;
            event.tag = Some(tag);
            match holder {
                KeyHolder::Backend { id, .. } => event.backend = Some(id),
                KeyHolder::Program { name, .. } => event.holder = Some(name),
            }
        }
    }
    event
}

pub fn renewal_event(renewal: &Renewal, namespace: String, name: String) -> KeyEvent {
    KeyEvent {
        kind: KeyEventKind::Renewed,
        id: None,
        name,
        namespace,
        token: renewal.token,
        time: renewal.at_ms,
        tag: None,
        backend: None,
        holder: None,
        expires_at: Some(renewal.expires_at_ms),
    }
}
