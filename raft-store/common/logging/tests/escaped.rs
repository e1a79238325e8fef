//! A caller's text cannot forge a line. This is the only test of its program, since it replaces the standard error of the process.

#![allow(clippy::unwrap_used, reason = "a panic is a failed test")]

use holdfast_logging::Format;
use std::io::{BufRead, BufReader};
use std::os::fd::AsRawFd;

#[test]
fn a_callers_text_stays_on_its_line() {
    let (reader, writer) = std::io::pipe().unwrap();
    // SAFETY: plain descriptor numbers of this process.
    let own_stderr = unsafe {
        let own_stderr = libc::dup(libc::STDERR_FILENO);
        libc::dup2(writer.as_raw_fd(), libc::STDERR_FILENO);
        own_stderr
    };
    holdfast_logging::start(&"info".parse().unwrap(), Format::Text);
    let text = "a\nb\r\u{2028}\u{202e}\u{b}\u{85}\u{1b}[2J";
    tracing::info!("message {text}");
    tracing::info!(field = %text);
    tracing::info_span!("span", field = %text).in_scope(|| tracing::info!("inside"));
    holdfast_logging::line(text);
    let _ = std::thread::spawn(move || panic!("{text}")).join();
    holdfast_logging::lines("our own\nthe end");
    let log: Vec<String> =
        BufReader::new(reader).lines().map(Result::unwrap).take_while(|line| line != "the end").collect();
    drop(std::panic::take_hook());
    // SAFETY: as above.
    unsafe { libc::dup2(own_stderr, libc::STDERR_FILENO) };
    for line in &log[..5] {
        assert!(line.contains(r"a\nb\r\u{2028}\u{202e}\u{b}\u{85}"), "{log:?}");
        assert!(!line.contains(char::is_control), "{log:?}");
    }
    assert_eq!(log.last().unwrap(), "our own");
}
