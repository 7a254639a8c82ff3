//! Builder methods for the types that get new fields as engines change.

/// Defines a method for each listed field that replaces its value. A comment before a method becomes the first
/// part of its documentation.
macro_rules! builder_methods {
    ($($(#[$doc:meta])* $method:ident($field:ident: $type:ty),)*) => {$(
        $(#[$doc])*
        #[doc = ""]
        #[doc = concat!("Sets [`", stringify!($field), "`](#structfield.", stringify!($field), ").")]
        #[must_use]
        pub fn $method(mut self, $field: $type) -> Self {
            self.$field = $field;
            self
        }
    )*};
}

pub(crate) use builder_methods;
