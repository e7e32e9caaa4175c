//! Creates Tokio runtimes whose random choices are the same in every run.
//!
//! Tokio wakes the receivers of a `watch` channel in a random order, and its seed can be set only with
//! `--cfg tokio_unstable`. A builder derives that seed from the thread's hash keys and from the number
//! of earlier builders. So the process's first builder gets fixed keys, and all runtimes come from
//! copies of it. This program must not create a runtime in any other way.

#![allow(unsafe_code)]

use std::cell::Cell;
use std::ffi::c_uint;
use std::mem::ManuallyDrop;
use std::sync::LazyLock;
use std::{ptr, thread};

use tokio::runtime::{Builder, Runtime};

thread_local! {
    static HAS_FIXED_ENTROPY: Cell<bool> = const { Cell::new(false) };
}

static TEMPLATE: LazyLock<Builder> = LazyLock::new(|| {
    let create = || {
        HAS_FIXED_ENTROPY.set(true);
        Builder::new_current_thread()
    };
    thread::spawn(create).join().expect("the builder is created")
});

/// Creates a single-threaded runtime in virtual time, which polls its timers and its main future
/// after every `event_interval` tasks.
pub fn new(event_interval: u32) -> Runtime {
    // SAFETY: the template is never changed or dropped. The copy is not dropped either, and the calls
    // below only clone the heap data that the two share.
    let mut builder = ManuallyDrop::new(unsafe { ptr::read::<Builder>(&*TEMPLATE) });
    builder.enable_time().start_paused(true).event_interval(event_interval);
    builder.build().expect("it needs no I/O")
}

/// Replaces the C function from which the standard library draws hash keys.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, flags: c_uint) -> isize {
    // SAFETY: the caller passes a writable buffer of `length` bytes.
    unsafe {
        if HAS_FIXED_ENTROPY.get() {
            buffer.write_bytes(0, length);
            return length.cast_signed();
        }
        libc::syscall(libc::SYS_getrandom, buffer, length, flags) as isize
    }
}
