//! Errors for invalid modules and failed module calls.
//!
//! Guarantees: messages are short single lines for operators, without backtraces or control
//! characters. Text supplied by a module is truncated to [`MAX_REASON_CHARS`].

use kinfold_protocol::effect::{ModuleResponse, OperationFault, ResourceLimit};
use wasmtime::{PoolConcurrencyLimitError, Trap};

use super::limits::{CallLimits, max_call_memory_bytes};

/// Maximum length of an error message from a module, which ends up in an HTTP header and in logs.
pub const MAX_REASON_CHARS: usize = 300;

/// The reason that a binary cannot be loaded as a reconciler module.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidModule {
    #[error(
        "the module has {size} bytes, more than the {limit} allowed; strip its debug information, or \
         import fewer libraries"
    )]
    TooLarge { size: u64, limit: u64 },
    #[error(
        "compiling the module needs about {needed_mib} MiB, more than half of this node's memory; \
         import fewer libraries, or give the nodes more memory"
    )]
    TooLargeToCompile { needed_mib: usize },
    #[error("this is neither a WebAssembly component nor a core module")]
    NotWasm,
    #[error("the core module cannot be converted to a component: {0}")]
    NotEncodable(String),
    #[error("the module's WASI imports cannot be linked: {0}")]
    NotLinkable(String),
    #[error(
        "the module does not compile: {0}; check that the file is complete, and build it without \
         WebAssembly features that nodes lack, such as threads and relaxed SIMD"
    )]
    NotCompilable(String),
    #[error("the module imports {0}; a module may import only WASI, which is linked to stubs")]
    ForbiddenImport(String),
    #[error("the module imports {import}, which no node provides; {remedy}")]
    HostImport { import: String, remedy: &'static str },
    #[error("the module does not export {0}")]
    MissingExport(&'static str),
    #[error("the export {export} does not match wit/reconciler.wit: {reason}")]
    MistypedExport { export: String, reason: String },
    #[error("the module cannot describe itself: {0}{remedy}", remedy = start_remedy(.0))]
    DescribeFailed(CallError),
    #[error("{limit} modules are loaded already, the limit per node; delete some reconcilers")]
    TooManyModules { limit: usize },
}

/// Returns what to do about a module that fails before it has seen a value.
fn start_remedy(error: &CallError) -> &'static str {
    match error {
        CallError::OutOfMemory { .. } => {
            "; its initial memory includes its stack, so link it with a smaller one (Zig: `--stack \
             65536`; clang: `-Wl,-z,stack-size=65536`), or declare more with the WIT interface `limits`"
        }
        _ => "",
    }
}

/// The reason that a module call failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CallError {
    #[error("ran out of fuel (limit {limit})")]
    OutOfFuel { limit: u64 },
    #[error("ran out of time (limit {limit_ms} ms)")]
    OutOfTime { limit_ms: u64 },
    #[error("ran out of memory (limit {limit_bytes} bytes)")]
    OutOfMemory { limit_bytes: usize },
    #[error("ran out of stack: calls are nested too deeply")]
    OutOfStack,
    #[error("gave more than {limit_bytes} bytes of output")]
    OutputTooLarge { limit_bytes: u64 },
    #[error("trapped: {0}")]
    Trapped(String),
    /// The module's result does not conform to the WIT interface.
    #[error("broke the contract: {0}")]
    Malformed(String),
    /// The module returned an error with this message.
    #[error("refused: {0}")]
    Rejected(String),
    /// The module rejected an operation with this message.
    #[error("refused: {1}")]
    BadOperation(OperationFault, String),
    /// The sandbox currently has no capacity for another instance, or it aborted the call.
    #[error("too many concurrent module instances")]
    Busy,
}

/// The start of a Rust panic message.
pub(crate) const PANIC_PREFIX: &str = "panicked at";

impl CallError {
    /// Returns whether the module trapped or exceeded a limit that is the same on every node.
    pub(super) fn is_crash(&self) -> bool {
        use CallError::{OutOfFuel, OutOfMemory, OutOfStack, Trapped};
        matches!(self, Trapped(_) | OutOfFuel { .. } | OutOfMemory { .. } | OutOfStack)
    }

    /// Replaces a trap's description with the module's panic message, if `output` contains one.
    pub(super) fn with_panic_message(self, output: &[u8]) -> Self {
        let output = String::from_utf8_lossy(output);
        match (&self, output.rfind(PANIC_PREFIX)) {
            (CallError::Trapped(_), Some(panic_offset)) => {
                CallError::Trapped(to_single_line(&output[panic_offset..]))
            }
            _ => self,
        }
    }
}

impl From<CallError> for ModuleResponse {
    fn from(error: CallError) -> Self {
        let (limit, advice) = match error {
            CallError::OutOfFuel { .. } => (Some(ResourceLimit::Fuel), "; raise sandbox.fuel"),
            CallError::OutOfTime { .. } => (Some(ResourceLimit::Time), "; raise sandbox.deadline"),
            CallError::OutOfMemory { limit_bytes } if limit_bytes >= max_call_memory_bytes() => {
                (Some(ResourceLimit::Memory), "; no call may use more on this node")
            }
            CallError::OutOfMemory { .. } => (
                Some(ResourceLimit::Memory),
                "; raise sandbox.memory, or leave it unset and declare more in the module",
            ),
            CallError::OutputTooLarge { .. } => (Some(ResourceLimit::Output), ""),
            _ => (None, ""),
        };
        ModuleResponse::Failed(format!("{error}{advice}"), limit)
    }
}

/// Returns whether the OS has refused memory or address space, which is not the module's fault.
pub(super) fn is_host_exhausted(error: &wasmtime::Error) -> bool {
    error.is::<rustix::io::Errno>() || error.is::<std::io::Error>()
}

/// Converts a wasmtime error to a [`CallError`]. `memory_denied` is true if an allocation was
/// denied; modules then trap with `unreachable`, which would hide the real cause.
pub(super) fn classify_call_error(
    error: &wasmtime::Error,
    memory_denied: bool,
    limits: &CallLimits,
) -> CallError {
    if is_host_exhausted(error) || error.is::<PoolConcurrencyLimitError>() {
        return CallError::Busy;
    }
    match error.downcast_ref::<Trap>() {
        Some(Trap::OutOfFuel) => CallError::OutOfFuel { limit: limits.fuel },
        Some(Trap::Interrupt) => CallError::OutOfTime { limit_ms: limits.deadline_ms },
        Some(Trap::StackOverflow) => CallError::OutOfStack,
        Some(Trap::HostcallFuelExhausted) => {
            CallError::OutputTooLarge { limit_bytes: limits.output_bytes }
        }
        _ if memory_denied => CallError::OutOfMemory { limit_bytes: limits.memory_bytes },
        Some(Trap::UnreachableCodeReached) => CallError::Trapped("unreachable".to_owned()),
        Some(trap) => CallError::Trapped(trap.to_string()),
        None => CallError::Malformed(to_single_line(&format!("{error:#}"))),
    }
}

/// Collapses whitespace, removes control characters and truncates `text`, for use in an HTTP header
/// or log line.
pub fn to_single_line(text: &str) -> String {
    let mut line = String::new();
    for (word_index, word) in text.split_whitespace().enumerate() {
        if word_index > 0 {
            line.push(' ');
        }
        line.extend(word.chars().filter(|char| !char.is_control()));
    }
    match line.char_indices().nth(MAX_REASON_CHARS) {
        Some((offset, _)) => {
            line.truncate(offset);
            line.push('…');
            line
        }
        None => line,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceeded_limit_is_reported_and_survives_the_wire_format() {
        let memory = |limit_bytes| CallError::OutOfMemory { limit_bytes };
        for (failure, limit, text) in [
            (CallError::OutOfFuel { limit: 1 }, Some(ResourceLimit::Fuel), "sandbox.fuel"),
            (CallError::OutOfTime { limit_ms: 1 }, Some(ResourceLimit::Time), "sandbox.deadline"),
            (memory(1), Some(ResourceLimit::Memory), "raise sandbox.memory"),
            (memory(max_call_memory_bytes()), Some(ResourceLimit::Memory), "on this node"),
            (CallError::OutputTooLarge { limit_bytes: 1 }, Some(ResourceLimit::Output), "1 bytes"),
            (CallError::Trapped("unreachable".to_owned()), None, "unreachable"),
            (CallError::Rejected("ran out of fuel".to_owned()), None, "refused"),
        ] {
            let ModuleResponse::Failed(reason, reported) = failure.into() else { panic!("{text}") };
            assert!(reason.contains(text), "{reason}");
            assert_eq!((reported, ResourceLimit::from_wire_reason(&reason)), (limit, limit));
        }
    }

    #[test]
    fn message_is_sanitized_and_truncated() {
        assert_eq!(to_single_line(" a\r\n b\tc\u{7} "), "a b c");
        let truncated_line = to_single_line(&"é".repeat(1000));
        assert_eq!(truncated_line.chars().count(), MAX_REASON_CHARS + 1);
        assert!(truncated_line.ends_with('…'));
    }
}
