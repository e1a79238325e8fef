//! The backend that tests run. It serves HTTP, records its start and end in a journal, and detects a second
//! running backend of its key. Every HTTP answer is its environment as JSON, with a random `instance` and the
//! `pid`. `POST /events` gets that as the one event of a stream that stays open, and `/socket` is a WebSocket
//! (see [`sockets`]).
//!
//! | variable | meaning |
//! | --- | --- |
//! | `HOST`, `PORT`, `SESSION_BACKEND_…` | set by the drone |
//! | `JOURNAL` | file of the journal |
//! | `LOCKDIR`, `LOCK_NAME` | directory and name of the file that it locks while it runs; by default the key's name |
//! | `REQUESTS` | file to which it appends each request's path. It then never responds to `/hang`, responds to `/held` once the file is removed, and exits on `/crash` |
//! | `BROKER_DIR` | directory of the socket through which an isolated backend opens these files |
//! | `OUTPUT` | a line that it writes to standard output at its start |
//! | `START_DELAY_MS` | time before it listens |
//! | `IGNORE_TERM=1` | SIGTERM does not end it |
//! | `TERM_DELAY_MS` | time between SIGTERM and its end |
//! | `EXIT_AFTER_MS` | time after which it ends by itself |
//! | `ALIVE_EVERY_MS` | interval of further entries in the journal |
//! | `RESOURCE` | `HOST:PORT` of a resource to which it keeps writing with its fencing token |
//! | `SITTERS` | number of grandchildren that only SIGKILL ends, each in its own session |
//! | `ROW_BYTES` | size of the files that it keeps (see [`rows`]). Its responses then have `rows` too |
//! | `LEDGER`, `LEDGER_ROUND_MS` | file in which it reports the files that it starts on (see [`ledger`]), and the interval at which it rewrites some. A POST is then a write, whose number the response has as `write`. Every response has the number of `writes` so far |
//! | `LEDGER_REPLACES` | each write replaces the file of writes, and does not append to it |
//! | `BALLAST_FILES` | number of files that it makes in `HOLDFAST_FILES_DIR` unless they are there, and then leaves alone |
//! | `HOG`, `HOG_AFTER_MS` | a resource that it uses up (see [`hog`]), and the time between listening and that |
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test that panics has found something")]

mod command;
mod hog;
mod ledger;
mod rows;
mod sockets;

use holdfast_tests::harness::{OVERLAP, open_shared};
use nix::sys::signal::{SigSet, Signal};
use nix::time::{ClockId, clock_gettime};
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio, exit};
use std::sync::{Arc, Mutex};
use std::thread::{Builder, sleep, spawn};
use std::time::Duration;

/// Exit code if another backend of the key is running.
const EXIT_OVERLAP: i32 = 99;
/// Time between two writes to the resource.
const WRITE_EVERY: Duration = Duration::from_millis(25);
/// Time between the head of a streamed response and the work, so that the save for the head lacks that work.
const EVENT_DELAY: Duration = Duration::from_millis(300);
/// Argument of a grandchild, which sleeps until it is killed.
const SITTER: &str = "sit";
/// Argument of the child that starts it.
const SITTER_PARENT: &str = "leave-sitter";

struct Life {
    /// The mutex locks out the other threads, the lock of the file the other processes.
    journal: Mutex<File>,
    instance: String,
}

fn env(name: &str) -> String {
    std::env::var(name).unwrap_or_default()
}

fn lock_name() -> String {
    Some(env("LOCK_NAME")).filter(|name| !name.is_empty()).unwrap_or_else(|| env("SESSION_BACKEND_KEY"))
}

fn env_ms(name: &str) -> Option<Duration> {
    std::env::var(name).ok()?.parse().ok().map(Duration::from_millis)
}

impl Life {
    /// Appends one line. Other backends write to the same file.
    fn write(&self, what: &str) {
        let journal = self.journal.lock().expect("no thread panics with it");
        journal.lock().expect("the journal's lock");
        // The clock is read under the lock, so that the lines are in the order of their times.
        let boot = clock_gettime(ClockId::CLOCK_BOOTTIME).expect("CLOCK_BOOTTIME");
        let boot_ms = boot.tv_sec() * 1000 + boot.tv_nsec() / 1_000_000;
        let words = [
            what,
            &env("SESSION_BACKEND_KEY"),
            &env("SESSION_BACKEND_FENCING_TOKEN"),
            &env("SESSION_BACKEND_ID"),
            &self.instance,
            &boot_ms.to_string(),
            &lock_name(),
        ];
        let line = words.join("\t") + "\n";
        (&*journal).write_all(line.as_bytes()).expect("writing the journal");
        journal.unlock().expect("the journal's lock");
    }

    fn end(&self, code: i32) -> ! {
        self.write("stop");
        exit(code);
    }
}

/// Returns the request line. The body is read too, because closing a socket with unread data resets the connection.
fn read_request(stream: &TcpStream) -> std::io::Result<String> {
    let mut reader = BufReader::new(stream);
    let mut lines = (&mut reader).lines();
    let (head, mut body_bytes) = (lines.next().transpose()?.unwrap_or_default(), 0);
    while let Some(line) = lines.next().transpose()?.filter(|line| !line.is_empty()) {
        if let Some(length) = line.to_ascii_lowercase().strip_prefix("content-length:") {
            body_bytes = length.trim().parse().unwrap_or(0);
        }
    }
    std::io::copy(&mut reader.take(body_bytes), &mut std::io::sink())?;
    Ok(head)
}

/// Carries out the request with this request line, and returns the body of its response.
fn carry_out(head: &str, instance: &str) -> String {
    let mut all: serde_json::Map<String, serde_json::Value> =
        std::env::vars().map(|(name, value)| (name, value.into())).collect();
    all.insert("instance".to_owned(), instance.into());
    if let Ok(row_bytes) = env("ROW_BYTES").parse() {
        all.insert("rows".to_owned(), rows::serve(head.split(' ').nth(1).unwrap_or("/"), row_bytes).into());
    }
    all.extend(ledger::serve(head).map(|number| ("write".to_owned(), number.into())));
    all.extend(ledger::own_writes().map(|count| ("writes".to_owned(), count.into())));
    all.insert("pid".to_owned(), std::process::id().into());
    serde_json::Value::from(all).to_string()
}

fn answer(stream: &TcpStream, instance: &str) -> std::io::Result<()> {
    if sockets::is_requested(stream) {
        return sockets::serve(stream, |line| carry_out(line, instance));
    }
    let head = read_request(stream)?;
    let is_streamed = head.starts_with("POST /events ");
    if is_streamed {
        (&*stream)
            .write_all(b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\nconnection: close\r\n\r\n")?;
        sleep(EVENT_DELAY);
    }
    if let (Ok(file), Some(path)) = (std::env::var("REQUESTS"), head.split(' ').nth(1)) {
        open_shared(&file)?.write_all(format!("{path}\n").as_bytes())?;
        match path {
            "/hang" => sleep(Duration::MAX),
            "/held" => {
                while Path::new(&file).exists() {
                    sleep(Duration::from_millis(100));
                }
            }
            "/crash" => exit(1),
            _ => {}
        }
    }
    let body = carry_out(&head, instance);
    if is_streamed {
        (&*stream).write_all(format!("data: {body}\n\n").as_bytes())?;
        // The response ends only when its client has left.
        return (&*stream).read(&mut [0]).map(drop);
    }
    let sent = if head.starts_with("HEAD") { "" } else { body.as_str() };
    let length = body.len();
    let head = "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\nconnection: close";
    (&*stream).write_all(format!("{head}\r\ncontent-length: {length}\r\n\r\n{sent}").as_bytes())
}

fn make_ballast(count: usize) {
    for number in 0..count {
        let path = Path::new(&env("HOLDFAST_FILES_DIR")).join(format!("ballast-{number}"));
        if !path.exists() {
            std::fs::write(path, number.to_string()).expect("a file in the key's directory");
        }
    }
}

/// Keeps writing to the resource, and connects again after an error.
fn use_resource(addr: &str) {
    let line = format!(
        "{}\t{}\t{}\n",
        env("SESSION_BACKEND_KEY"),
        env("SESSION_BACKEND_FENCING_TOKEN"),
        env("SESSION_BACKEND_ID")
    );
    let session = || -> std::io::Result<()> {
        let stream = TcpStream::connect(addr)?;
        stream.set_nodelay(true)?;
        let mut answers = BufReader::new(&stream);
        loop {
            (&stream).write_all(line.as_bytes())?;
            if answers.read_line(&mut String::new())? == 0 {
                return Ok(());
            }
            sleep(WRITE_EVERY);
        }
    };
    loop {
        // The resource ends with its test.
        let _ = session();
        sleep(WRITE_EVERY);
    }
}

/// Starts a grandchild in its own session, as an arbitrary backend may leave one behind.
fn leave_sitter() {
    let this = std::env::current_exe().expect("this program");
    let mut command = Command::new(this);
    command.arg(SITTER_PARENT).stdin(Stdio::null());
    command.spawn().expect("a child").wait().expect("the child, which ends at once");
}

/// Runs as the child or the grandchild.
#[expect(clippy::zombie_processes, reason = "the process that adopts the grandchild waits for it")]
fn child(what: &str) {
    if what == SITTER_PARENT {
        let this = std::env::current_exe().expect("this program");
        let mut command = Command::new(this);
        command.arg(SITTER).stdin(Stdio::null());
        // SAFETY: setsid is async-signal-safe, and nothing is allocated.
        unsafe {
            command.pre_exec(|| Ok(nix::unistd::setsid().map(drop)?));
        }
        let _ = command.spawn().expect("a child");
        return;
    }
    SigSet::all().thread_block().expect("blocking all signals");
    loop {
        sleep(Duration::from_secs(3_600));
    }
}

fn main() {
    match std::env::args().nth(1).as_deref() {
        Some(command::WRITER) => exit(command::write().is_err().into()),
        Some(command::REWRITER) => exit(command::rewrite().is_err().into()),
        _ => {}
    }
    if let Some(what) =
        std::env::args().nth(1).filter(|what| [SITTER, SITTER_PARENT].contains(&what.as_str()))
    {
        child(&what);
        return;
    }
    // Blocked before the first thread starts, and so in all threads.
    let mut term = SigSet::empty();
    term.add(Signal::SIGTERM);
    term.thread_block().expect("blocking SIGTERM");
    if let Ok(line) = std::env::var("OUTPUT") {
        writeln!(std::io::stdout(), "{line}").expect("standard output");
    }

    let journal = open_shared(env("JOURNAL")).expect("the journal");
    let instance =
        std::fs::read_to_string("/proc/sys/kernel/random/uuid").expect("a random name").trim().to_owned();
    let life = Arc::new(Life { journal: Mutex::new(journal), instance });

    let lock = open_shared(Path::new(&env("LOCKDIR")).join(lock_name())).expect("the lock file");
    if lock.try_lock().is_err() {
        life.write(OVERLAP);
        exit(EXIT_OVERLAP);
    }
    life.write("start");
    make_ballast(env("BALLAST_FILES").parse().unwrap_or(0));
    if let Ok(starts_file) = std::env::var("LEDGER") {
        ledger::open(&starts_file, env_ms("LEDGER_ROUND_MS"));
    }
    for _ in 0..env("SITTERS").parse().unwrap_or(0) {
        leave_sitter();
    }
    if let Ok(addr) = std::env::var("RESOURCE") {
        spawn(move || use_resource(&addr));
    }
    if let Some(every) = env_ms("ALIVE_EVERY_MS") {
        let life = Arc::clone(&life);
        spawn(move || {
            loop {
                sleep(every);
                life.write("alive");
            }
        });
    }

    if let Some(after) = env_ms("EXIT_AFTER_MS") {
        let life = Arc::clone(&life);
        spawn(move || {
            sleep(after);
            life.end(0);
        });
    }
    {
        let life = Arc::clone(&life);
        let ignores = env("IGNORE_TERM") == "1";
        spawn(move || {
            loop {
                term.wait().expect("waiting for SIGTERM");
                life.write("term");
                if !ignores {
                    sleep(env_ms("TERM_DELAY_MS").unwrap_or_default());
                    life.end(0);
                }
            }
        });
    }
    sleep(env_ms("START_DELAY_MS").unwrap_or_default());
    let port: u16 = env("PORT").parse().expect("PORT");
    let host = env("HOST").parse().unwrap_or(Ipv4Addr::LOCALHOST);
    let listener = TcpListener::bind((host, port)).expect("listening on PORT");
    // A burst would overflow the standard library's backlog of 128.
    // SAFETY: the descriptor is open, and no memory is passed.
    unsafe { libc::listen(listener.as_raw_fd(), libc::SOMAXCONN) };
    if let Ok(what) = std::env::var("HOG") {
        spawn(move || {
            sleep(env_ms("HOG_AFTER_MS").unwrap_or_default());
            hog::run(&what)
        });
    }
    for stream in listener.incoming().flatten() {
        let life = Arc::clone(&life);
        // It fails if a hog has taken all threads, and the response if the caller has gone.
        let _ = Builder::new().spawn(move || answer(&stream, &life.instance).ok());
    }
}
