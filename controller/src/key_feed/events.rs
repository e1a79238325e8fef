//! Converts stored events and renewals to the events of the API.

use holdfast_api::watch::{FILES_RESUMED, FilesResumed, KeyEvent, KeyEventKind, KeyPosition};
use holdfast_keys::{KeyChange, KeyEventRecord, KeyHolder, LockEnd, Renewal};
use holdfast_types::{FencingToken, KeyName};

#[derive(Debug, PartialEq, Eq)]
pub enum FeedEvent {
    Key(KeyEvent),
    Files(FilesResumed),
}

impl FeedEvent {
    pub fn key(&self) -> KeyName<'_> {
        match self {
            Self::Key(KeyEvent { namespace, name, .. })
            | Self::Files(FilesResumed { namespace, name, .. }) => KeyName { namespace, name },
        }
    }

    pub fn id(&self) -> Option<KeyPosition> {
        match self {
            Self::Key(event) => event.id,
            Self::Files(event) => Some(event.id),
        }
    }
}

pub fn key_event(record: KeyEventRecord) -> FeedEvent {
    let id = KeyPosition { index: record.at.0, sub: record.at.1 };
    let mut event = KeyEvent {
        kind: KeyEventKind::Released,
        id: Some(id),
        name: record.name,
        namespace: record.namespace,
        token: record.token.0,
        time: record.time_ms,
        tag: None,
        backend: None,
        holder: None,
        expires_at: None,
    };
    match record.change {
        KeyChange::Expired
        | KeyChange::LockEnded { end: LockEnd::Expired | LockEnd::Stopped { has_expired: true }, .. } => {
            event.kind = KeyEventKind::Expired;
        }
        KeyChange::Released | KeyChange::LockEnded { .. } => {}
        KeyChange::Acquired { tag, holder } => {
            event.kind = KeyEventKind::Acquired;
            event.tag = Some(tag);
            match holder {
                KeyHolder::Backend { id, .. } => event.backend = Some(id),
                KeyHolder::Program { name, .. } => event.holder = Some(name),
            }
        }
        KeyChange::FilesResumed { drone, from: resumed_from } => {
            let (KeyEvent { name, namespace, token, time, .. }, kind) = (event, FILES_RESUMED.to_owned());
            return FeedEvent::Files(FilesResumed {
                kind,
                id,
                name,
                namespace,
                token,
                time,
                drone,
                resumed_from,
            });
        }
    }
    FeedEvent::Key(event)
}

pub fn renewal_event(renewal: &Renewal, key: (String, String, FencingToken)) -> FeedEvent {
    let (namespace, name, token) = key;
    FeedEvent::Key(KeyEvent {
        kind: KeyEventKind::Renewed,
        id: None,
        name,
        namespace,
        token: token.0,
        time: renewal.at_ms,
        tag: None,
        backend: None,
        holder: None,
        expires_at: Some(renewal.expires_at_ms),
    })
}
