//! Parses the requests that a backend makes on its socket. Does no IO.

use super::refusal::{Refusal, RefusalKind};
use holdfast_api::alarms::AlarmTime;
use hyper::{Method, Uri};
use serde::Deserialize;
use serde::de::DeserializeOwned;

const AWAKE_SECONDS_MAX: f64 = 86_400.0;
/// Maximum length of a parameter or parse error that is quoted in an error response.
const QUOTED_CHARS_MAX: usize = 160;

/// A parsed request, before the permission check.
pub(super) enum SocketRequest {
    Describe,
    StayAwake { for_ms: i64 },
    EndAwake,
    ReadAlarm,
    WaitForAlarm,
    SetAlarm(AlarmTime),
    DeleteAlarm,
    Save,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AwakeBody {
    seconds: f64,
}

/// The empty JSON object, accepted by requests that take no body.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NoFields {}

impl SocketRequest {
    pub(super) fn read(method: &Method, uri: &Uri, body: &[u8]) -> Result<Self, Refusal> {
        let route = (method.as_str(), uri.path());
        let mut waits = false;
        for parameter in uri.query().unwrap_or_default().split('&').filter(|it| !it.is_empty()) {
            if route != ("GET", "/alarm") || !matches!(parameter, "wait" | "wait=" | "wait=1" | "wait=true") {
                return Err(invalid(format!(
                    "unknown query parameter `{parameter:.QUOTED_CHARS_MAX$}`; the only one is that of GET /alarm?wait"
                )));
            }
            waits = true;
        }
        let only =
            |methods: &str| RefusalKind::MethodNotAllowed.because(format!("this path takes {methods}"));
        let without_body = match route {
            ("PUT", "/awake") => return Self::stay_awake(body),
            ("PUT", "/alarm") => return Self::set_alarm(body),
            ("GET", "/self") => Self::Describe,
            ("DELETE", "/awake") => Self::EndAwake,
            ("GET", "/alarm") if waits => Self::WaitForAlarm,
            ("GET", "/alarm") => Self::ReadAlarm,
            ("DELETE", "/alarm") => Self::DeleteAlarm,
            ("POST", "/save") => Self::Save,
            (_, "/self") => return Err(only("GET")),
            (_, "/awake") => return Err(only("PUT and DELETE")),
            (_, "/alarm") => return Err(only("GET, PUT and DELETE")),
            (_, "/save") => return Err(only("POST")),
            _ => return Err(RefusalKind::NotFound.because("the paths are /self, /awake, /alarm and /save")),
        };
        if !body.trim_ascii().is_empty() {
            parse::<Option<NoFields>>(body, "empty")?;
        }
        Ok(without_body)
    }

    fn stay_awake(body: &[u8]) -> Result<Self, Refusal> {
        let AwakeBody { seconds } = parse(body, r#"like {"seconds": 300}"#)?;
        if !(1.0..=AWAKE_SECONDS_MAX).contains(&seconds) {
            return Err(invalid(format!("seconds must be 1..={AWAKE_SECONDS_MAX}, got {seconds:?}")));
        }
        Ok(Self::StayAwake { for_ms: (seconds * 1000.0).ceil() as i64 })
    }

    fn set_alarm(body: &[u8]) -> Result<Self, Refusal> {
        let time: AlarmTime = parse(body, r#"like {"in_seconds": 60}"#)?;
        // Only validate the time here. The controller resolves it against its own clock.
        time.resolve(0).map_err(invalid)?;
        Ok(Self::SetAlarm(time))
    }
}

/// Parses a request for the fuzzer in `tests/fuzz`. On failure, returns the error response's body.
#[doc(hidden)]
pub fn check_socket_request(method: &Method, uri: &Uri, body: &[u8]) -> Result<(), String> {
    SocketRequest::read(method, uri, body).map(drop).map_err(|refusal| refusal.body())
}

fn invalid(why: impl ToString) -> Refusal {
    RefusalKind::InvalidRequest.because(why)
}

fn parse<T: DeserializeOwned>(body: &[u8], expected: &str) -> Result<T, Refusal> {
    serde_json::from_slice(body)
        .map_err(|e| invalid(format!("the body must be {expected}: {:.QUOTED_CHARS_MAX$}", e.to_string())))
}
