//! The `with_…` methods of requests.

/// Defines a method for each line. It sets the field that its parameter is named after to the expression.
#[macro_export]
macro_rules! builders {
    ($($method:ident($field:ident: $parameter:ty) = $value:expr;)*) => {$(
        #[doc = concat!("Sets [`", stringify!($field), "`](Self::", stringify!($field), ").")]
        #[must_use]
        pub fn $method(mut self, $field: $parameter) -> Self {
            self.$field = $value;
            self
        }
    )*};
}
