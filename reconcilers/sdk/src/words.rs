//! Debug output from a module: panic messages and `println!`.
//!
//! A module has no imports to print with, but the host can observe its `memory.grow` calls. Text is
//! sent as requests for an impossible number of pages: the top byte of the count is `K`, and the
//! other three bytes are text.
//!
//! These requests always fail, also on a host that does not decode them, so output never affects a
//! result. Native builds print to stdout.

use std::fmt;

/// Prints a line, like `std::println!`. `kinfold reconciler dry-run` shows a module's output.
#[doc(hidden)]
#[macro_export]
macro_rules! __println {
    ($($words:tt)*) => {
        $crate::words::print(::core::format_args!($($words)*))
    };
}

#[doc(hidden)]
pub fn print(words: fmt::Arguments<'_>) {
    #[cfg(not(target_arch = "wasm32"))]
    std::println!("{words}");
    #[cfg(all(target_arch = "wasm32", feature = "words"))]
    send_to_host(&std::format!("{words}\n"));
    #[cfg(all(target_arch = "wasm32", not(feature = "words")))]
    let _ = words;
}

/// Installs a hook that sends the panic message to the host before the trap. Needed on every call,
/// because each call gets a new instance.
#[cfg(all(target_arch = "wasm32", feature = "words"))]
pub(crate) fn install_panic_hook() {
    std::panic::set_hook(Box::new(|panic| send_to_host(&std::format!("{panic}\n"))));
}

#[cfg(all(target_arch = "wasm32", feature = "words"))]
fn send_to_host(text: &str) {
    for bytes in text.as_bytes().chunks(3) {
        let byte = |index: usize| usize::from(bytes.get(index).copied().unwrap_or(0));
        let pages = usize::from(b'K') << 24 | byte(0) << 16 | byte(1) << 8 | byte(2);
        core::arch::wasm32::memory_grow::<0>(pages);
    }
}
