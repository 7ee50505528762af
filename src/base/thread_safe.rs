//! Proves once that a struct is `Send` and `Sync`, to save compile time.
//!
//! rustc proves these traits by visiting every type that a struct contains. In an `#[async_trait]` method, the lifetime
//! bounds keep it from caching the steps (rust-lang/rust#87012). A handle that reaches most of a master then costs
//! seconds for each method. An explicit implementation ends the visit.

/// Defines a struct with named fields and no generic parameters, and implements `Send` and `Sync` for it. Use it only
/// for a handle that reaches many other types.
///
/// ```
/// base::thread_safe! {
///     struct Handle {
///         count: std::sync::Arc<u8>,
///     }
/// }
/// ```
///
/// Every field must have both traits:
///
/// ```compile_fail,E0277
/// base::thread_safe! {
///     struct Handle {
///         count: std::cell::Cell<u8>,
///     }
/// }
/// ```
///
/// ```compile_fail,E0277
/// base::thread_safe! {
///     struct Handle {
///         count: std::sync::MutexGuard<'static, u8>,
///     }
/// }
/// ```
#[macro_export]
macro_rules! thread_safe {
    (
        $(#[$attribute:meta])*
        $visibility:vis struct $name:ident {
            $($(#[$field_attribute:meta])* $field_visibility:vis $field:ident: $type:ty,)*
        }
    ) => {
        $(#[$attribute])*
        $visibility struct $name {
            $($(#[$field_attribute])* $field_visibility $field: $type,)*
        }

        const _: () = {
            const fn assert_thread_safe<T: Send + Sync>() {}
            $(assert_thread_safe::<$type>();)*
        };

        // SAFETY: Every field is `Send`, as asserted above. That is the compiler's own rule.
        unsafe impl Send for $name {}
        // SAFETY: Every field is `Sync`, as asserted above.
        unsafe impl Sync for $name {}
    };
}
