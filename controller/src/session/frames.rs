//! Reads and checks the messages of a drone.

use holdfast_api::BackendStatus;
use holdfast_api::code::is_code_key;
use holdfast_api::drone::{BackendActivity, BackendsPage, EARLIER_STATES_MAX, LogLines, MessageFromDrone};
use holdfast_api::files_socket::{FilesQuery, SMALL_SAVE_BYTES_MAX};
use holdfast_api::limits::{
    ACTIVITIES_MAX, BACKENDS_PER_PAGE_MAX, BODY_BYTES_MAX, LOGS_BYTES_MAX, RENEW_KEYS_MAX,
};
use holdfast_api::names::check_name;
use holdfast_types::text::truncated;
use serde_json::Value;

/// Tags of the messages that this controller knows.
const KINDS: [&str; 19] = [
    "Heartbeat",
    "RenewKey",
    "RenewKeys",
    "BackendEvent",
    "BackendReport",
    "AckAction",
    "BackendMetrics",
    "Draining",
    "BackendActivity",
    "Backends",
    "Logs",
    "Condition",
    "FilesQuery",
    "FilesJobDone",
    "AlarmQuery",
    "ExecReply",
    "Reach",
    "TestPort",
    "CodeJobDone",
];
/// Longest action id that can be acknowledged, in bytes. Ours are shorter.
const ACTION_ID_BYTES_MAX: usize = 64;

#[derive(Debug, Clone, PartialEq)]
pub enum Frame {
    Message(MessageFromDrone),
    /// The tag of a message that a newer drone may know. It is ignored.
    Unknown(String),
    /// A malformed message. The session is closed with this reason.
    Bad(String),
}

pub fn read(text: &(impl AsRef<[u8]> + ?Sized)) -> Frame {
    let text: &[u8] = text.as_ref();
    if text.len() > BODY_BYTES_MAX {
        let bytes = text.len();
        return Frame::Bad(format!("the message is {bytes} bytes, at most {BODY_BYTES_MAX} are allowed"));
    }
    match holdfast_api::bulk::decode::<MessageFromDrone>(text) {
        Ok(message) => match check(&message) {
            Ok(()) => Frame::Message(message),
            Err(problem) => Frame::Bad(problem),
        },
        Err(error) => explain(text, &error),
    }
}

/// Classifies an unparsable frame as an unknown kind from a newer drone, or as malformed.
fn explain(text: &[u8], error: &serde_json::Error) -> Frame {
    let tag = match serde_json::from_slice::<Value>(text) {
        Ok(Value::Object(object)) if object.len() == 1 => object.into_iter().next().map(|(tag, _)| tag),
        // A message without a payload is just its tag.
        Ok(Value::String(tag)) => Some(tag),
        Ok(_) => None,
        Err(error) => return Frame::Bad(format!("the message is not JSON: {error}")),
    };
    match tag {
        Some(tag) if !KINDS.contains(&tag.as_str()) => Frame::Unknown(truncated(&tag, 64).to_owned()),
        _ => Frame::Bad(format!("not a message: {error}")),
    }
}

fn check(message: &MessageFromDrone) -> Result<(), String> {
    match message {
        MessageFromDrone::Heartbeat(_)
        | MessageFromDrone::BackendMetrics(_)
        | MessageFromDrone::FilesJobDone(_)
        | MessageFromDrone::ExecReply(_)
        | MessageFromDrone::CodeJobDone(_)
        | MessageFromDrone::Reach(_)
        | MessageFromDrone::TestPort(_)
        | MessageFromDrone::Draining {} => Ok(()),
        MessageFromDrone::FilesQuery(query) => match &query.body {
            FilesQuery::Read { key } | FilesQuery::Change { key, .. }
                if !is_code_key(&key.namespace, &key.name) =>
            {
                key.check().map_err(|error| format!("FilesQuery.{error}"))
            }
            FilesQuery::Commit(small) => {
                check_length("FilesQuery.manifest", small.manifest.len(), SMALL_SAVE_BYTES_MAX)?;
                check_length("FilesQuery.jobs", small.jobs.len(), super::files::JOBS_MAX)?;
                small.key.check().map_err(|error| format!("FilesQuery.{error}"))
            }
            _ => Ok(()),
        },
        MessageFromDrone::AlarmQuery(query) => check_backend("AlarmQuery.backend", &query.body.backend),
        // Limit the size of output, since several such messages are buffered for each slow reader.
        MessageFromDrone::Logs(LogLines { lines, problem, .. }) => {
            match lines.iter().chain(problem).map(|line| line.len() + 1).sum::<usize>() {
                ..=LOGS_BYTES_MAX => Ok(()),
                bytes => {
                    Err(format!("Logs has {bytes} bytes of output, at most {LOGS_BYTES_MAX} are allowed"))
                }
            }
        }
        MessageFromDrone::Condition(condition) => {
            super::condition::check(condition).map_err(|error| error.to_string())
        }
        MessageFromDrone::RenewKey(renew) => check_backend("RenewKey.backend", &renew.backend),
        MessageFromDrone::RenewKeys(renew) => {
            check_length("RenewKeys.keys", renew.keys.len(), RENEW_KEYS_MAX)?;
            renew.keys.iter().try_for_each(|key| check_backend("RenewKeys.keys.backend", &key.backend))
        }
        MessageFromDrone::BackendEvent(event) => check_backend("BackendEvent.backend_id", &event.backend_id),
        MessageFromDrone::BackendReport(report) => {
            check_length("BackendReport.earlier", report.earlier.len(), EARLIER_STATES_MAX)?;
            if let Some(state) = report.earlier.iter().find(|state| state.status() >= BackendStatus::Ready) {
                let status = state.status();
                return Err(format!(
                    "BackendReport.earlier has {status}, only states below ready are allowed"
                ));
            }
            check_backend("BackendReport.event.backend_id", &report.event.backend_id)
        }
        MessageFromDrone::AckAction { action_id } if action_id.len() > ACTION_ID_BYTES_MAX => Err(format!(
            "AckAction.action_id is {} bytes, at most {ACTION_ID_BYTES_MAX} are allowed",
            action_id.len()
        )),
        MessageFromDrone::AckAction { .. } => Ok(()),
        MessageFromDrone::BackendActivity(BackendActivity { backends, .. }) => {
            check_length("BackendActivity.backends", backends.len(), ACTIVITIES_MAX)?;
            backends
                .iter()
                .try_for_each(|item| check_backend("BackendActivity.backends.backend", &item.backend))
        }
        MessageFromDrone::Backends(BackendsPage { backends, .. }) => {
            check_length("Backends.backends", backends.len(), BACKENDS_PER_PAGE_MAX)?;
            backends.iter().try_for_each(|item| check_backend("Backends.backends.backend", &item.backend))
        }
    }
}

fn check_backend(field: &'static str, id: &str) -> Result<(), String> {
    check_name(field, id).map_err(|error| error.to_string())
}

fn check_length(field: &str, length: usize, length_max: usize) -> Result<(), String> {
    if length > length_max {
        return Err(format!("{field} has {length} entries, at most {length_max} are allowed"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_api::drone::Heartbeat;
    use serde_json::json;

    #[test]
    fn messages_unknown_kinds_and_garbage_are_told_apart() {
        assert_eq!(
            read(r#"{"Heartbeat":{"local_time":-5,"new":1}}"#),
            Frame::Message(MessageFromDrone::Heartbeat(Heartbeat { local_time: -5 }))
        );
        assert_eq!(read(r#"{"Teleport":{"to":"x"}}"#), Frame::Unknown("Teleport".into()));
        assert_eq!(read(r#""Goodbye""#), Frame::Unknown("Goodbye".into()));
        for bad in [
            "",
            "x",
            "{",
            "[]",
            "5",
            "{}",
            r#"{"Heartbeat":{}}"#,
            r#"{"TestPort":{}}"#,
            r#"{"Heartbeat":{"local_time":"x"}}"#,
            r#"{"Heartbeat":{"local_time":1},"RenewKey":{}}"#,
            r#"{"RenewKey":{"backend":"","local_time":1}}"#,
            r#"{"BackendEvent":{"event_id":1,"backend_id":"A","state":{"status":"ready","address":"1.1.1.1:1"},"timestamp":1}}"#,
            r#"{"BackendEvent":{"event_id":1,"backend_id":"a","state":{"status":"flying"},"timestamp":1}}"#,
        ] {
            assert!(matches!(read(bad), Frame::Bad(_)), "{bad}: {:?}", read(bad));
        }
    }

    #[test]
    fn bounds_are_checked() {
        let keys = |count| {
            let keys = vec![json!({"backend": "b", "token": 1}); count];
            read(&json!({"RenewKeys": {"local_time": 1, "keys": keys}}).to_string())
        };
        assert!(matches!(keys(RENEW_KEYS_MAX), Frame::Message(_)));
        assert!(matches!(keys(RENEW_KEYS_MAX + 1), Frame::Bad(_)));
        let activity = |count| {
            let backends = vec![json!({"backend": "b", "connections": 1}); count];
            read(&json!({"BackendActivity": {"activity_id": 1, "backends": backends}}).to_string())
        };
        assert!(matches!(activity(ACTIVITIES_MAX), Frame::Message(_)));
        assert!(matches!(activity(ACTIVITIES_MAX + 1), Frame::Bad(_)));
        let page = |count| {
            let backends = vec![json!({"backend": "b"}); count];
            read(&json!({"Backends": {"backends": backends, "last": true}}).to_string())
        };
        assert!(matches!(page(BACKENDS_PER_PAGE_MAX), Frame::Message(_)));
        assert!(matches!(page(BACKENDS_PER_PAGE_MAX + 1), Frame::Bad(_)));
        let logs = |count| {
            let lines = vec![""; count];
            read(&json!({"Logs": {"id": 1, "lines": lines, "last": true}}).to_string())
        };
        assert!(matches!(logs(LOGS_BYTES_MAX), Frame::Message(_)));
        assert!(matches!(logs(LOGS_BYTES_MAX + 1), Frame::Bad(_)));
        let commit = |name: &str, bytes: usize| {
            let save = json!({"id": "1-1-1", "kind": "running", "as_of_ms": 1, "bytes": 1, "files": 1});
            let manifest = "AAAA".repeat(bytes / 3);
            let small = json!({"key": {"name": name}, "save": save, "manifest": manifest, "jobs": []});
            read(&json!({"FilesQuery": {"id": 1, "body": {"Commit": small}}}).to_string())
        };
        assert!(matches!(commit("k", SMALL_SAVE_BYTES_MAX), Frame::Message(_)));
        assert!(matches!(commit("k", SMALL_SAVE_BYTES_MAX + 3), Frame::Bad(_)));
        assert!(matches!(commit("a\0b", 3), Frame::Bad(_)));
        let report = |backend: &str, earlier: &[&str]| {
            let state = |status| json!({"status": status, "address": "10.0.0.5:80"});
            let event =
                json!({"event_id": 1, "backend_id": backend, "state": state("ready"), "timestamp": 1});
            let earlier: Vec<Value> = earlier.iter().copied().map(state).collect();
            read(&json!({"BackendReport": {"event": event, "earlier": earlier}}).to_string())
        };
        assert!(matches!(report("b", &["loading", "starting", "waiting"]), Frame::Message(_)));
        assert!(matches!(report("b", &["loading"; EARLIER_STATES_MAX + 1]), Frame::Bad(_)));
        assert!(matches!(report("b", &["ready"]), Frame::Bad(_)));
        assert!(matches!(report("b", &["flying"]), Frame::Bad(_)));
        assert!(matches!(report("B", &[]), Frame::Bad(_)));
        let ack = json!({"AckAction": {"action_id": "x".repeat(65)}}).to_string();
        assert!(matches!(read(&ack), Frame::Bad(_)));
        let large = json!({"BackendMetrics": "x".repeat(BODY_BYTES_MAX)}).to_string();
        assert!(matches!(read(&large), Frame::Bad(_)));
    }
}
