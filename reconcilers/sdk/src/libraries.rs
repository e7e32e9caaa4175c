//! Macros for modules whose libraries need more memory than the default, or random numbers.

use std::sync::{Mutex, PoisonError};

use crate::SampleRng;

/// Declares how many bytes of memory a call needs, if the default of 16 MiB is too little.
///
/// ```
/// kinfold_reconciler::declare_memory!(128 << 20);
/// ```
#[macro_export]
macro_rules! declare_memory {
    ($bytes:expr) => {
        #[cfg(target_arch = "wasm32")]
        const _: () = {
            struct Exported;

            impl $crate::bindings::limits::exports::kinfold::reconciler::limits::Guest
                for Exported
            {
                fn memory_bytes() -> u64 {
                    $bytes
                }
            }

            $crate::bindings::limits::export_limits!(
                Exported with_types_in $crate::bindings::limits
            );
        };
    };
}

/// Provides a deterministic backend for versions 0.3 and 0.4 of the crate `getrandom`.
///
/// Every call of the module gets the same bytes, so ids made from them are not unique. Your crate must
/// depend on `getrandom`, and its `.cargo/config.toml` must have:
///
/// ```toml
/// [target.wasm32-unknown-unknown]
/// rustflags = ['--cfg', 'getrandom_backend="custom"']
/// ```
#[macro_export]
macro_rules! use_seeded_getrandom {
    () => {
        #[cfg(target_arch = "wasm32")]
        #[unsafe(no_mangle)]
        unsafe extern "Rust" fn __getrandom_v03_custom(
            destination: *mut u8,
            length: usize,
        ) -> ::core::result::Result<(), ::getrandom::Error> {
            for offset in 0..length {
                // SAFETY: `getrandom` passes a writable buffer of this length.
                unsafe { destination.add(offset).write($crate::libraries::seeded_byte()) };
            }
            Ok(())
        }
    };
}

/// Returns the next byte of a sequence that restarts with each call of the module. Internal.
pub fn seeded_byte() -> u8 {
    static RNG: Mutex<Option<SampleRng>> = Mutex::new(None);
    let mut rng = RNG.lock().unwrap_or_else(PoisonError::into_inner);
    rng.get_or_insert_with(|| SampleRng::new(0)).roll() as u8
}
