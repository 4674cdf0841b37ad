//! The requests and responses of Kafka's protocol, as far as our versions have them.
//!
//! Fields are declared in their order on the wire, as `name: Type [versions] = default`. Without
//! versions, a field is present wherever its struct is. `[0.., null 7..]` says that a response can
//! carry `None` only from version 7, and an empty value before. No tagged field is declared.

/// Declares one struct and its defaults.
macro_rules! message {
    ($name:ident {
        $($field:ident: $type:ty $([$versions:pat $(, null $null:pat)?])? $(= $default:expr)?,)*
    }) => {
        #[derive(Clone, Debug, PartialEq)]
        pub struct $name {
            $(pub $field: $type,)*
        }

        impl Default for $name {
            fn default() -> Self {
                Self { $($field: first!($($default,)? Default::default()),)* }
            }
        }

        #[cfg(test)]
        super::super::oracle::sample_message!($name { $($field $([$versions $(, $null)?])?,)* });
    };
}

/// The first of its arguments, for the optional parts of a declaration.
macro_rules! first {
    ($first:expr $(, $rest:expr)*) => {
        $first
    };
}

/// Declares structs that are decoded.
macro_rules! requests {
    ($($name:ident {
        $($field:ident: $type:ty $([$versions:pat])? $(= $default:expr)?,)*
    })*) => {$(
        message!($name { $($field: $type $([$versions])? $(= $default)?,)* });

        impl super::Decode for $name {
            fn decode(reader: &mut super::Reader) -> Result<Self, super::DecodeError> {
                let mut message = Self::default();
                $(if first!($(matches!(reader.version, $versions),)? true) {
                    message.$field = super::Decode::decode(reader)?;
                })*
                reader.skip_tagged_fields()?;
                Ok(message)
            }
        }
    )*};
}

/// Declares structs that are encoded.
macro_rules! responses {
    ($($name:ident {
        $($field:ident: $type:ty $([$versions:pat $(, null $null:pat)?])? $(= $default:expr)?,)*
    })*) => {$(
        message!($name { $($field: $type $([$versions $(, null $null)?])? $(= $default)?,)* });

        impl super::Encode for $name {
            fn encode(&self, writer: &mut super::Writer) {
                $(if first!($(matches!(writer.version, $versions),)? true) {
                    if first!($($(matches!(writer.version, $null),)?)? true) {
                        super::Encode::encode(&self.$field, writer);
                    } else {
                        super::Encode::encode_without_null(&self.$field, writer);
                    }
                })*
                writer.put_no_tagged_fields();
            }
        }
    )*};
}

mod acls;
mod admin;
mod connection;
mod consumers;
mod groups;
mod records;
mod transactions;

pub use self::acls::*;
pub use self::admin::*;
pub use self::connection::*;
pub use self::consumers::*;
pub use self::groups::*;
pub use self::records::*;
pub use self::transactions::*;
use super::decode::{Decode, DecodeError, Reader};
use super::encode::{Encode, Writer};
