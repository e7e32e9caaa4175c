//! Receives the text that a module prints, and the reason of its panics.
//!
//! A module has no import for text. But it may ask for memory: a request for more pages than any
//! memory has carries three bytes of text below a `K`. The request is refused, as it would be
//! anyway. `reconcilers/sdk/src/words.rs` is the sending side.

use std::cell::RefCell;

use super::engine::WASM_PAGE_BYTES;

/// How many bytes of text are kept of a call, and of a thread: as much as a person reads.
const MAX_BYTES: usize = 4 << 10;

thread_local! {
    /// See [`take_words`].
    static SAID: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// The text that modules have printed in this thread's calls since the last call of this function;
/// only the beginning, if it was long.
pub fn take_words() -> String {
    let said = SAID.take();
    String::from_utf8_lossy(&said).trim().to_owned()
}

/// The text that a module prints in one call.
#[derive(Default)]
pub(super) struct Words(Vec<u8>);

impl Words {
    /// Whether a request for this much more memory carries text, which is then stored.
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

    /// The whole text.
    pub fn text(&self) -> &[u8] {
        &self.0
    }

    /// Hands the text to [`take_words`].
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
