//! Binary serialization. From one declaration, `layout!` generates a type, its
//! encoding, and its JSON form for `cairnlog inspect`.
//!
//! Numbers are little-endian, and fields follow each other in the order of their declaration. Both
//! files and network messages use this encoding, so the order of released fields never changes.
//! Decoding never panics.

use crate::{Epoch, Lsn, LsnRange};

#[doc(no_inline)]
pub use serde_json::Value;

/// Why bytes are not a valid value of a type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Malformed {
    /// The bytes end too early.
    #[error("the data is incomplete")]
    Short,
    /// Bytes are left after the value.
    #[error("the data has trailing bytes")]
    Long,
    /// The kind of message is unknown.
    #[error("unknown message kind {0}")]
    Kind(u8),
    /// A field has an invalid value.
    #[error("a field has an invalid value")]
    Field,
    /// A record does not match its checksum.
    #[error("a record does not match its checksum")]
    Checksum,
}

impl From<Malformed> for std::io::Error {
    fn from(malformed: Malformed) -> std::io::Error {
        std::io::Error::new(std::io::ErrorKind::InvalidData, malformed)
    }
}

/// How values of the type `T` are encoded. Most types implement this for themselves. Codecs such as
/// [`After`] implement it for other types.
pub trait Layout<T = Self> {
    /// The minimum encoded size of a value.
    const BYTES_MIN: usize;

    /// Appends a value.
    fn put(value: &T, out: &mut impl Sink);

    /// Decodes the next value, and advances `from` past it.
    ///
    /// # Errors
    /// If the bytes are not a valid value.
    fn take(from: &mut Decoder<'_>) -> Result<T, Malformed>;

    /// The value as JSON, for `cairnlog inspect`. A field that is `null` is left out.
    fn json(_: &T) -> Value {
        Value::Null
    }
}

/// The destination of encoded values: a `Vec` that grows, or a slice that is filled from its start.
pub trait Sink {
    /// Appends bytes.
    fn put_slice(&mut self, bytes: &[u8]);
}

impl Sink for Vec<u8> {
    fn put_slice(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}

impl Sink for &mut [u8] {
    fn put_slice(&mut self, bytes: &[u8]) {
        let (front, rest) = std::mem::take(self).split_at_mut(bytes.len());
        front.copy_from_slice(bytes);
        *self = rest;
    }
}

/// Appends a value in its type's own encoding.
pub fn put<T: Layout>(value: &T, out: &mut impl Sink) {
    T::put(value, out);
}

/// A value as JSON; see [`Layout::json`].
pub fn to_json<T: Layout>(value: &T) -> Value {
    T::json(value)
}

/// Encodes a value whose encoded size is always `N`.
pub fn encode<T: Layout, const N: usize>(value: &T) -> [u8; N] {
    let mut bytes = [0; N];
    put(value, &mut &mut bytes[..]);
    bytes
}

/// Declares types, each with its `Layout`. `as` selects a codec
/// for a field, in place of the type's own encoding.
///
/// ```text
/// layout! {
///     pub struct Greeting {
///         pub node: NodeId,
///         pub name: String as Text<64>,
///     }
///
///     pub enum Message: u32 {                 // the variant (4 bytes), then its fields
///         1 => Hello { greeting: Greeting },
///         2 => Bye,
///     }
///
///     impl Layout<NodeId> for NodeId as u64 {                   // encoded as another type
///         |node| node.get(),
///         |number| NodeId::new(number).ok_or(Malformed::Field)
///     }
/// }
/// ```
#[macro_export]
macro_rules! layout {
    (@codec) => { $crate::layout::Same };
    (@codec $codec:ty) => { $codec };
    ($(#[$about:meta])* $vis:vis struct $name:ident {
        $($(#[$doc:meta])* $its_vis:vis $field:ident: $type:ty $(as $codec:ty)?,)*
    } $($more:tt)*) => {
        $(#[$about])*
        $vis struct $name { $($(#[$doc])* $its_vis $field: $type,)* }
        const _: () = {
            use $crate::layout::*;
            impl Layout for $name {
                const BYTES_MIN: usize = 0 $(+ <$crate::layout!(@codec $($codec)?) as Layout<$type>>::BYTES_MIN)*;
                fn put(value: &$name, out: &mut impl Sink) {
                    $(<$crate::layout!(@codec $($codec)?) as Layout<$type>>::put(&value.$field, out);)*
                }
                fn take(from: &mut Decoder<'_>) -> Result<$name, Malformed> {
                    Ok($name { $($field: <$crate::layout!(@codec $($codec)?) as Layout<$type>>::take(from)?,)* })
                }
                fn json(value: &$name) -> Value {
                    let fields = [$((
                        stringify!($field),
                        <$crate::layout!(@codec $($codec)?) as Layout<$type>>::json(&value.$field),
                    ),)*];
                    fields.into_iter().filter(|(_, value)| !value.is_null()).collect()
                }
            }
        };
        $crate::layout! { $($more)* }
    };
    ($(#[$about:meta])* $vis:vis enum $name:ident: $number:ty {
        $($(#[$doc:meta])* $kind:literal => $variant:ident
            $(($only:ty $(as $its:ty)?))?
            $({ $($(#[$field_doc:meta])* $field:ident: $type:ty $(as $codec:ty)?,)* })?,)*
    } $($more:tt)*) => {
        $(#[$about])*
        $vis enum $name {
            $($(#[$doc])* $variant $(($only))? $({ $($(#[$field_doc])* $field: $type,)* })?,)*
        }
        const _: () = {
            use $crate::layout::*;
            impl Layout for $name {
                const BYTES_MIN: usize = size_of::<$number>();
                fn put(value: &$name, out: &mut impl Sink) {
                    let number: $number = match value { $($name::$variant { .. } => $kind,)* };
                    put(&number, out);
                    match value {
                        $($($name::$variant(only) => <$crate::layout!(@codec $($its)?) as Layout<$only>>::put(only, out),)?
                        $($name::$variant { $($field,)* } => {
                            $(<$crate::layout!(@codec $($codec)?) as Layout<$type>>::put($field, out);)*
                        })?)*
                        #[allow(unreachable_patterns, reason = "not every type has variants without fields")]
                        _ => {}
                    }
                }
                fn take(from: &mut Decoder<'_>) -> Result<$name, Malformed> {
                    Ok(match from.take::<$number>()? {
                        $($kind => $name::$variant
                            $((<$crate::layout!(@codec $($its)?) as Layout<$only>>::take(from)?))?
                            $({ $($field: <$crate::layout!(@codec $($codec)?) as Layout<$type>>::take(from)?,)* })?,)*
                        other => return Err(unknown(&other.to_le_bytes())),
                    })
                }
            }
        };
        $crate::layout! { $($more)* }
    };
    (impl Layout<$type:ty> for $codec:ty as $other:ty { $to:expr, $from:expr } $($more:tt)*) => {
        const _: () = {
            use $crate::layout::*;
            impl Layout<$type> for $codec {
                const BYTES_MIN: usize = <$other>::BYTES_MIN;
                fn put(value: &$type, out: &mut impl Sink) {
                    put::<$other>(&apply($to, value), out);
                }
                fn take(from: &mut Decoder<'_>) -> Result<$type, Malformed> {
                    apply($from, from.take::<$other>()?)
                }
                fn json(value: &$type) -> Value {
                    to_json::<$other>(&apply($to, value))
                }
            }
        };
        $crate::layout! { $($more)* }
    };
    () => {};
}

/// Calls a closure. Passing the closure through this function lets the compiler infer its parameter
/// type, so users of `layout!` need no annotations.
pub fn apply<A, B>(function: impl FnOnce(A) -> B, value: A) -> B {
    function(value)
}

/// The error for an unknown enum tag, given in little-endian bytes. A four-byte tag below 256 is
/// reported as an unknown message kind, and any other tag as an invalid field.
#[must_use]
pub fn unknown(number: &[u8]) -> Malformed {
    match number {
        [kind, 0, 0, 0] => Malformed::Kind(*kind),
        _ => Malformed::Field,
    }
}

/// Decodes consecutive values from a byte slice. It never reads past the end.
#[derive(Clone, Debug)]
pub struct Decoder<'a> {
    left: &'a [u8],
    /// The buffer that owns the bytes, so that decoded values can share it instead of copying.
    pub owner: Option<&'a dyn std::any::Any>,
}

impl<'a> Decoder<'a> {
    /// Creates a decoder at the start of `bytes`.
    #[must_use]
    pub fn new(bytes: &'a [u8]) -> Decoder<'a> {
        Decoder { left: bytes, owner: None }
    }

    /// The next value.
    ///
    /// # Errors
    /// If the bytes are not a valid value.
    #[inline]
    pub fn take<T: Layout>(&mut self) -> Result<T, Malformed> {
        T::take(self)
    }

    /// The next `count` bytes.
    ///
    /// # Errors
    /// [`Malformed::Short`] if fewer than `count` bytes remain.
    #[inline]
    pub fn bytes(&mut self, count: usize) -> Result<&'a [u8], Malformed> {
        let (taken, left) = self.left.split_at_checked(count).ok_or(Malformed::Short)?;
        self.left = left;
        Ok(taken)
    }

    #[inline]
    fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let (taken, left) = self.left.split_first_chunk().ok_or(Malformed::Short)?;
        self.left = left;
        Ok(*taken)
    }

    /// How many bytes are left.
    #[must_use]
    pub fn left(&self) -> usize {
        self.left.len()
    }

    /// Checks that nothing is left after the last value.
    ///
    /// # Errors
    /// [`Malformed::Long`].
    pub fn end(&self) -> Result<(), Malformed> {
        if self.left.is_empty() { Ok(()) } else { Err(Malformed::Long) }
    }
}

macro_rules! numbers {
    ($($type:ty: $json:expr,)*) => {
        $(impl Layout for $type {
            const BYTES_MIN: usize = size_of::<$type>();

            fn put(value: &$type, out: &mut impl Sink) {
                out.put_slice(&value.to_le_bytes());
            }

            #[inline]
            fn take(from: &mut Decoder<'_>) -> Result<$type, Malformed> {
                from.array().map(<$type>::from_le_bytes)
            }

            fn json(value: &$type) -> Value {
                $json(*value)
            }
        })*
    };
}

// JSON numbers cannot hold 128 bits.
numbers! { u8: Value::from, u16: Value::from, u32: Value::from, u64: Value::from, u128: |id| format!("{id:032x}").into(), }

layout! {
    impl Layout<Lsn> for Lsn as u64 { |lsn| lsn.get(), |number| Ok(Lsn::new(number)) }

    impl Layout<Epoch> for Epoch as u64 { |epoch| epoch.get(), |number| Ok(Epoch::new(number)) }

    impl Layout<bool> for bool as u8 {
        |value| u8::from(*value),
        |number| if number > 1 { Err(Malformed::Field) } else { Ok(number == 1) }
    }

    impl Layout<LsnRange> for LsnRange as (Lsn, Lsn) {
        |range| (range.start, range.end),
        |(start, end)| if start > end { Err(Malformed::Field) } else { Ok(start..end) }
    }

    // A candidate increments the highest epoch that it knows, so leave headroom against overflow.
    impl Layout<Epoch> for PromisedEpoch as Epoch {
        |epoch| *epoch,
        |epoch| if epoch.get() > u64::MAX / 4 { Err(Malformed::Field) } else { Ok(epoch) }
    }
}

impl<const N: usize> Layout for [u8; N] {
    const BYTES_MIN: usize = N;

    fn put(value: &[u8; N], out: &mut impl Sink) {
        out.put_slice(value);
    }

    fn take(from: &mut Decoder<'_>) -> Result<[u8; N], Malformed> {
        from.array()
    }

    fn json(value: &[u8; N]) -> Value {
        value.iter().map(|byte| format!("{byte:02x}")).collect::<String>().into()
    }
}

/// An `Option` is encoded as a presence byte, followed by the value if there is one.
impl<T, C: Layout<T>> Layout<Option<T>> for Option<C> {
    const BYTES_MIN: usize = 1;

    fn put(value: &Option<T>, out: &mut impl Sink) {
        put(&value.is_some(), out);
        if let Some(value) = value {
            C::put(value, out);
        }
    }

    fn take(from: &mut Decoder<'_>) -> Result<Option<T>, Malformed> {
        if from.take()? { C::take(from).map(Some) } else { Ok(None) }
    }
}

macro_rules! tuples {
    ($(($($type:ident $codec:ident $value:ident),*))*) => {
        $(impl<$($type, $codec: Layout<$type>),*> Layout<($($type,)*)> for ($($codec,)*) {
            const BYTES_MIN: usize = 0 $(+ $codec::BYTES_MIN)*;

            fn put(($($value,)*): &($($type,)*), out: &mut impl Sink) {
                $($codec::put($value, out);)*
            }

            fn take(from: &mut Decoder<'_>) -> Result<($($type,)*), Malformed> {
                Ok(($($codec::take(from)?,)*))
            }
        })*
    };
}

tuples! {
    (A CA a, B CB b)
    (A CA a, B CB b, C CC c)
    (A CA a, B CB b, C CC c, D CD d)
    (A CA a, B CB b, C CC c, D CD d, E CE e)
}

/// The codec that uses the type's own layout.
#[derive(Debug)]
pub struct Same;

impl<T: Layout> Layout<T> for Same {
    const BYTES_MIN: usize = T::BYTES_MIN;

    fn put(value: &T, out: &mut impl Sink) {
        T::put(value, out);
    }

    fn take(from: &mut Decoder<'_>) -> Result<T, Malformed> {
        T::take(from)
    }

    fn json(value: &T) -> Value {
        T::json(value)
    }
}

/// The codec for a field that is preceded by `N` bytes of padding.
#[derive(Debug)]
pub struct After<const N: usize>;

impl<T: Layout, const N: usize> Layout<T> for After<N> {
    const BYTES_MIN: usize = N + T::BYTES_MIN;

    fn put(value: &T, out: &mut impl Sink) {
        out.put_slice(&[0; N]);
        put(value, out);
    }

    fn take(from: &mut Decoder<'_>) -> Result<T, Malformed> {
        from.bytes(N)?;
        from.take()
    }

    fn json(value: &T) -> Value {
        T::json(value)
    }
}

/// The codec that skips a field: it encodes nothing, and decodes the default value. The caller
/// encodes and decodes the field by hand.
#[derive(Debug)]
pub struct Apart;

impl<T: Default> Layout<T> for Apart {
    const BYTES_MIN: usize = 0;

    fn put(_: &T, _: &mut impl Sink) {}

    fn take(_: &mut Decoder<'_>) -> Result<T, Malformed> {
        Ok(T::default())
    }
}

/// The codec of an epoch that a node may promise or continue from. It rejects epochs above
/// `u64::MAX / 4`.
#[derive(Debug)]
pub struct PromisedEpoch;
