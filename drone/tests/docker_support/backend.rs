//! The backend in the tests' image: one static program, told by its environment what to do.
//!
//! - answers every HTTP request on `PORT` with its environment;
//! - `LISTEN_ON`: the address to listen on, if not all;
//! - `ON_TERM`: `ignore` SIGTERM, or end with this exit code (0);
//! - `SLOW_TERM`: takes a second for that;
//! - `EXIT_CODE`: ends with it at once;
//! - `BELOW`: does all this in a child, as `sh -c 'backend; exit $?'` does, and passes no signal on;
//! - `BUSY_THREADS`: so many threads are busy from its first `GET` on;
//! - `ASK`: sends this path a `GET` on its `HOLDFAST_SOCKET`, prints the response and ends;
//! - leaves a mark in `/plane-data`, if that is mounted, when it starts.

use std::io::{Read, Write};
use std::sync::atomic::{AtomicI32, AtomicU32, Ordering};

unsafe extern "C" {
    fn signal(number: i32, handler: usize) -> usize;
    fn sleep(seconds: u32) -> u32;
    fn _exit(code: i32) -> !;
}

const SIGTERM: i32 = 15;
const SIG_IGN: usize = 1;
static TERM_CODE: AtomicI32 = AtomicI32::new(0);
static TERM_SECONDS: AtomicU32 = AtomicU32::new(0);

extern "C" fn on_term(_: i32) {
    // SAFETY: async-signal-safe.
    unsafe {
        sleep(TERM_SECONDS.load(Ordering::SeqCst));
        _exit(TERM_CODE.load(Ordering::SeqCst))
    }
}

fn main() {
    let var = |name: &str| std::env::var(name).ok();
    if let Some(path) = var("ASK") {
        let mut stream = std::os::unix::net::UnixStream::connect(var("HOLDFAST_SOCKET").unwrap()).unwrap();
        stream.write_all(format!("GET {path} HTTP/1.1\r\n\r\n").as_bytes()).unwrap();
        print!("{}", std::io::read_to_string(stream).unwrap());
        return;
    }
    if var("BELOW").is_some() {
        let status = std::process::Command::new("/backend").env_remove("BELOW").status().unwrap();
        std::process::exit(status.code().unwrap());
    }
    TERM_SECONDS.store(var("SLOW_TERM").is_some().into(), Ordering::SeqCst);
    let handler = match var("ON_TERM").as_deref() {
        Some("ignore") => SIG_IGN,
        code => {
            TERM_CODE.store(code.map_or(0, |code| code.parse().unwrap()), Ordering::SeqCst);
            on_term as *const () as usize
        }
    };
    // SAFETY: a handler that only ends the process.
    unsafe { signal(SIGTERM, handler) };
    let id = var("SESSION_BACKEND_ID").unwrap();
    if std::path::Path::new("/plane-data").is_dir() {
        std::fs::write(format!("/plane-data/started-{id}"), "").unwrap();
    }
    if let Some(code) = var("EXIT_CODE") {
        println!("ends");
        std::process::exit(code.parse().unwrap());
    }
    static GATE: std::sync::RwLock<()> = std::sync::RwLock::new(());
    let mut closed = Some(GATE.write());
    for _ in 0..var("BUSY_THREADS").map_or(0, |count| count.parse().unwrap()) {
        let work = || {
            drop(GATE.read());
            loop {
                std::hint::spin_loop();
            }
        };
        std::thread::Builder::new().stack_size(64 * 1024).spawn(work).unwrap();
    }
    let port: u16 = var("PORT").unwrap().parse().unwrap();
    let host = var("LISTEN_ON").unwrap_or("0.0.0.0".to_owned());
    let listener = std::net::TcpListener::bind((host, port)).unwrap();
    println!("listens");
    let body: String = std::env::vars().map(|(name, value)| format!("{name}={value}\n")).collect();
    for stream in listener.incoming() {
        let Ok(mut stream) = stream else { continue };
        let mut request = [0u8; 4096];
        let head = stream.read(&mut request).is_ok_and(|n| request[..n].starts_with(b"HEAD"));
        let length = body.len();
        let head_only = format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n");
        let _ = stream.write_all(head_only.as_bytes());
        if !head {
            let _ = stream.write_all(body.as_bytes());
            drop(closed.take());
        }
    }
}
