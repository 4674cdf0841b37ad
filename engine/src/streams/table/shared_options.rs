//! Lets streams with equal options share one copy of them. A million streams can have the same
//! options, and a copy with a note is larger than the rest of a stream.

use std::ops::Deref;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::streams::operation::options::StreamOptions;

/// The number of different options that [`OptionsCache`] remembers.
const CACHED_MAX: usize = 32;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SharedOptions(Arc<StreamOptions>);

impl Deref for SharedOptions {
    type Target = StreamOptions;

    fn deref(&self) -> &StreamOptions {
        &self.0
    }
}

impl From<StreamOptions> for SharedOptions {
    fn from(options: StreamOptions) -> SharedOptions {
        SharedOptions(Arc::new(options))
    }
}

impl Serialize for SharedOptions {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        StreamOptions::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for SharedOptions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<SharedOptions, D::Error> {
        StreamOptions::deserialize(deserializer).map(SharedOptions::from)
    }
}

/// The options that were used last, the most recent ones first.
#[derive(Debug, Default)]
pub(super) struct OptionsCache(Vec<SharedOptions>);

impl OptionsCache {
    /// Replaces `options` with an equal copy that other streams have, if the cache has one.
    pub(super) fn intern(&mut self, options: &mut SharedOptions) {
        match self.0.iter().position(|cached| cached == options) {
            Some(index) => *options = self.0.remove(index),
            None => self.0.truncate(CACHED_MAX - 1),
        }
        self.0.insert(0, options.clone());
    }
}
