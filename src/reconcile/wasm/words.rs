//! Captures debug output and panic messages from modules.
//!
//! Modules have no imports, so the SDK sends text through `memory.grow`: an impossibly large page
//! count encodes the marker `K` in its top byte and three bytes of text below it. The host records
//! the text and denies the request, as it would anyway.

use std::cell::RefCell;

use super::engine::WASM_PAGE_BYTES;

/// Maximum debug output retained per call and per thread, about as much as a person will read.
const MAX_BYTES: usize = 4 << 10;

thread_local! {
    /// Debug output of this thread's module calls, drained by [`take_debug_output`].
    static SAID: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Drains the text that modules have printed on this thread. Long output is truncated.
pub fn take_words() -> String {
    let said = SAID.take();
    String::from_utf8_lossy(&said).trim().to_owned()
}

/// The text that a module has printed during one call.
#[derive(Default)]
pub(super) struct Words(Vec<u8>);

impl Words {
    /// Records the text encoded in a `memory.grow` request. Returns false for a real allocation.
    pub fn hear(&mut self, more_bytes: usize) -> bool {
        let pages = u32::try_from(more_bytes / WASM_PAGE_BYTES).unwrap_or(0);
        let [b'K', text @ ..] = pages.to_be_bytes() else {
            return false;
        };
        if self.0.len() < MAX_BYTES {
            self.0.extend(text.into_iter().filter(|byte| *byte != 0));
        }
        true
    }

    /// Returns the captured bytes.
    pub fn text(&self) -> &[u8] {
        &self.0
    }

    /// Moves the captured text to the thread-local buffer that [`take_debug_output`] drains.
    pub fn keep(self) {
        if !self.0.is_empty() {
            SAID.with_borrow_mut(|said| {
                said.extend(self.0);
                said.truncate(MAX_BYTES);
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_heard_and_memory_is_not_taken_for_it() {
        let mut words = Words::default();
        for pages in [0, 1, 256, 65_536] {
            assert!(!words.hear(pages * WASM_PAGE_BYTES), "{pages} pages");
        }
        for text in [*b"Khel", *b"Klo\0"] {
            assert!(words.hear(u32::from_be_bytes(text) as usize * WASM_PAGE_BYTES));
        }
        assert_eq!(words.text(), b"hello");
        words.keep();
        assert_eq!((take_words(), take_words()), ("hello".to_owned(), String::new()));
    }
}
