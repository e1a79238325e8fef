//! Picks a restored cluster's first log index, above every token issued before (invariant 2).
//!
//! No cluster writes a million entries a second. So a log that begins at the wall clock in microseconds stays behind the clock,
//! and the next restore begins above it, whichever backup it takes. That number stays below 2^53 until the year 2255.

use holdfast_keys::TOKEN_MAX;

/// How far a restore advances the log index if the wall clock is wrong. The old cluster is assumed to have
/// written fewer entries than this since the backup.
pub const INDEX_JUMP: u64 = 1 << 32;

/// Returns a restored log's first index. `known` is the largest known token; both times are wall-clock times.
pub fn first_index(known: u64, backup_made_at_ms: u64, now_ms: u64) -> u64 {
    let (clock, jumped) = (now_ms.saturating_mul(1000), known.saturating_add(INDEX_JUMP));
    match clock {
        _ if clock <= known || clock > TOKEN_MAX - 2 * INDEX_JUMP => jumped,
        _ if now_ms < backup_made_at_ms => jumped.max(clock),
        // The clock looks right, so use it even if `known + INDEX_JUMP` is larger. If this log's indexes ran
        // ahead of the clock, a later restore, which also starts from the clock, could repeat them.
        _ => clock,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    /// Every choice of backups for five restores. Each cluster writes 100,000 entries a second and makes two backups.
    #[test]
    fn tokens_grow_across_restores_of_any_backups_in_any_order() {
        fn restore_each(backups: &[(u64, u64)], largest: u64, now_ms: u64, lives_ms: u64, depth: u32) {
            for (index, made_at_ms) in backups.iter().filter(|_| depth > 0) {
                let first = first_index(*index, *made_at_ms, now_ms);
                assert!(first > largest && first < TOKEN_MAX, "{first} after {largest}: {backups:?}");
                let (last, end_ms) = (first + lives_ms * 100, now_ms + lives_ms);
                let backups = [backups, &[(first, now_ms), (last, end_ms)]].concat();
                restore_each(&backups, last, end_ms, lives_ms, depth - 1);
            }
        }
        for lives_ms in [1, 60_000, 365 * 86_400_000] {
            // The last one is of a cluster that commit 1f9606c has restored.
            let backups = [(116, NOW_MS - 9), (404, NOW_MS - 5), (INDEX_JUMP + 500, NOW_MS)];
            restore_each(&backups, INDEX_JUMP + 900, NOW_MS, lives_ms, 5);
        }
    }

    #[test]
    fn a_wrong_clock_leaves_the_jump() {
        let restored = NOW_MS * 1000;
        for wrong_ms in [0, NOW_MS - 1, NOW_MS + 5, u64::MAX / 2] {
            assert_eq!(first_index(restored, NOW_MS + 10, wrong_ms), restored + INDEX_JUMP, "{wrong_ms}");
        }
        assert_eq!(first_index(404, NOW_MS, 60_000), 404 + INDEX_JUMP);
    }
}
