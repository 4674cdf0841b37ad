//! Tests of the ring without a fault of the disk.

use std::ffi::{c_int, c_ulong};

use super::*;
use crate::disk::{Aligned, Appendable, BackendChoice, Disk, OsDisk};
use crate::{Config, Log};

const NO_RING: &str = "this test needs io_uring: set the sysctl kernel.io_uring_disabled to 0, \
                       and allow its calls in the seccomp profile of a container";

/// A new ring can be disabled, and then refuses requests until it is enabled.
#[test]
#[ignore = "needs io_uring"]
fn a_write_that_is_submitted_late_completes_once() {
    let path = std::env::temp_dir().join(format!("cairnlog-late-{}", std::process::id()));
    let disk = OsDisk::open(&path, true, BackendChoice::Blocking).unwrap();
    let file = disk.create("file", 8192).unwrap();
    let ring = IoUring::builder().setup_r_disabled().build(ENTRIES).expect(NO_RING);
    let mut queue = UringQueue::with_ring(ring).unwrap();
    for id in 0..2 {
        let mut buffer = Appendable::alone(4096);
        buffer.push(&[7; 4096]);
        let file = Arc::clone(&file);
        let bytes = buffer.freeze();
        queue.submit(Write { id, file, offset: id * 4096, bytes }).unwrap();
    }
    queue.ring.submitter().register_enable_rings().unwrap();
    let mut completions = Vec::new();
    while queue.writes.iter().any(Option::is_some) {
        queue.wait(&mut completions, None).unwrap();
    }
    queue.wait(&mut completions, Some(Duration::from_millis(10))).unwrap();
    let mut ids: Vec<u64> = completions.iter().map(|completion| completion.id).collect();
    ids.sort_unstable();
    assert_eq!(ids, [0, 1]);
    assert!(completions.iter().all(|completion| completion.result.is_ok()));
    let mut read = Aligned::zeroed(8192);
    file.read_direct_at(&mut read, 0).unwrap();
    assert!(read.iter().all(|byte| *byte == 7));
    std::fs::remove_dir_all(&path).unwrap();
}

/// RING-6. A limit of threads would apply to all tests, so this one plays the kernel's part.
#[test]
#[ignore = "needs io_uring"]
fn blocking_calls_replace_a_missing_worker() {
    for (errno, syncing) in
        [(Errno::CANCELED, false), (Errno::CANCELED, true), (Errno::AGAIN, false)]
    {
        let path = std::env::temp_dir().join(format!("cairnlog-worker-{}", std::process::id()));
        let disk = OsDisk::open(&path, true, BackendChoice::Blocking).unwrap();
        let file = disk.create("file", 8192).unwrap();
        let [first, second] = [0, 1].map(|id| {
            let mut buffer = Appendable::alone(4096);
            buffer.push(&[7; 4096]);
            Write { id, file: Arc::clone(&file), offset: id * 4096, bytes: buffer.freeze() }
        });
        let mut queue = UringQueue::new().expect(NO_RING);
        let descriptor = file_of(&first).unwrap().writer().unwrap();
        let method = DurableWrite::WriteThenSync;
        let written = if syncing { 4096 } else { 0 };
        queue.writes[0] = Some(InFlight { write: first, descriptor, method, written, syncing });
        queue.handle_completion(0, -errno.raw_os_error()).unwrap().result.unwrap();

        queue.submit(second).unwrap();
        assert!(queue.writes.iter().all(Option::is_none), "the ring gets no further write");
        let mut completions = Vec::new();
        queue.wait(&mut completions, None).unwrap();
        assert!(matches!(completions[..], [Completion { id: 1, result: Ok(()) }]));
        let mut read = Aligned::zeroed(8192);
        file.read_direct_at(&mut read, 0).unwrap();
        assert!(read.iter().all(|byte| *byte == 7));
        std::fs::remove_dir_all(&path).unwrap();
    }
}

/// See io_uring_enter(2).
#[test]
fn a_kernel_without_memory_is_asked_again() {
    for errno in [Errno::AGAIN, Errno::BUSY, Errno::INTR, Errno::TIME] {
        ignore_transient_error(Err(errno.into())).unwrap();
    }
    ignore_transient_error(Err(Errno::IO.into())).unwrap_err();
}

/// `sock_filter` of linux/filter.h.
#[repr(C)]
struct Instruction {
    code: u16,
    skip_if_true: u8,
    skip_if_false: u8,
    value: u32,
}

/// `sock_fprog` of linux/filter.h.
#[repr(C)]
struct Filter {
    length: u16,
    instructions: *const Instruction,
}

unsafe extern "C" {
    fn prctl(option: c_int, ...) -> c_int;
}

/// Makes `io_uring_enter` fail in this thread, and in those that it starts. Returns false if the
/// kernel has no seccomp filters.
fn forbid_entering(errno: Errno) -> bool {
    const LOAD_CALL_NUMBER: u16 = 0x20;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;
    const IO_URING_ENTER: u32 = 426;
    const SECCOMP_RET_ERRNO: u32 = 0x0005_0000;
    const SECCOMP_RET_ALLOW: u32 = 0x7fff_0000;
    const PR_SET_SECCOMP: c_int = 22;
    const SECCOMP_MODE_FILTER: c_ulong = 2;
    let plain = |code, value| Instruction { code, skip_if_true: 0, skip_if_false: 0, value };
    let instructions = [
        plain(LOAD_CALL_NUMBER, 0),
        Instruction { skip_if_false: 1, ..plain(JUMP_IF_EQUAL, IO_URING_ENTER) },
        plain(RETURN, SECCOMP_RET_ERRNO | errno.raw_os_error().unsigned_abs()),
        plain(RETURN, SECCOMP_RET_ALLOW),
    ];
    let filter = Filter { length: 4, instructions: instructions.as_ptr() };
    rustix::thread::set_no_new_privs(true).unwrap();
    // SAFETY: the kernel copies the filter and its instructions, which live until this returns.
    unsafe { prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &raw const filter) == 0 }
}

/// RING-5.
#[test]
#[ignore = "needs io_uring"]
fn blocking_calls_replace_a_ring_that_cannot_be_entered() {
    for errno in [Errno::PERM, Errno::NOSYS, Errno::AGAIN] {
        let path = std::env::temp_dir().join(format!("cairnlog-enter-{}", std::process::id()));
        let in_sandbox = || {
            let probed_before = OsDisk::open(&path, true, BackendChoice::Auto).unwrap();
            IoUring::new(ENTRIES).expect(NO_RING);
            assert!(forbid_entering(errno), "this test needs a kernel with seccomp filters");
            probed_before.write_queue().unwrap();
            assert_eq!(probed_before.backend_name(), "blocking");
            assert!(OsDisk::open(&path, false, BackendChoice::Uring).is_err());
            let (log, report) = Log::open(&path, Config::with_segment_bytes(64 << 10)).unwrap();
            assert!(report.backend_reason.contains("io_uring_enter failed"), "{report:?}");
            let lsn = log.submit(b"through the queue").unwrap().wait().unwrap();
            assert_eq!(log.read(lsn).unwrap().bytes(), b"through the queue");
            log.close().unwrap();
        };
        // A filter stays with its thread for good.
        std::thread::scope(|scope| scope.spawn(in_sandbox).join().unwrap());
        std::fs::remove_dir_all(&path).unwrap();
    }
}
