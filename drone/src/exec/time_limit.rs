//! The timeout of a command. It limits how long the command runs, not how long its caller takes to read.

use holdfast_api::exec::{ExecExit, TIMED_OUT_CODE};
use std::io;
use std::pin::pin;
use std::time::Duration;
use tokio::time::timeout;

/// Timeout for checking whether a command has exited. Docker can block for 2 s after an exit.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Waits for `exit`, and kills the command if it is still running after `limit`.
pub(super) async fn exit_within(
    limit: Duration,
    exit: impl Future<Output = io::Result<i32>>,
    has_exited: impl Future<Output = bool>,
    kill: impl FnOnce(),
) -> ExecExit {
    let mut exit = pin!(exit);
    let mut timed_out = false;
    let code = if let Ok(code) = timeout(limit, &mut exit).await {
        code
    } else if timeout(CHECK_TIMEOUT, has_exited).await == Ok(true) {
        exit.await
    } else {
        timed_out = true;
        kill();
        exit.await.map(|_| TIMED_OUT_CODE)
    };
    let problem = code.as_ref().err().map(|e| format!("its outcome is unknown: {e}"));
    ExecExit { code: code.ok(), problem, timed_out }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::{pending, ready};
    use tokio::time::sleep;

    async fn code_after_a_late_read(has_exited: impl Future<Output = bool>) -> Option<i32> {
        let exit = async {
            sleep(Duration::from_secs(60)).await;
            Ok(7)
        };
        let mut is_killed = false;
        let ended = exit_within(Duration::from_secs(1), exit, has_exited, || is_killed = true).await;
        assert_eq!(is_killed, ended.timed_out);
        ended.code
    }

    #[tokio::test(start_paused = true)]
    async fn a_command_that_exits_in_time_keeps_its_code_however_late_its_output_is_read() {
        assert_eq!(code_after_a_late_read(ready(true)).await, Some(7));
    }

    #[tokio::test(start_paused = true)]
    async fn a_command_that_may_still_be_running_is_killed() {
        assert_eq!(code_after_a_late_read(ready(false)).await, Some(TIMED_OUT_CODE));
        assert_eq!(code_after_a_late_read(pending()).await, Some(TIMED_OUT_CODE));
    }
}
