//! Ways to write to a file that raise no event, leave its times alone, or need no descriptor in `/proc`.

use libc::{c_int, c_long, c_void};
use parking_lot::Mutex;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::ptr::null_mut;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::thread::JoinHandle;

pub const PAGE: usize = 4096;
pub const MAPPING_BYTES: usize = 256 << 10;
const READ_WRITE: c_int = libc::PROT_READ | libc::PROT_WRITE;

pub fn open(path: &Path) -> File {
    File::options().read(true).write(true).open(path).unwrap()
}

pub fn open_direct(path: &Path) -> File {
    File::options().read(true).write(true).custom_flags(libc::O_DIRECT).open(path).unwrap()
}

/// Calls the kernel, and again if it was interrupted. Closing an io_uring interrupts the threads that have
/// used it.
///
/// # Safety
///
/// The arguments must be valid for that call.
unsafe fn syscall(number: c_long, arguments: &[usize]) -> io::Result<usize> {
    let at = |index: usize| arguments.get(index).copied().unwrap_or(0);
    loop {
        // SAFETY: the caller's.
        let result = unsafe { libc::syscall(number, at(0), at(1), at(2), at(3), at(4), at(5)) };
        match usize::try_from(result).map_err(|_| io::Error::last_os_error()) {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

fn address<T: ?Sized>(value: &mut T) -> usize {
    std::ptr::from_mut(value).expose_provenance()
}

fn number(fd: &impl AsRawFd) -> usize {
    fd.as_raw_fd() as usize
}

pub struct Mapping {
    start: *mut c_void,
    len: usize,
}

// SAFETY: a mapping belongs to the process, not to a thread.
unsafe impl Send for Mapping {}

impl Mapping {
    fn new(len: usize, rights: c_int, flags: c_int, fd: c_int, offset: libc::off_t) -> Self {
        // SAFETY: the kernel chooses an unused address.
        let start = unsafe { libc::mmap(null_mut(), len, rights, flags, fd, offset) };
        assert_ne!(start, libc::MAP_FAILED, "{}", io::Error::last_os_error());
        Self { start, len }
    }

    pub fn writable(file: &File) -> Self {
        Self::new(MAPPING_BYTES, READ_WRITE, libc::MAP_SHARED, file.as_raw_fd(), 0)
    }

    pub fn read_only(file: &File) -> Self {
        Self::new(MAPPING_BYTES, libc::PROT_READ, libc::MAP_SHARED, file.as_raw_fd(), 0)
    }

    /// Inverts a byte, which must be within the file.
    pub fn flip(&self, offset: usize) {
        assert!(offset < self.len);
        // SAFETY: the byte is mapped, and nothing holds a reference to it.
        unsafe {
            let byte = self.start.cast::<u8>().add(offset);
            byte.write_volatile(!byte.read_volatile());
        }
    }

    /// The same for a read-only mapping, which is read-only again afterwards.
    pub fn unprotect_and_flip(&self, offset: usize) {
        // SAFETY: the range is this mapping.
        let protect = |rights| assert_eq!(unsafe { libc::mprotect(self.start, self.len, rights) }, 0);
        protect(READ_WRITE);
        self.flip(offset);
        protect(libc::PROT_READ);
    }

    fn word(&self, offset: u32) -> &AtomicU32 {
        assert!((offset as usize) < self.len && offset.is_multiple_of(4));
        // SAFETY: the word is aligned and mapped, and the kernel accesses it atomically too.
        unsafe { AtomicU32::from_ptr(self.start.byte_add(offset as usize).cast()) }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: the range is this mapping, and it is not used again.
        unsafe { libc::munmap(self.start, self.len) };
    }
}

/// Writes one page with Linux AIO, and waits for the result.
pub fn write_with_aio(file: &File, offset: u64, byte: u8) {
    #[repr(align(4096))]
    struct Aligned([u8; PAGE]);
    /// One for the process, since destroying a context takes tens of milliseconds.
    static CONTEXT: LazyLock<Mutex<usize>> = LazyLock::new(|| {
        let mut context = 0usize;
        // SAFETY: the kernel writes one word.
        unsafe { syscall(libc::SYS_io_setup, &[1, address(&mut context)]) }.unwrap();
        Mutex::new(context)
    });
    const IOCB_CMD_PWRITE: u64 = 1;
    let context = CONTEXT.lock();
    let mut page = Aligned([byte; PAGE]);
    let command = IOCB_CMD_PWRITE | ((number(file) as u64) << 32);
    // `struct iocb` and `struct io_event`, on a little-endian machine.
    let mut request = [0, 0, command, address(&mut page.0) as u64, PAGE as u64, offset, 0, 0];
    let mut event = [0i64; 4];
    let mut requests = [address(&mut request)];
    // SAFETY: the request and its page outlive the write, which the second call waits for.
    unsafe {
        syscall(libc::SYS_io_submit, &[*context, 1, address(&mut requests)]).unwrap();
        syscall(libc::SYS_io_getevents, &[*context, 1, 1, address(&mut event)]).unwrap();
    }
    assert_eq!(event[2], PAGE as i64);
}

/// An io_uring with one slot and one registered file.
pub struct Ring {
    fd: OwnedFd,
    /// `struct io_uring_params`.
    params: [u32; 30],
    queues: Mapping,
    submission: Mapping,
}

impl Ring {
    /// The positions in `params` of the offsets of these fields in `queues`.
    const SQ_TAIL: usize = 11;
    const CQ_HEAD: usize = 20;
    const CQ_TAIL: usize = 21;
    const CQ_MASK: usize = 22;
    const CQES: usize = 25;

    /// Fails where io_uring is turned off.
    pub fn new(file: File) -> io::Result<Self> {
        const IORING_REGISTER_FILES: usize = 2;
        const IORING_OFF_SQES: libc::off_t = 0x1000_0000;
        let mut params = [0u32; 30];
        // SAFETY: `params` has the size of the structure, and the result is a new descriptor.
        let fd = unsafe {
            OwnedFd::from_raw_fd(syscall(libc::SYS_io_uring_setup, &[1, address(&mut params)])? as c_int)
        };
        let mut files = [file.as_raw_fd()];
        let arguments = [number(&fd), IORING_REGISTER_FILES, address(&mut files), 1];
        // SAFETY: the kernel reads one descriptor.
        unsafe { syscall(libc::SYS_io_uring_register, &arguments) }?;
        let map = |offset| Mapping::new(PAGE, READ_WRITE, libc::MAP_SHARED, fd.as_raw_fd(), offset);
        Ok(Self { queues: map(0), submission: map(IORING_OFF_SQES), fd, params })
    }

    /// Waits for the result.
    pub fn write(&self, offset: u64, data: &[u8]) {
        const IORING_OP_WRITE: u64 = 23;
        const IOSQE_FIXED_FILE: u64 = 1 << 8;
        const IORING_ENTER_GETEVENTS: usize = 1;
        let field = |position: usize| self.queues.word(self.params[position]);
        let buffer = data.as_ptr().expose_provenance() as u64;
        // `struct io_uring_sqe`, on a little-endian machine.
        let entry = [IORING_OP_WRITE | IOSQE_FIXED_FILE, offset, buffer, data.len() as u64, 0, 0, 0, 0];
        // SAFETY: the slot is mapped, and the kernel is done with the previous entry.
        unsafe { self.submission.start.cast::<[u64; 8]>().write_volatile(entry) };
        let completed = field(Self::SQ_TAIL).fetch_add(1, SeqCst);
        while field(Self::CQ_TAIL).load(SeqCst) == completed {
            let arguments = [number(&self.fd), 1, 1, IORING_ENTER_GETEVENTS];
            // SAFETY: `data` outlives the write, which this loop waits for.
            unsafe { syscall(libc::SYS_io_uring_enter, &arguments) }.unwrap();
        }
        let completion = self.params[Self::CQES] + 16 * (completed & field(Self::CQ_MASK).load(SeqCst));
        assert_eq!(self.queues.word(completion + 8).load(SeqCst).cast_signed(), data.len() as i32);
        field(Self::CQ_HEAD).fetch_add(1, SeqCst);
    }
}

/// A file whose only descriptor waits in the queue of a Unix socket.
pub struct InFlight {
    sender: UnixDatagram,
    receiver: UnixDatagram,
}

#[repr(C)]
struct Rights {
    header: libc::cmsghdr,
    fd: c_int,
}

impl InFlight {
    pub fn new(file: File) -> Self {
        let (sender, receiver) = UnixDatagram::pair().unwrap();
        transfer(libc::SYS_sendmsg, &sender, file.as_raw_fd(), 0);
        Self { sender, receiver }
    }

    /// Receives the descriptor, uses it, and sends it again.
    pub fn with_file(&self, action: impl FnOnce(&File)) {
        let fd = transfer(libc::SYS_recvmsg, &self.receiver, -1, libc::MSG_CMSG_CLOEXEC);
        assert!(fd >= 0, "no descriptor has arrived");
        // SAFETY: the descriptor is new.
        let file = unsafe { File::from_raw_fd(fd) };
        action(&file);
        transfer(libc::SYS_sendmsg, &self.sender, file.as_raw_fd(), 0);
    }
}

/// Sends or receives an empty message with one descriptor, and returns that descriptor.
fn transfer(call: c_long, socket: &UnixDatagram, fd: c_int, flags: c_int) -> c_int {
    // SAFETY: zeros are valid for both structures, and the message points only to `rights`, which outlives
    // the call.
    unsafe {
        let mut rights = Rights { header: std::mem::zeroed(), fd };
        rights.header.cmsg_len = libc::CMSG_LEN(size_of::<c_int>() as u32) as _;
        rights.header.cmsg_level = libc::SOL_SOCKET;
        rights.header.cmsg_type = libc::SCM_RIGHTS;
        let mut message: libc::msghdr = std::mem::zeroed();
        message.msg_control = (&raw mut rights).cast();
        message.msg_controllen = size_of::<Rights>() as _;
        syscall(call, &[number(socket), address(&mut message), flags as usize]).unwrap();
        rights.fd
    }
}

/// A direct write of zeros to a file's first page, which has set the file's times and has not reached the
/// disk.
///
/// It waits for a page fault in its buffer, which a userfaultfd holds up. Reads of the file go on meanwhile,
/// which they would not if the disk were stalled instead.
pub struct StalledWrite {
    faults: File,
    writer: JoinHandle<()>,
}

impl StalledWrite {
    /// The page must be on the disk already, or the write locks readers out. Fails where there is no
    /// userfaultfd.
    pub fn begin(file: File) -> io::Result<Self> {
        const UFFDIO_API: usize = 0xC018_AA3F;
        const UFFDIO_REGISTER: usize = 0xC020_AA00;
        const UFFDIO_REGISTER_MODE_MISSING: u64 = 1;
        let buffer = Mapping::new(MAPPING_BYTES, READ_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS, -1, 0);
        let start = buffer.start.expose_provenance();
        let mut api = [0xAA_u64, 0, 0];
        let mut range = [start as u64, MAPPING_BYTES as u64, UFFDIO_REGISTER_MODE_MISSING, 0];
        // SAFETY: the descriptor is new, and both arrays have the layouts of their requests.
        let mut faults = unsafe {
            let fd = syscall(libc::SYS_userfaultfd, &[libc::O_CLOEXEC as usize])?;
            let faults = File::from_raw_fd(fd as c_int);
            syscall(libc::SYS_ioctl, &[fd, UFFDIO_API, address(&mut api)])?;
            syscall(libc::SYS_ioctl, &[fd, UFFDIO_REGISTER, address(&mut range)])?;
            faults
        };
        let writer = std::thread::spawn(move || {
            // SAFETY: the buffer is mapped until the call has returned.
            let written = unsafe { syscall(libc::SYS_pwrite64, &[number(&file), start, PAGE, 0]) };
            drop(buffer);
            assert_eq!(written.unwrap(), PAGE);
        });
        faults.read_exact(&mut [0; 32])?;
        Ok(Self { faults, writer })
    }

    pub fn finish(self) {
        drop(self.faults);
        self.writer.join().unwrap();
    }
}

/// How many events an inotify queue holds.
pub fn queued_events_max() -> usize {
    fs::read_to_string("/proc/sys/fs/inotify/max_queued_events").unwrap().trim().parse().unwrap()
}

/// Raises more events for names in `dir` than a queue holds, and leaves the names as they were.
pub fn flood_with_renames(dir: &Path) {
    let names = [dir.join("flood"), dir.join("flooded")];
    File::create(&names[0]).unwrap();
    for _ in 0..=queued_events_max() / 4 {
        fs::rename(&names[0], &names[1]).unwrap();
        fs::rename(&names[1], &names[0]).unwrap();
    }
    fs::remove_file(&names[0]).unwrap();
}
