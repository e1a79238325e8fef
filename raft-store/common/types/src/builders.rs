/// Defines a `with_…` builder method per line, which sets the field named by its parameter to the expression.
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
