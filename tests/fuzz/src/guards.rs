//! What a guard and its drone send each other, and what the container engine answers a guard.

use crate::Seeds;
use crate::fixtures::lines;
use crate::round_trip::json;
use holdfast_guard::{Arm, Hello, Report, Timeline, Update, parse_engine_answer};

/// Whatever a drone says, the guard does not sleep beyond the hard deadline.
fn follow(update: Update) {
    let mut timeline =
        Timeline::new(Update { soft_boot_ms: 40_000, hard_boot_ms: 50_000, ..Update::default() });
    timeline.update(update.within(update.expiry_ms.unwrap_or(60_000), 1_000));
    for now_ms in [1_000, 45_000, 100_000] {
        timeline.may_start(now_ms);
        timeline.due(now_ms);
        assert!(timeline.next_wake().is_none_or(|wake| wake <= timeline.hard_at()));
    }
}

pub fn message(input: &[u8]) -> bool {
    json::<Update>(input).map(follow).is_some()
        | json::<Arm>(input).map(|arm| (arm.work(), follow(arm.update))).is_some()
        | json::<Hello>(input).is_some()
        | json::<Report>(input).is_some()
}

pub fn messages() -> Seeds {
    lines(include_str!("../seeds/guard.jsonl"))
}

pub fn engine_answer(input: &[u8]) -> bool {
    let _ = parse_engine_answer(input, false);
    parse_engine_answer(input, true).is_ok_and(|answer| answer.map(|answer| answer.message()).is_some())
}

pub fn engine_answers() -> Seeds {
    let answers = [
        "HTTP/1.1 409 Conflict\r\nContent-Length: 28\r\n\r\n{\"message\":\"is not running\"}",
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n12\r\n{\"StatusCode\":137}\r\n0\r\n\r\n",
        "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 204 No Content\r\n\r\n",
    ];
    answers.map(Vec::from).into()
}
