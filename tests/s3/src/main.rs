//! `test-s3 [--listen ADDRESS]` runs the tests' S3 server until it is terminated. It prints `NAME=VALUE` lines: the `AWS_*`
//! variables, and last `HOLDFAST_FILES_STORE` with the URL.

#![allow(clippy::expect_used, clippy::print_stdout, clippy::print_stderr)]

use holdfast_test_s3::S3;
use std::process::ExitCode;
use tokio::signal::unix::{SignalKind, signal};

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let address = match &std::env::args().skip(1).collect::<Vec<_>>()[..] {
        [] => Some(([127, 0, 0, 1], 0).into()),
        [flag, address] if flag == "--listen" => address.parse().ok(),
        _ => None,
    };
    let Some(address) = address else {
        eprintln!("usage: test-s3 [--listen IP:PORT]");
        return ExitCode::from(2);
    };
    let mut terminate = signal(SignalKind::terminate()).expect("cannot handle SIGTERM");
    let s3 = S3::start_at(address).await;
    for (name, value) in s3.variables() {
        println!("{name}={value}");
    }
    println!("HOLDFAST_FILES_STORE={}", s3.url());
    // Returning removes the temporary directory.
    tokio::select! {
        _ = terminate.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
    ExitCode::SUCCESS
}
