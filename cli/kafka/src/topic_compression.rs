//! Decides in which codec the consumers of a topic get its records: the setting `compression.type`.
//!
//! With the value `producer`, consumers get large lz4 batches as the producer has sent them. That
//! is the default of a topic that was created at format level 10, which has the note [`NOTE`], a
//! named text in the options of partition 0.
//!
//! Invariants
//!  TOPICCODEC-1. In a topic without the note, `producer` means `uncompressed`. Otherwise an
//!      upgrade would stop the consumers that lack lz4. Test:
//!      `lz4_is_stored_as_sent_only_if_the_topic_allows_it` in tests/kafka.

use cairnlog_replication::{OptionsChange, StreamInfo};
use cairnlog_server::frontend::NodeStreams;

use super::config_names::COMPRESSION_TYPE;
use super::configs::Configs;
use super::refusal::Refusal;
use super::wire::batch::Codec;

const NOTE: &str = "kafka.compression";
const PRODUCER: &str = "producer";

/// The `compression.type` of a topic that specifies none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DefaultCompression {
    Uncompressed,
    Producer,
}

impl DefaultCompression {
    /// `first` is partition 0, with its notes.
    pub(crate) fn of(first: &StreamInfo) -> DefaultCompression {
        if first.options.notes.contains_key(NOTE) { Self::Producer } else { Self::Uncompressed }
    }

    /// The default of a topic that is created now.
    pub(crate) async fn of_new_topic(streams: &NodeStreams) -> Result<DefaultCompression, Refusal> {
        Ok(if streams.has_level_10().await? { Self::Producer } else { Self::Uncompressed })
    }

    /// Adds the note to the options of a new partition 0.
    pub(crate) fn with_note(self, options: OptionsChange) -> OptionsChange {
        match self {
            Self::Uncompressed => options,
            Self::Producer => options.note(NOTE, PRODUCER),
        }
    }

    /// The value of the setting.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Uncompressed => "uncompressed",
            Self::Producer => PRODUCER,
        }
    }
}

/// The effect of a topic's `compression.type`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum TopicCompression {
    #[default]
    Uncompressed,
    /// Only the batches that are stored in their producer's lz4 are compressed.
    Producer,
    Codec(Codec),
}

impl TopicCompression {
    /// `first` is partition 0, with its notes.
    pub(crate) fn of(first: &StreamInfo) -> TopicCompression {
        let configs = Configs::of(first);
        let setting = configs.0.get(COMPRESSION_TYPE).map(String::as_str);
        TopicCompression::with_setting(setting, DefaultCompression::of(first))
    }

    fn with_setting(setting: Option<&str>, default: DefaultCompression) -> TopicCompression {
        let name = setting.unwrap_or(default.name()).trim();
        match Codec::from_name(name) {
            Some(codec) => Self::Codec(codec),
            None if name == PRODUCER && default == DefaultCompression::Producer => Self::Producer,
            None => Self::Uncompressed,
        }
    }

    /// The codec in which consumers get all records that are not passed on in lz4.
    pub(crate) fn codec(self) -> Option<Codec> {
        match self {
            Self::Uncompressed | Self::Producer => None,
            Self::Codec(codec) => Some(codec),
        }
    }

    /// Whether a producer's lz4 batch may be stored, and passed on to consumers, as it was sent.
    pub(crate) fn keeps_lz4(self) -> bool {
        matches!(self, Self::Producer | Self::Codec(Codec::Lz4))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// TOPICCODEC-1.
    #[test]
    fn only_a_new_topic_keeps_lz4_without_naming_it() {
        let settings = [None, Some(" producer"), Some("lz4"), Some("zstd"), Some("uncompressed")];
        let keeps_lz4 = |default| {
            settings.map(|setting| TopicCompression::with_setting(setting, default).keeps_lz4())
        };
        assert_eq!(keeps_lz4(DefaultCompression::Producer), [true, true, true, false, false]);
        assert_eq!(keeps_lz4(DefaultCompression::Uncompressed), [false, false, true, false, false]);
    }
}
