//! Builder methods for the types that gain fields as engines evolve.

/// Defines a builder-style setter for each listed field. A doc comment before a method becomes the
/// first part of its documentation.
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
