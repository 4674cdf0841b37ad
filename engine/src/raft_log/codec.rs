//! How a Raft log encodes entries, votes and log ids.

use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Encodes and decodes entries, votes and log ids with serde.
///
/// The format must support all values of the application's entries, and must read the data of older
/// versions of the application.
pub trait Codec: Send + Sync + 'static {
    /// Whether each entry is decoded before it is written, and refused if that fails. Set it to
    /// false only if the format can decode everything that it encodes.
    const READS_BACK: bool = true;

    /// Encodes a value.
    ///
    /// # Errors
    /// If the format does not support the value. Nothing is written then.
    fn encode<T: Serialize>(value: &T) -> io::Result<Vec<u8>>;

    /// Decodes a value that [`Codec::encode`] encoded.
    ///
    /// # Errors
    /// If the bytes are not a valid value.
    fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T>;
}

/// Encodes values as JSON. `cairnlog read` can show them, but byte arrays become large, so use a
/// binary format for entries that contain bytes. JSON has no infinity and no NaN: an entry with
/// such a field is refused. If the field is optional, it is lost instead.
#[derive(Clone, Copy, Debug)]
pub struct Json;

impl Codec for Json {
    fn encode<T: Serialize>(value: &T) -> io::Result<Vec<u8>> {
        serde_json::to_vec(value).map_err(io::Error::from)
    }

    fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
        serde_json::from_slice(bytes).map_err(io::Error::from)
    }
}
