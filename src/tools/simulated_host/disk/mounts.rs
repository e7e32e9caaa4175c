//! Routes an intercepted call to the current thread's disk that it concerns.

use std::cell::{Cell, RefCell};
use std::os::fd::RawFd;
use std::path::Path;
use std::rc::Rc;

use super::file_system::FileSystem;

thread_local! {
    static MOUNTS: RefCell<Vec<Rc<RefCell<FileSystem>>>> = const { RefCell::new(Vec::new()) };
    /// False on threads that never had a disk, and while the model accesses the real files. Unlike
    /// `MOUNTS`, it needs no allocation, so it is usable while an allocator initializes.
    static IS_INTERCEPTING: Cell<bool> = const { Cell::new(false) };
}

pub fn mount(file_system: &Rc<RefCell<FileSystem>>) {
    MOUNTS.with_borrow_mut(|mounts| mounts.push(file_system.clone()));
    IS_INTERCEPTING.set(true);
}

pub fn unmount(file_system: &Rc<RefCell<FileSystem>>) {
    // An exiting thread may already have dropped its list.
    let _ = MOUNTS.try_with(|mounts| mounts.borrow_mut().retain(|fs| !Rc::ptr_eq(fs, file_system)));
}

/// Runs `access`, whose calls go straight to the kernel.
pub fn without_interception<T>(access: impl FnOnce() -> T) -> T {
    struct Restore(bool);

    impl Drop for Restore {
        fn drop(&mut self) {
            IS_INTERCEPTING.set(self.0);
        }
    }

    let _restore = Restore(IS_INTERCEPTING.replace(false));
    access()
}

/// Runs `call` on the disk that contains `path`. Returns `None` if there is none.
pub fn by_path<T>(path: &Path, call: impl FnOnce(&mut FileSystem) -> T) -> Option<T> {
    route(|fs| fs.contains(path), call)
}

/// Runs `call` on the disk on which `fd` is open. Returns `None` if there is none.
pub fn by_descriptor<T>(fd: RawFd, call: impl FnOnce(&mut FileSystem) -> T) -> Option<T> {
    route(|fs| fs.is_open(fd), call)
}

fn route<T>(
    is_target: impl Fn(&FileSystem) -> bool,
    call: impl FnOnce(&mut FileSystem) -> T,
) -> Option<T> {
    if !IS_INTERCEPTING.get() {
        return None;
    }
    let target = MOUNTS
        .try_with(|mounts| mounts.borrow().iter().find(|fs| is_target(&fs.borrow())).cloned());
    let target = target.ok()??;
    Some(without_interception(|| call(&mut target.borrow_mut())))
}
