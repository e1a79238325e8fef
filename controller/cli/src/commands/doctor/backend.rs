//! The test backend that `holdfast doctor` starts. It is built into `holdfast`, which is on every machine.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

/// When given as the first argument, makes `holdfast` run as the doctor's test backend.
pub(crate) const BACKEND_ARGUMENT: &str = "--doctors-backend";
const HEAD_BYTES_MAX: u64 = 64 * 1024;
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves HTTP until a signal ends the process. Each request writes a file, if the key has files.
pub(crate) fn serve() -> io::Result<ExitCode> {
    let variable = |name| std::env::var(name).map_err(|error| io::Error::other(format!("{name}: {error}")));
    let port: u16 = variable("PORT")?.parse().map_err(io::Error::other)?;
    for stream in TcpListener::bind((variable("HOST")?, port))?.incoming() {
        let stream = stream?;
        // Ignore the result of `respond`: the doctor sees its request fail, and reports that.
        std::thread::spawn(move || respond(&stream));
    }
    Ok(ExitCode::SUCCESS)
}

fn respond(mut stream: &TcpStream) -> io::Result<()> {
    stream.set_read_timeout(Some(READ_TIMEOUT))?;
    let head = BufReader::new(stream.take(HEAD_BYTES_MAX)).lines().map_while(Result::ok);
    // An empty request is the drone's probe of the port, and needs no response.
    if head.take_while(|line| !line.is_empty()).count() == 0 {
        return Ok(());
    }
    if let Some(dir) = std::env::var_os("HOLDFAST_FILES_DIR") {
        std::fs::write(std::path::Path::new(&dir).join("visit"), format!("{:?}\n", SystemTime::now()))?;
    }
    stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")
}
