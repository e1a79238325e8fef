//! What the torture runs in a backend with a ledger, through `/ctrl/key/exec`.

use super::env;
use holdfast_tests::checker::ledger::{COMMAND_DIR, Contents, Ledger, WriteStyle};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

/// Argument of the command.
pub const WRITER: &str = "write";
/// Argument of the child that it leaves behind.
pub const REWRITER: &str = "rewrite";
const ROUND_PAUSE: Duration = Duration::from_millis(2);

/// Adds a write to the backend's ledger, and prints the response. No proxy is between them, so only the
/// command's exit waits for a save.
pub fn write() -> io::Result<()> {
    let mut child = Command::new(std::env::current_exe()?);
    child.arg(REWRITER).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    let host = env("HOST").parse().unwrap_or(Ipv4Addr::LOCALHOST);
    let mut backend = TcpStream::connect(format!("{host}:{}", env("PORT")))?;
    backend.write_all(b"POST /ledger HTTP/1.1\r\n\r\n")?;
    let mut response = String::new();
    backend.read_to_string(&mut response)?;
    let (_, body) = response.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
    writeln!(io::stdout(), "{body}")
}

/// Rewrites a ledger of its own until it is terminated. Each later one in the same backend fails to open that
/// ledger, and exits.
pub fn rewrite() -> io::Result<()> {
    let dir = Path::new(&env("HOLDFAST_FILES_DIR")).join(COMMAND_DIR);
    std::fs::create_dir_all(&dir)?;
    let token = env("SESSION_BACKEND_FENCING_TOKEN").parse().map_err(io::Error::other)?;
    let mut ledger = Ledger::open(&dir, token, &Contents::default(), WriteStyle::Append)?;
    loop {
        sleep(ROUND_PAUSE);
        ledger.next_round()?;
    }
}
