//! Reports failing writes and recent pauses of writes.

use super::join_first_few;
use holdfast_api::alarms::rfc3339;
use holdfast_api::health::{Finding, FindingKind as Kind, Health};
use holdfast_api::http::WritePause;
use holdfast_api::time::WallTime;
use std::time::Duration;

/// Writes count as failing after this long without a success. Even an idle cluster writes each second.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// How long a write outage stays in the health report: long enough to see Friday night's on Monday.
const PAUSE_NOTED_MS: u64 = 3 * holdfast_tables::DAY_MS;

/// Returns a problem if `silence`, the time since the last successful write, is too long.
pub fn failure(silence: Duration) -> Option<Finding> {
    let seconds = silence.as_secs();
    let message = format!("no write has succeeded for {seconds} s, so no key can be acquired or renewed");
    let advice = "check the controllers' disks, then read their logs";
    (silence >= SILENCE_MAX).then(|| Finding::of(Kind::WritesFailing, message).with_advice(advice))
}

/// Returns a note that lists the recent `pauses`, which must be sorted newest first.
pub fn history(pauses: &[WritePause], now: WallTime) -> Health {
    let recent =
        pauses.iter().filter(|pause| now.ms_since(WallTime::from_ms(pause.ended_at)) < PAUSE_NOTED_MS);
    let describe = |pause: &WritePause| {
        format!("for {} s until {}", pause.length_ms / 1_000, rfc3339(pause.ended_at / 1_000 * 1_000))
    };
    let listed = join_first_few(recent.map(describe), ", ");
    let note =
        (!listed.is_empty()).then(|| Finding::of(Kind::WritesPaused, format!("writes paused {listed}")));
    Health::new(Vec::new(), Vec::from_iter(note))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_silence_is_a_failure() {
        assert_eq!(failure(Duration::from_secs(4)), None);
        assert!(failure(SILENCE_MAX).unwrap().message.starts_with("no write has succeeded for 5 s"));
    }

    #[test]
    fn a_pause_is_a_note_for_three_days() {
        let pauses = [
            WritePause { ended_at: 90_500, length_ms: 4_000 },
            WritePause { ended_at: 60_000, length_ms: 15_200 },
        ];
        let at = |now_ms| history(&pauses, WallTime::from_ms(now_ms));
        let both = "writes paused for 4 s until 1970-01-01T00:01:30Z, for 15 s until 1970-01-01T00:01:00Z";
        assert_eq!(at(100_000), Health::new(Vec::new(), vec![Finding::of(Kind::WritesPaused, both)]));
        assert_eq!(at(90_500 + PAUSE_NOTED_MS).notes, []);
    }
}
