//! A Chromium that does not notice other tests' networks.

use super::command;
use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET, BPF_W, seccomp_data, sock_filter, sock_fprog};
use nix::errno::Errno;
use std::mem::offset_of;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// The command that starts Chromium.
///
/// Chromium aborts its pending connections whenever the machine gains or loses an address, as it does with
/// every container. So a seccomp filter denies it the netlink socket on which it would hear of that.
pub fn chromium() -> Command {
    let instruction = |code: u32, k: u32, jf: u8| sock_filter { code: code as u16, jt: 0, jf, k };
    let load = |offset: usize| instruction(BPF_LD | BPF_W | BPF_ABS, offset as u32, 0);
    let load_argument = |index: usize| load(offset_of!(seccomp_data, args) + index * size_of::<u64>());
    let skip_unless = |value: u32, count: u8| instruction(BPF_JMP | BPF_JEQ, value, count);
    let mut filter = [
        load(offset_of!(seccomp_data, nr)),
        skip_unless(libc::SYS_socket as u32, 5),
        load_argument(0),
        skip_unless(libc::AF_NETLINK as u32, 3),
        load_argument(2),
        skip_unless(libc::NETLINK_ROUTE as u32, 1),
        instruction(BPF_RET, libc::SECCOMP_RET_ERRNO | libc::EAFNOSUPPORT as u32, 0),
        instruction(BPF_RET, libc::SECCOMP_RET_ALLOW, 0),
    ];
    let mut chromium = command(Path::new("chromium"), None);
    // SAFETY: these only make system calls, nothing is allocated, and the filter outlives the call.
    unsafe {
        chromium.pre_exec(move || {
            nix::sys::prctl::set_no_new_privs()?;
            let program = sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
            let mode = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);
            Errno::result(libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program))?;
            Ok(())
        });
    }
    chromium
}
