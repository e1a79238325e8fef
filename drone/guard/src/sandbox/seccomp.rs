//! Blocks two kernel interfaces that namespaces do not isolate: keyrings, which belong to a user, and vsock,
//! which bypasses the network filter. Both fail as on a kernel without them.
//!
//! A seccomp filter sees only a system call's registers, so it also blocks the two ways to create a socket
//! whose family it cannot see: io_uring, and `socketcall` of 32-bit x86.

use libc::{BPF_ABS, BPF_ALU, BPF_AND, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET, sock_filter};
use nix::errno::Errno;
use std::io;

/// The numbers of system calls in one ABI. A process can also use the 32-bit ABI of its machine.
struct Abi {
    /// The ABI's `AUDIT_ARCH_*` value.
    arch: u32,
    /// The number of `add_key`. `request_key` and `keyctl` have the next two numbers.
    add_key: u32,
    socket: u32,
    socketcall: Option<u32>,
}

const X86_64: Abi = Abi { arch: 0xC000_003E, add_key: 248, socket: 41, socketcall: None };
const I386: Abi = Abi { arch: 0x4000_0003, add_key: 286, socket: 359, socketcall: Some(102) };
const AARCH64: Abi = Abi { arch: 0xC000_00B7, add_key: 217, socket: 198, socketcall: None };
const ARM: Abi = Abi { arch: 0x4000_0028, add_key: 309, socket: 281, socketcall: None };
/// The system call numbers of the x32 ABI are those of x86-64 with this bit set.
const X32_BIT: u32 = 0x4000_0000;

/// The number of `io_uring_setup`, which is the same in all ABIs.
const IO_URING_SETUP: u32 = 425;
/// The first argument with which `socketcall` creates a socket.
const SOCKETCALL_SOCKET: u32 = 1;

/// Offsets in `struct seccomp_data`.
const NUMBER: u32 = 0;
const ARCH: u32 = 4;
const FIRST_ARGUMENT: u32 = 16;

fn statement(code: u32, k: u32) -> sock_filter {
    sock_filter { code: code as u16, jt: 0, jf: 0, k }
}

fn skip_if(value: u32, count: u8) -> sock_filter {
    sock_filter { jt: count, ..statement(BPF_JMP | BPF_JEQ, value) }
}

fn skip_unless(value: u32, count: u8) -> sock_filter {
    sock_filter { jf: count, ..statement(BPF_JMP | BPF_JEQ, value) }
}

pub(super) struct SyscallFilter(Vec<sock_filter>);

impl SyscallFilter {
    pub fn new() -> Self {
        let load = |offset| statement(BPF_LD | BPF_ABS, offset);
        let fail = |errno: Errno| statement(BPF_RET, libc::SECCOMP_RET_ERRNO | errno as u32);
        let allow = statement(BPF_RET, libc::SECCOMP_RET_ALLOW);
        let mut program = vec![load(ARCH)];
        for abi in if cfg!(target_arch = "aarch64") { [AARCH64, ARM] } else { [X86_64, I386] } {
            let mut rules = vec![
                load(NUMBER),
                statement(BPF_ALU | BPF_AND, !X32_BIT),
                skip_if(IO_URING_SETUP, 3),
                skip_if(abi.add_key, 2),
                skip_if(abi.add_key + 1, 1),
                skip_unless(abi.add_key + 2, 1),
                fail(Errno::ENOSYS),
            ];
            let by_socketcall = abi.socketcall.map(|number| (number, SOCKETCALL_SOCKET));
            for (number, argument) in by_socketcall.into_iter().chain([(abi.socket, libc::AF_VSOCK as u32)]) {
                rules.extend([
                    skip_unless(number, 4),
                    load(FIRST_ARGUMENT),
                    skip_unless(argument, 1),
                    fail(Errno::EAFNOSUPPORT),
                    allow,
                ]);
            }
            rules.push(allow);
            program.push(skip_unless(abi.arch, rules.len() as u8));
            program.extend(rules);
        }
        // Kill a process of an unknown architecture, so that `probe_sandbox` reports such a machine as unfit.
        program.push(statement(BPF_RET, libc::SECCOMP_RET_KILL_PROCESS));
        Self(program)
    }

    /// Installs the filter for this process. Async-signal-safe.
    pub fn apply(&self) -> io::Result<()> {
        let program = libc::sock_fprog { len: self.0.len() as u16, filter: self.0.as_ptr().cast_mut() };
        // Without this flag, kernels before 5.16 enable mitigations that slow the backend down.
        let flags = libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
        // SAFETY: `program` has a valid pointer and length, and the kernel only reads it.
        Errno::result(unsafe {
            libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const program)
        })?;
        Ok(())
    }
}
