//! Shares private methods of a public type with the other crates, and keeps them from users.

/// Declares a trait whose items forward to the `pub(crate)` items of the same names.
///
/// A `pub` method of a type that `phalanx` re-exports is public API. The method of a trait can be
/// called only where the trait is imported, and `phalanx` exports none of these traits. They are
/// `doc(hidden)`, since rustdoc would list them on the type's page.
#[macro_export]
macro_rules! share {
    ($(
        $(#[$condition:meta])*
        pub trait $name:ident for $type:ty {
            $(const $constant:ident: $constant_type:ty;)*
            $(
                $(#[$attribute:meta])*
                fn $method:ident $(<$generic:ident: $bound:path>)?
                    ($($argument:ident: $argument_type:ty),* $(,)?) $(-> $output:ty)?;
            )*
        }
    )*) => {$(
        $(#[$condition])*
        #[doc(hidden)]
        pub trait $name: Sized {
            $(const $constant: $constant_type;)*
            $(
                $(#[$attribute])*
                fn $method $(<$generic: $bound>)? ($($argument: $argument_type),*) $(-> $output)?;
            )*
        }

        // A path finds the type's own item before that of a trait.
        $(#[$condition])*
        impl $name for $type {
            $(const $constant: $constant_type = Self::$constant;)*
            $(
                $(#[$attribute])*
                #[inline]
                fn $method $(<$generic: $bound>)? ($($argument: $argument_type),*) $(-> $output)? {
                    Self::$method($($argument),*)
                }
            )*
        }
    )*};
}
