//! What a module says to people: why it panicked, and what it prints.
//!
//! A module imports nothing, so there is nothing that it could call to be heard. But it may ask for
//! memory, and whoever runs it sees for how much. A request for more pages than there can be is
//! refused at once, and carries three bytes of text in the number of its pages, below the letter `K`.
//!
//! Promises: nothing that is said changes a result; a node that does not listen refuses the memory,
//! as any would. In a native build the words are printed as usual.

use std::fmt;

/// Prints a line, as `std::println!` does: in a module, `kinfold reconciler dry-run` shows it.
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

/// Has a panic say why, before it traps. Each call of a module is the first of its instance.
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
