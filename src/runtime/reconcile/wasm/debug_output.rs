//! Captures debug output and panic messages from modules.
//!
//! Modules have no imports, so the SDK sends text through `memory.grow`: an impossibly large page
//! count encodes the marker `K` in its top byte and three bytes of text below it. The host records
//! the text and denies the request, as it would anyway.

use std::cell::RefCell;

use super::engine::WASM_PAGE_BYTES;

/// Maximum debug output retained per call and per thread, about as much as a person will read.
const MAX_OUTPUT_BYTES: usize = 4 << 10;

thread_local! {
    /// Debug output of this thread's module calls, drained by [`take_debug_output`].
    static THREAD_OUTPUT: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Drains the text that modules have printed on this thread. Long output is truncated.
pub fn take_debug_output() -> String {
    let buffer = THREAD_OUTPUT.take();
    String::from_utf8_lossy(&buffer).trim().to_owned()
}

/// The text that a module has printed during one call.
#[derive(Default)]
pub(super) struct DebugOutput(Vec<u8>);

impl DebugOutput {
    /// Records the text encoded in a `memory.grow` request. Returns false for a real allocation.
    pub fn try_capture(&mut self, growth_bytes: usize) -> bool {
        let pages = u32::try_from(growth_bytes / WASM_PAGE_BYTES).unwrap_or(0);
        let [b'K', text @ ..] = pages.to_be_bytes() else {
            return false;
        };
        if self.0.len() < MAX_OUTPUT_BYTES {
            self.0.extend(text.into_iter().filter(|byte| *byte != 0));
        }
        true
    }

    /// Returns the captured bytes.
    pub fn text(&self) -> &[u8] {
        &self.0
    }

    /// Moves the captured text to the thread-local buffer that [`take_debug_output`] drains.
    pub fn append_to_thread_buffer(self) {
        if !self.0.is_empty() {
            THREAD_OUTPUT.with_borrow_mut(|buffer| {
                buffer.extend(self.0);
                buffer.truncate(MAX_OUTPUT_BYTES);
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn captures_encoded_text_and_ignores_real_allocations() {
        let mut output = DebugOutput::default();
        for pages in [0, 1, 256, 65_536] {
            assert!(!output.try_capture(pages * WASM_PAGE_BYTES), "{pages} pages");
        }
        for text in [*b"Khel", *b"Klo\0"] {
            assert!(output.try_capture(u32::from_be_bytes(text) as usize * WASM_PAGE_BYTES));
        }
        assert_eq!(output.text(), b"hello");
        output.append_to_thread_buffer();
        assert_eq!((take_debug_output(), take_debug_output()), ("hello".to_owned(), String::new()));
    }
}
