/// Defines one `with_…` builder method per input line. Each sets the field that its parameter is named after.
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
