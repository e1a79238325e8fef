//! Completes a backend's writes that were cut short when it was paused for a save.
//!
//! SIGSTOP and both cgroup freezers wake a thread that is blocked in a write to a pipe, socket or terminal.
//! The call then returns a short count, and programs such as `python3 -u` drop the rest. The guard therefore
//! attaches to such a thread with ptrace before the stop ends. It makes the thread repeat the call for the
//! remaining bytes, sets the total as the result of the original call, and detaches.
//!
//! A traced thread stays stopped until [`ShortWrites::advance`], so it cannot run during a later pause.

use crate::processes;
use crate::tracer::request;
use libc::{SYS_sendmsg, SYS_sendto, SYS_write, SYS_writev, user_regs_struct};
use nix::errno::Errno;
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;
use std::collections::{HashMap, VecDeque};
use std::fs::{self, File};
use std::io;
use std::mem::MaybeUninit;
use std::ops::Range;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::time::Duration;

/// The shortest interval for polling traced threads. A blocking `waitpid` cannot replace the polling, since
/// it would race with the guard's main thread, which also waits for children.
const POLL_MIN: Duration = Duration::from_micros(50);
const POLL_MAX: Duration = Duration::from_millis(10);
const WRITES: [i64; 4] = [SYS_write, SYS_writev, SYS_sendto, SYS_sendmsg];
/// `-ERESTARTSYS`, the result that a tracer sees for an interrupted call. A send with a timeout returns
/// `EINTR` instead, and is not repeated, since that would restart its timeout.
const INTERRUPTED: i64 = -512;
/// The code segment of 64-bit programs. 32-bit programs have different system call numbers.
const CODE_64: u64 = 0x33;
const SYSCALL_INSTRUCTION_BYTES: u64 = 2;
/// The `si_code` of a stop at the entry to a system call, or at its exit.
const SYSCALL_STOP: i32 = libc::SIGTRAP | 0x80;

/// The traced threads. All methods must be called on one thread, since the kernel ties a tracee to it.
#[derive(Default)]
pub(crate) struct ShortWrites {
    /// Each traced thread with its interrupted write, which is `None` until its first ptrace stop.
    tracees: HashMap<Pid, Option<ShortWrite>>,
    pause: Duration,
}

impl ShortWrites {
    /// Traces a stopped thread if it is returning from a write. If ptrace is denied, the write stays short.
    pub(crate) fn attach(&mut self, thread: i32) {
        let call = processes::read(thread, "syscall").ok().flatten().unwrap_or_default();
        let number = String::from_utf8_lossy(&call).split(' ').next().and_then(|it| it.parse().ok());
        let thread = Pid::from_raw(thread);
        // Kill the traced thread if the guard dies, so that it never runs on with modified registers.
        let options = libc::PTRACE_O_TRACESYSGOOD | libc::PTRACE_O_EXITKILL;
        if number.is_some_and(|number| WRITES.contains(&number))
            && request(libc::PTRACE_SEIZE.into(), thread, options).is_ok()
        {
            let _ = request(libc::PTRACE_INTERRUPT.into(), thread, 0);
            self.tracees.insert(thread, None);
            self.pause = Duration::ZERO;
        }
    }

    /// Resumes each tracee that is in a ptrace stop. Returns when to call this again, if any tracee is left.
    pub(crate) fn advance(&mut self) -> Option<Duration> {
        self.tracees.retain(|&thread, write| match step(thread, write) {
            Ok(is_traced) => {
                self.pause = Duration::ZERO;
                is_traced
            }
            // The thread is not in a ptrace stop: it is writing, or has been killed.
            Err(_) => reap_if_ended(thread) != Err(Errno::ECHILD),
        });
        self.pause = (self.pause * 2).clamp(POLL_MIN, POLL_MAX);
        (!self.tracees.is_empty()).then_some(self.pause)
    }
}

/// Reaps a dead tracee so that its parent is notified. The main thread reaps the guard's own children.
fn reap_if_ended(thread: Pid) -> nix::Result<()> {
    let mut flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::__WALL;
    let process = processes::one(thread.as_raw()).ok().flatten();
    flags.set(WaitPidFlag::WNOWAIT, process.is_none_or(|it| it.parent == Pid::this().as_raw()));
    waitid(Id::Pid(thread), flags).map(drop)
}

/// Handles one ptrace stop. Returns whether the thread is still traced.
fn step(thread: Pid, write: &mut Option<ShortWrite>) -> io::Result<bool> {
    // SAFETY: `PTRACE_GETSIGINFO` fills a `siginfo_t`.
    let stop = unsafe { get::<libc::siginfo_t>(libc::PTRACE_GETSIGINFO.into(), thread) }?;
    // SAFETY: `PTRACE_GETREGS` fills a `user_regs_struct`.
    let registers = unsafe { get::<user_regs_struct>(libc::PTRACE_GETREGS.into(), thread) }?;
    let is_event = stop.si_code >> 8 == libc::PTRACE_EVENT_STOP;
    let signal = if is_event || stop.si_code == SYSCALL_STOP { 0 } else { stop.si_signo };
    if write.is_none() {
        *write = ShortWrite::of(thread, registers);
    }
    let Some(write) = write else {
        return request(libc::PTRACE_DETACH.into(), thread, signal).map(|()| false);
    };
    let is_over = if stop.si_code == SYSCALL_STOP {
        write.is_in_call = !write.is_in_call;
        !write.is_in_call && write.take_result(registers.rax.cast_signed())
    } else {
        // Give up if a signal with a handler arrives, since that cuts a write short even without a pause.
        signal != 0 && processes::has_handler(thread.as_raw(), signal).unwrap_or(true)
    };
    // Another thread may have closed the descriptor, and opened something else under its number.
    let is_replaced = !write.is_in_call && stream_of(thread, write.returned.rdi) != Some(write.stream);
    if is_over || is_replaced {
        set_registers(thread, &write.returned)?;
        return request(libc::PTRACE_DETACH.into(), thread, signal).map(|()| false);
    }
    if !write.is_in_call {
        set_registers(thread, &write.next_call())?;
    }
    // Under job control the thread stays stopped until SIGCONT.
    let is_job_control = is_event && stop.si_signo != libc::SIGTRAP;
    let resume = if is_job_control { libc::PTRACE_LISTEN } else { libc::PTRACE_SYSCALL };
    request(resume.into(), thread, signal).map(|()| true)
}

/// Returns the device and inode at `descriptor` if it is a pipe, socket or terminal.
fn stream_of(thread: Pid, descriptor: u64) -> Option<(u64, u64)> {
    let found = fs::metadata(format!("/proc/{thread}/fd/{}", descriptor as u32)).ok()?;
    let kind = found.file_type();
    (kind.is_fifo() || kind.is_socket() || kind.is_char_device()).then(|| (found.dev(), found.ino()))
}

struct ShortWrite {
    /// The device and inode that the write goes to.
    stream: (u64, u64),
    /// The registers at the return of the original call. `rax` counts the bytes written so far.
    returned: user_regs_struct,
    /// The address ranges that remain to be written. No range is empty.
    rest: VecDeque<Range<u64>>,
    /// The flags of a send, or `None` for a write.
    send_flags: Option<u64>,
    is_in_call: bool,
}

impl ShortWrite {
    /// Decodes a partial write from the registers. The kernel itself restarts a call that wrote nothing.
    fn of(thread: Pid, returned: user_regs_struct) -> Option<Self> {
        let user_regs_struct { rax, rsi, rdx, r10, .. } = returned;
        // Detect a call that the kernel has rewound to restart it: `rip` is not the return address (`rcx`).
        let is_rewound = rax == returned.orig_rax && returned.rip != returned.rcx;
        if returned.cs != CODE_64 || rax.cast_signed() <= 0 || is_rewound {
            return None;
        }
        // Reads the `index`th pair of words at `array` in the tracee's memory: an `iovec`'s address and
        // length, or at index 1 of a `msghdr`, those of its `iovec` array.
        let pair = |array: u64, index: u64| {
            let mut bytes = [0; 16];
            let memory = File::open(format!("/proc/{thread}/mem")).ok()?;
            memory.read_exact_at(&mut bytes, array.checked_add(16 * index)?).ok()?;
            let words = u128::from_le_bytes(bytes);
            Some((words as u64, (words >> 64) as u64))
        };
        let vector = |(array, len): (u64, u64)| -> Option<Vec<_>> {
            (0..len.min(libc::UIO_MAXIOV as u64)).map(|index| pair(array, index)).collect()
        };
        let (buffers, send_flags) = match returned.orig_rax.cast_signed() {
            libc::SYS_write => (vec![(rsi, rdx)], None),
            libc::SYS_writev => (vector((rsi, rdx))?, None),
            libc::SYS_sendto => (vec![(rsi, rdx)], Some(r10)),
            libc::SYS_sendmsg => (vector(pair(rsi, 1)?)?, Some(rdx)),
            _ => return None,
        };
        let rest = buffers.into_iter().map(|(start, len)| start..start.saturating_add(len)).collect();
        let stream = stream_of(thread, returned.rdi)?;
        let mut write = Self { stream, returned, rest, send_flags, is_in_call: false };
        write.skip(rax);
        (!write.rest.is_empty()).then_some(write)
    }

    fn skip(&mut self, mut bytes: u64) {
        self.rest.retain_mut(|buffer| {
            let skipped = bytes.min(buffer.end - buffer.start);
            bytes -= skipped;
            buffer.start += skipped;
            !buffer.is_empty()
        });
    }

    /// Records the result of a repeated call. Returns true if the write is complete, or has failed.
    fn take_result(&mut self, result: i64) -> bool {
        if result <= 0 {
            return result != INTERRUPTED;
        }
        self.returned.rax += result.cast_unsigned();
        self.skip(result.cast_unsigned());
        self.rest.is_empty()
    }

    /// Returns the registers that make the thread repeat its `syscall` instruction for the next buffer.
    fn next_call(&self) -> user_regs_struct {
        let buffer = self.rest.front().cloned().unwrap_or_default();
        let kept_flags = (libc::MSG_NOSIGNAL | libc::MSG_DONTWAIT | libc::MSG_MORE) as u64;
        user_regs_struct {
            rip: self.returned.rip.wrapping_sub(SYSCALL_INSTRUCTION_BYTES),
            rax: if self.send_flags.is_some() { SYS_sendto } else { SYS_write }.cast_unsigned(),
            // Keeps the kernel from restarting the interrupted call by itself.
            orig_rax: u64::MAX,
            rsi: buffer.start,
            rdx: buffer.end - buffer.start,
            r10: self.send_flags.unwrap_or(0) & kept_flags,
            r8: 0,
            r9: 0,
            ..self.returned
        }
    }
}

/// # Safety
///
/// `request` must fill a `T`.
unsafe fn get<T>(request: libc::c_long, thread: Pid) -> io::Result<T> {
    let mut value = MaybeUninit::<T>::zeroed();
    let thread = libc::c_long::from(thread.as_raw());
    // SAFETY: the caller guarantees that `request` fills a `T`.
    unsafe {
        Errno::result(libc::syscall(libc::SYS_ptrace, request, thread, 0usize, value.as_mut_ptr()))?;
        Ok(value.assume_init())
    }
}

fn set_registers(thread: Pid, registers: &user_regs_struct) -> io::Result<()> {
    // SAFETY: the request reads one `user_regs_struct`.
    Errno::result(unsafe {
        libc::ptrace(libc::PTRACE_SETREGS, thread.as_raw(), 0usize, &raw const *registers)
    })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::freezer::Freezer;
    use std::io::Read;
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixStream;
    use std::process::Command;
    use std::time::Instant;

    #[test]
    fn only_a_write_to_a_pipe_socket_or_terminal_is_repeated() {
        use std::os::fd::AsRawFd;
        let stream = |descriptor: i32| stream_of(Pid::this(), descriptor.cast_unsigned().into());
        let (first, second) = UnixStream::pair().unwrap();
        assert!(
            stream(first.as_raw_fd()).is_some() && stream(first.as_raw_fd()) != stream(second.as_raw_fd())
        );
        let file = File::open(std::env::current_exe().unwrap()).unwrap();
        assert_eq!(stream(file.as_raw_fd()), None);
    }

    #[test]
    fn a_blocked_write_returns_its_whole_count_after_any_number_of_stops() {
        let expected: Vec<u8> = (0..=250).cycle().take(251 * 8_000).collect();
        for call in ["os.write(1, d)", "os.writev(1, parts)", "s.send(d)", "s.sendmsg(parts)"] {
            let program = format!(
                "import os, socket; s = socket.socket(fileno=1); d = bytes(range(251)) * 8000\n\
                 parts = [d[:9], b'', d[9:700000], d[700000:]]; assert {call} == len(d)"
            );
            let (mut reader, writer) = UnixStream::pair().unwrap();
            let script = ["-c", "python3 -c \"$0\"; exit $?", &program];
            let mut top = Command::new("sh").args(script).stdout(OwnedFd::from(writer)).spawn().unwrap();
            let freezer = Freezer::Descendants { guard: top.id().cast_signed(), deputy: None };
            let mut received = vec![0];
            reader.read_exact(&mut received).unwrap();
            reader.set_nonblocking(true).unwrap();
            let mut writes = ShortWrites::default();
            let until = Instant::now() + Duration::from_secs(60);
            while reader.read_to_end(&mut received).is_err() {
                drop(freezer.freeze(until, &mut writes).unwrap());
                for _ in 0..8 {
                    std::thread::sleep(writes.advance().unwrap_or(POLL_MIN));
                }
                assert!(Instant::now() < until, "{call} does not end");
            }
            assert!(received == expected, "{call}: {} of {} bytes", received.len(), expected.len());
            assert!(top.wait().unwrap().success(), "{call}");
        }
    }
}
