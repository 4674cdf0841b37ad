//! `setters!`: chained setters for the public fields of an options type.

/// Writes one method for each line: `with_name(field: Type)`, or `with_name(field: Type => value)`
/// to convert it.
#[doc(hidden)]
#[macro_export]
macro_rules! setters {
    ($($name:ident($field:ident: $type:ty $(=> $value:expr)?),)*) => {$(
        #[doc = concat!("Sets [`", stringify!($field), "`](Self#structfield.", stringify!($field), ").")]
        #[must_use]
        pub fn $name(mut self, $field: $type) -> Self {
            self.$field = $crate::setters!(@value $field $($value)?);
            self
        }
    )*};
    (@value $field:ident) => { $field };
    (@value $field:ident $value:expr) => { $value };
}
