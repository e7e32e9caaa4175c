//! Macros that export a Rust type as a WebAssembly module.
//!
//! The generated code only converts arguments and results. In a native build the macros export
//! nothing and only check trait bounds. A module has one `fold`, so a crate can export only one
//! type.

/// Exports a [`Reconciler`](crate::Reconciler) or [`JsonMerge`](crate::JsonMerge) as this crate's
/// module.
#[macro_export]
macro_rules! export {
    ($merge:ty) => {
        #[allow(dead_code)]
        const _: () = {
            struct Exported;

            impl $crate::Package for Exported {
                type Merge = $merge;
                const VERSION: &'static str = env!("CARGO_PKG_VERSION");
            }

            const fn assert_reconciler<M: $crate::Reconciler>() {}
            assert_reconciler::<$merge>();

            #[cfg(target_arch = "wasm32")]
            $crate::bindings::reconciler::export_reconciler!(
                Exported with_types_in $crate::bindings::reconciler
            );
            $crate::__export_sampling!(Exported, <$merge as $crate::Reconciler>::MUTATE_SAMPLES);
        };
    };
}

/// Exports a [`DataType`](crate::DataType) or [`JsonDataType`](crate::JsonDataType) as this crate's
/// module.
#[macro_export]
macro_rules! export_data_type {
    ($merge:ty) => {
        #[allow(dead_code)]
        const _: () = {
            struct Exported;

            impl $crate::Package for Exported {
                type Merge = $merge;
                const VERSION: &'static str = env!("CARGO_PKG_VERSION");
            }

            const fn assert_data_type<M: $crate::DataType>() {}
            assert_data_type::<$merge>();

            #[cfg(target_arch = "wasm32")]
            $crate::bindings::data_type::export_data_type!(
                Exported with_types_in $crate::bindings::data_type
            );
            $crate::__export_sampling!(Exported, <$merge as $crate::DataType>::MUTATE_SAMPLES);
        };
    };
}

/// Exports [deduplication of retries](crate::Deduplicating). Use together with
/// [`export_data_type!`](crate::export_data_type).
#[macro_export]
macro_rules! export_once {
    ($merge:ty) => {
        #[allow(dead_code)]
        const _: () = {
            struct Exported;

            impl $crate::Package for Exported {
                type Merge = $merge;
                const VERSION: &'static str = env!("CARGO_PKG_VERSION");
            }

            const fn counts_once<M: $crate::Deduplicating>() {}
            counts_once::<$merge>();

            #[cfg(target_arch = "wasm32")]
            $crate::bindings::once::export_once!(
                Exported with_types_in $crate::bindings::once
            );
        };
    };
}

/// Exports support for [strict tables](crate::Strict). Use together with
/// [`export_data_type!`](crate::export_data_type).
#[macro_export]
macro_rules! export_strict {
    ($merge:ty) => {
        #[allow(dead_code)]
        const _: () = {
            struct Exported;

            impl $crate::Package for Exported {
                type Merge = $merge;
                const VERSION: &'static str = env!("CARGO_PKG_VERSION");
            }

            const fn is_strict<M: $crate::Strict>() {}
            is_strict::<$merge>();

            #[cfg(target_arch = "wasm32")]
            $crate::bindings::strict::export_strict!(
                Exported with_types_in $crate::bindings::strict
            );
        };
    };
}

/// Exports support for [collaborative editing](crate::Editable). Use together with
/// [`export_data_type!`](crate::export_data_type).
#[macro_export]
macro_rules! export_editing {
    ($merge:ty) => {
        #[allow(dead_code)]
        const _: () = {
            struct Exported;

            impl $crate::Package for Exported {
                type Merge = $merge;
                const VERSION: &'static str = env!("CARGO_PKG_VERSION");
            }

            const fn is_editable<M: $crate::Editable>() {}
            is_editable::<$merge>();

            #[cfg(target_arch = "wasm32")]
            $crate::bindings::editing::export_editing!(
                Exported with_types_in $crate::bindings::editing
            );
        };
    };
}

/// Adds a [semantic equality](crate::SemanticEq) function to the module's exports.
#[macro_export]
macro_rules! export_meaning {
    ($merge:ty) => {
        #[allow(dead_code)]
        const _: () = {
            struct Exported;

            impl $crate::Package for Exported {
                type Merge = $merge;
                const VERSION: &'static str = env!("CARGO_PKG_VERSION");
            }

            const fn assert_meaning<M: $crate::SemanticEq>() {}
            assert_meaning::<$merge>();

            #[cfg(target_arch = "wasm32")]
            $crate::bindings::meaning::export_meaning!(
                Exported with_types_in $crate::bindings::meaning
            );
        };
    };
}

/// Adds a [state migration](crate::Migration) to the exports of a data type.
#[macro_export]
macro_rules! export_migration {
    ($merge:ty) => {
        #[allow(dead_code)]
        const _: () = {
            struct Exported;

            impl $crate::Package for Exported {
                type Merge = $merge;
                const VERSION: &'static str = env!("CARGO_PKG_VERSION");
            }

            const fn assert_migration<M: $crate::Migration>() {}
            assert_migration::<$merge>();

            #[cfg(target_arch = "wasm32")]
            $crate::bindings::migration::export_migration!(
                Exported with_types_in $crate::bindings::migration
            );
        };
    };
}

/// Makes the module [take options](crate::options).
#[macro_export]
macro_rules! export_options {
    ($merge:ty) => {
        #[allow(dead_code)]
        const _: () = {
            struct Exported;

            impl $crate::Package for Exported {
                type Merge = $merge;
                const VERSION: &'static str = env!("CARGO_PKG_VERSION");
            }

            const fn assert_options<M: $crate::options::Configurable>() {}
            assert_options::<$merge>();

            #[cfg(target_arch = "wasm32")]
            $crate::bindings::options::export_options!(
                Exported with_types_in $crate::bindings::options
            );
        };
    };
}

/// Adds [documents](crate::document) to the exports of a data type.
#[macro_export]
macro_rules! export_document_type {
    ($merge:ty) => {
        #[allow(dead_code)]
        const _: () = {
            struct Exported;

            impl $crate::Package for Exported {
                type Merge = $merge;
                const VERSION: &'static str = env!("CARGO_PKG_VERSION");
            }

            const fn assert_document_type<M: $crate::document::DocumentType>() {}
            assert_document_type::<$merge>();

            #[cfg(target_arch = "wasm32")]
            $crate::bindings::document::export_document!(
                Exported with_types_in $crate::bindings::document
            );
        };
    };
}

/// Adds [synchronization with clients](crate::Syncable) to the exports of a data type.
#[macro_export]
macro_rules! export_sync {
    ($merge:ty) => {
        #[allow(dead_code)]
        const _: () = {
            struct Exported;

            impl $crate::Package for Exported {
                type Merge = $merge;
                const VERSION: &'static str = env!("CARGO_PKG_VERSION");
            }

            const fn assert_sync<M: $crate::Syncable>() {}
            assert_sync::<$merge>();

            #[cfg(target_arch = "wasm32")]
            $crate::bindings::sync::export_sync!(
                Exported with_types_in $crate::bindings::sync
            );
        };
    };
}

/// Exports a [`Validator`](crate::Validator) or [`JsonValidator`](crate::JsonValidator), alone or
/// in addition to a merge or data type.
#[macro_export]
macro_rules! export_validator {
    ($merge:ty) => {
        #[allow(dead_code)]
        const _: () = {
            struct Exported;

            impl $crate::Package for Exported {
                type Merge = $merge;
                const VERSION: &'static str = env!("CARGO_PKG_VERSION");
            }

            const fn assert_validator<M: $crate::Validator>() {}
            assert_validator::<$merge>();

            #[cfg(target_arch = "wasm32")]
            $crate::bindings::validator::export_validator!(
                Exported with_types_in $crate::bindings::validator
            );
            #[cfg(target_arch = "wasm32")]
            $crate::bindings::validate_ttl::export_validate_ttl!(
                Exported with_types_in $crate::bindings::validate_ttl
            );
        };
    };
}

/// Exports a [`JsonStrictType`](crate::JsonStrictType) as a module for strict tables only.
#[macro_export]
macro_rules! export_strict_type {
    ($state:ty) => {
        $crate::export_data_type!($crate::strict::Only<$state>);
        $crate::export_strict!($crate::strict::Only<$state>);
    };
}

/// Exports the settings of the law check. Internal.
#[doc(hidden)]
#[macro_export]
macro_rules! __export_sampling {
    ($exported:ident, $mutate_samples:expr) => {
        impl $crate::Sampling for $exported {
            const MUTATE_SAMPLES: bool = $mutate_samples;
        }

        #[cfg(target_arch = "wasm32")]
        $crate::bindings::sampling::export_sampling!(
            $exported with_types_in $crate::bindings::sampling
        );
    };
}

/// Passes the settings of the law check from the export macros to the bindings. Internal.
#[doc(hidden)]
pub trait Sampling {
    const MUTATE_SAMPLES: bool;
}

#[cfg(target_arch = "wasm32")]
impl<S: Sampling> crate::bindings::sampling::exports::kinfold::reconciler::sampling::Guest for S {
    fn allows_mutation() -> bool {
        S::MUTATE_SAMPLES
    }
}

/// Passes the calling crate's type and version from the export macros to the bindings. Internal.
#[doc(hidden)]
pub trait Package {
    type Merge;
    /// The version of the calling crate, which the SDK cannot read itself.
    const VERSION: &'static str;
}

#[cfg(target_arch = "wasm32")]
mod reconciler {
    use super::Package;
    use crate::bindings::reconciler::exports::kinfold::reconciler::{reconcile, samples};
    use crate::{Item, Outcome, Reconciler, Sibling};

    impl<P: Package<Merge: Reconciler>> reconcile::Guest for P {
        fn describe() -> reconcile::Description {
            reconcile::Description {
                summary: P::Merge::SUMMARY.to_owned(),
                version: P::VERSION.to_owned(),
                eager: P::Merge::EAGER,
            }
        }

        fn fold(item: Item, siblings: Vec<Sibling>) -> Result<Outcome, String> {
            #[cfg(feature = "words")]
            crate::words::install_panic_hook();
            P::Merge::fold(&item, &siblings)
        }
    }

    impl<P: Package<Merge: Reconciler>> samples::Guest for P {
        fn generate(seed: u64, count: u32) -> Vec<Vec<u8>> {
            #[cfg(feature = "words")]
            crate::words::install_panic_hook();
            P::Merge::samples(seed, count)
        }
    }
}

#[cfg(target_arch = "wasm32")]
mod data_type {
    use super::Package;
    use crate::bindings::data_type::exports::kinfold::reconciler::{data_type, reconcile};
    use crate::{DataType, Event, Item, Outcome, Sibling};

    impl<P: Package<Merge: DataType>> reconcile::Guest for P {
        fn describe() -> reconcile::Description {
            reconcile::Description {
                summary: P::Merge::SUMMARY.to_owned(),
                version: P::VERSION.to_owned(),
                eager: P::Merge::EAGER,
            }
        }

        fn fold(item: Item, siblings: Vec<Sibling>) -> Result<Outcome, String> {
            #[cfg(feature = "words")]
            crate::words::install_panic_hook();
            P::Merge::fold(&item, &siblings)
        }
    }

    impl<P: Package<Merge: DataType>> data_type::Guest for P {
        fn apply(
            item: Item,
            state: Option<Vec<u8>>,
            operation: Vec<u8>,
            event: data_type::Event,
        ) -> Result<Vec<u8>, String> {
            #[cfg(feature = "words")]
            crate::words::install_panic_hook();
            let event = Event { dot: event.dot, written_at: event.written_at };
            P::Merge::apply(&item, state.as_deref(), &operation, &event)
        }

        fn render(state: Vec<u8>) -> Result<data_type::View, String> {
            #[cfg(feature = "words")]
            crate::words::install_panic_hook();
            let view = P::Merge::render(&state)?;
            Ok(data_type::View { body: view.body, content_type: view.content_type.to_owned() })
        }

        fn operations(seed: u64, count: u32) -> Vec<Vec<u8>> {
            #[cfg(feature = "words")]
            crate::words::install_panic_hook();
            P::Merge::operations(seed, count)
        }
    }
}

#[cfg(target_arch = "wasm32")]
mod once {
    use super::Package;
    use crate::bindings::once::exports::kinfold::reconciler::once;
    use crate::{Deduplicating, Event, Item};

    impl<P: Package<Merge: Deduplicating>> once::Guest for P {
        fn apply_once(
            item: Item,
            state: Option<Vec<u8>>,
            operation: Vec<u8>,
            attempt: once::Attempt,
        ) -> Result<Vec<u8>, String> {
            let event = Event { dot: attempt.dot, written_at: attempt.written_at };
            P::Merge::apply_once(&item, state.as_deref(), &operation, &event, attempt.name)
        }
    }
}

#[cfg(target_arch = "wasm32")]
mod strict {
    use super::Package;
    use crate::Strict;
    use crate::bindings::strict::exports::kinfold::reconciler::strict;

    impl<P: Package<Merge: Strict>> strict::Guest for P {
        fn is_only() -> bool {
            P::Merge::IS_ONLY
        }

        fn check(operation: Vec<u8>) -> Result<(), String> {
            #[cfg(feature = "words")]
            crate::words::install_panic_hook();
            P::Merge::check(&operation)
        }
    }
}

#[cfg(target_arch = "wasm32")]
mod editing {
    use super::Package;
    use crate::bindings::editing::exports::kinfold::reconciler::editing;
    use crate::{Change, Dot, Editable, Event, Item, Span};

    impl<P: Package<Merge: Editable>> editing::Guest for P {
        fn edit(
            item: Item,
            state: Option<Vec<u8>>,
            change: editing::Change,
            dot: Dot,
            written_at: u64,
        ) -> Result<Vec<u8>, String> {
            #[cfg(feature = "words")]
            crate::words::install_panic_hook();
            let span = |editing::Span { actor, first, last }| Span { actor, first, last };
            let change = Change {
                body: change.body,
                is_whole: change.is_whole,
                unseen: change.unseen.into_iter().map(span).collect(),
            };
            P::Merge::edit(&item, state.as_deref(), &change, &Event { dot, written_at })
        }
    }
}

#[cfg(target_arch = "wasm32")]
mod meaning {
    use super::Package;
    use crate::SemanticEq;
    use crate::bindings::meaning::exports::kinfold::reconciler::meaning;

    impl<P: Package<Merge: SemanticEq>> meaning::Guest for P {
        fn equal(one: Vec<u8>, other: Vec<u8>) -> bool {
            P::Merge::equal(&one, &other)
        }
    }
}

#[cfg(target_arch = "wasm32")]
mod migration {
    use super::Package;
    use crate::bindings::migration::exports::kinfold::reconciler::migration;
    use crate::{Item, Migration};

    impl<P: Package<Merge: Migration>> migration::Guest for P {
        fn migrate(item: Item, state: Vec<u8>) -> Result<Vec<u8>, String> {
            #[cfg(feature = "words")]
            crate::words::install_panic_hook();
            P::Merge::migrate(&item, &state)
        }
    }
}

#[cfg(target_arch = "wasm32")]
mod validator {
    use std::time::Duration;

    use super::Package;
    use crate::bindings::validate_ttl::exports::kinfold::reconciler::validate_ttl;
    use crate::bindings::validator::exports::kinfold::reconciler::validate;
    use crate::{Item, Validator};

    impl<P: Package<Merge: Validator>> validate::Guest for P {
        fn check(item: Item, old: Option<Vec<u8>>, new: Option<Vec<u8>>) -> Result<(), String> {
            #[cfg(feature = "words")]
            crate::words::install_panic_hook();
            P::Merge::validate(&item, old.as_deref(), new.as_deref())
        }
    }

    impl<P: Package<Merge: Validator>> validate_ttl::Guest for P {
        fn check(
            item: Item,
            old: Option<Vec<u8>>,
            new: Vec<u8>,
            ttl_ms: u64,
        ) -> Result<(), String> {
            #[cfg(feature = "words")]
            crate::words::install_panic_hook();
            P::Merge::validate(&item, old.as_deref(), Some(&new))?;
            P::Merge::validate_ttl(&item, &new, Duration::from_millis(ttl_ms))
        }
    }
}

#[cfg(target_arch = "wasm32")]
mod sync {
    use super::Package;
    use crate::Syncable;
    use crate::bindings::sync::exports::kinfold::reconciler::sync;

    impl<P: Package<Merge: Syncable>> sync::Guest for P {
        fn combine(operations: Vec<Vec<u8>>) -> Result<Vec<u8>, String> {
            P::Merge::combine(&operations)
        }

        fn summarize(view: Vec<u8>) -> Result<Vec<u8>, String> {
            P::Merge::summarize(&view)
        }

        fn diff(view: Vec<u8>, summary: Vec<u8>) -> Result<Vec<u8>, String> {
            P::Merge::diff(&view, &summary)
        }

        fn inspect(view: Vec<u8>) -> Result<Vec<u8>, String> {
            P::Merge::inspect(&view)
        }
    }
}

#[cfg(target_arch = "wasm32")]
mod options {
    use super::Package;
    use crate::bindings::options::exports::kinfold::reconciler::options;
    use crate::options::Configurable;

    impl<P: Package<Merge: Configurable>> options::Guest for P {
        fn check(options: Vec<u8>) -> Result<(), String> {
            #[cfg(feature = "words")]
            crate::words::install_panic_hook();
            P::Merge::check_options(&options)
        }

        fn set(options: Vec<u8>) {
            crate::options::set(&options);
        }
    }
}

#[cfg(target_arch = "wasm32")]
mod document {
    use super::Package;
    use crate::bindings::document::exports::kinfold::reconciler::{
        document as wit, document_details,
    };
    use crate::document::{Base, Details, DocumentType, Format, Write, WriteError};
    use crate::{Dot, Event, Span};

    fn to_spans(spans: Vec<wit::Span>) -> Vec<Span> {
        let span = |wit::Span { actor, first, last }| Span { actor, first, last };
        spans.into_iter().map(span).collect()
    }

    fn to_write(request: wit::Request) -> Write {
        let wit::Request { body, format, base, incarnation, predates_deletion, is_strict } =
            request;
        let format = match format {
            wit::Format::Whole => Format::Whole,
            wit::Format::MergePatch => Format::MergePatch,
            wit::Format::JsonPatch => Format::JsonPatch,
            wit::Format::Patch => Format::Patch,
        };
        let base = match base {
            wit::Base::Current => Base::Current,
            wit::Base::Read(unseen) => Base::Read(to_spans(unseen)),
            wit::Base::Lost => Base::Lost,
        };
        Write { body, format, base, incarnation, predates_deletion, is_strict }
    }

    fn to_failure(error: WriteError) -> wit::Failure {
        match error {
            WriteError::Invalid(reason) => wit::Failure::Invalid(reason),
            WriteError::Conflict(reason) => wit::Failure::Conflict(reason),
            WriteError::Unprocessable(reason) => wit::Failure::Unprocessable(reason),
            WriteError::VersionTooOld => wit::Failure::VersionTooOld,
            WriteError::Deleted => wit::Failure::Deleted,
        }
    }

    impl<P: Package<Merge: DocumentType>> document_details::Guest for P {
        fn write(
            state: Option<Vec<u8>>,
            request: wit::Request,
            details: document_details::Details,
            dot: Dot,
            written_at: u64,
        ) -> Result<document_details::Report, wit::Failure> {
            #[cfg(feature = "words")]
            crate::words::install_panic_hook();
            let details = Details {
                operation_id: details.operation_id,
                seen: to_spans(details.seen),
                is_truncated: details.is_truncated,
                format_version: details.format_version,
                may_be_duplicate: details.may_be_duplicate,
            };
            let (write, event) = (to_write(request), Event { dot, written_at });
            let report = P::Merge::write_with_details(state.as_deref(), &write, &details, &event)
                .map_err(to_failure)?;
            Ok(document_details::Report {
                state: report.state,
                kept_field: report.kept_field,
                changes_sum: report.changes_sum,
                is_copy_complete: report.is_copy_complete,
            })
        }
    }

    impl<P: Package<Merge: DocumentType>> wit::Guest for P {
        fn write(
            state: Option<Vec<u8>>,
            request: wit::Request,
            dot: Dot,
            written_at: u64,
        ) -> Result<Vec<u8>, wit::Failure> {
            #[cfg(feature = "words")]
            crate::words::install_panic_hook();
            P::Merge::write(state.as_deref(), &to_write(request), &Event { dot, written_at })
                .map_err(to_failure)
        }

        fn read(state: Vec<u8>) -> Result<wit::View, String> {
            #[cfg(feature = "words")]
            crate::words::install_panic_hook();
            P::Merge::read(&state)
                .map(|view| wit::View { body: view.body, conflicts: view.conflicts })
        }

        fn conflicts(state: Vec<u8>) -> Result<Vec<u8>, String> {
            #[cfg(feature = "words")]
            crate::words::install_panic_hook();
            P::Merge::conflicts(&state)
        }
    }
}
