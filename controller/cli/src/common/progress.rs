//! Progress bars. They are drawn on stderr only if it is a terminal, and vanish when they are dropped.

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use std::time::Duration;

const TICK: Duration = Duration::from_millis(100);

pub(crate) fn bytes(doing: &str, total: Option<u64>) -> ProgressBar {
    match total {
        Some(total) => start(doing, total, "{msg} {bar:30} {bytes} of {total_bytes}, {eta} left"),
        None => start(doing, 0, "{msg} {spinner} {bytes}, {bytes_per_sec}"),
    }
}

/// Starts a progress bar that counts log entries. The caller updates the total as it grows.
pub(crate) fn entries(doing: &str) -> ProgressBar {
    start(doing, 1, "{msg} {bar:30} entry {human_pos} of {human_len}, {elapsed}")
}

pub(crate) fn keys(doing: &str, total: u64) -> ProgressBar {
    start(doing, total, "{msg} {bar:30} {human_pos} of {human_len} keys, {eta} left")
}

pub(crate) fn spinner(doing: &str) -> ProgressBar {
    start(doing, 0, "{msg} {spinner} {elapsed}")
}

pub(crate) async fn until<T>(doing: &str, work: impl Future<Output = T>) -> T {
    let _spinner = spinner(doing);
    work.await
}

fn start(doing: &str, total: u64, template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    let bar = ProgressBar::new(total).with_style(style).with_finish(ProgressFinish::AndClear);
    bar.set_message(doing.to_owned());
    if !bar.is_hidden() {
        bar.enable_steady_tick(TICK);
    }
    bar
}
