//! Frozen names in the modules `client`, `server`, `status` and `wire`.
//!
//! They exist so that programs written for version 0.1.0 still compile. Each type here has a
//! successor, which may gain fields and variants: a private one in `wire`, or else the type of the
//! same name at the crate root. These types keep their shape, and convert to and from their
//! successors.
#![allow(deprecated, reason = "they use each other")]

/// Defines a struct with public fields, and the conversions to and from the struct at the crate
/// root that has the same name and fields. The fields in `lists` are vectors whose items are
/// converted. `rest` provides the fields that only the new struct has.
macro_rules! old_struct {
    (
        $(#[$attribute:meta])*
        $name:ident { $($field:ident: $type:ty,)* } $(lists { $($list:ident: $item:ty,)* })?
        $(rest $rest:expr)?
    ) => {
        $(#[$attribute])*
        #[deprecated = "use the type of the same name at the root of `cairnlog_replication`"]
        pub struct $name {
            $(pub $field: $type,)*
            $($(pub $list: Vec<$item>,)*)?
        }

        impl From<crate::$name> for $name {
            fn from(new: crate::$name) -> $name {
                $name {
                    $($field: new.$field.into(),)*
                    $($($list: new.$list.into_iter().map(Into::into).collect(),)*)?
                }
            }
        }

        impl From<$name> for crate::$name {
            fn from(old: $name) -> crate::$name {
                crate::$name {
                    $($field: old.$field.into(),)*
                    $($($list: old.$list.into_iter().map(Into::into).collect(),)*)?
                    $(..$rest)?
                }
            }
        }
    };
}

pub(crate) mod client;
#[cfg(feature = "server")]
pub(crate) mod server;
#[cfg(feature = "server")]
pub(crate) mod status;
pub(crate) mod wire;
