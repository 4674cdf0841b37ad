//! Tells a front end whether a stream would store its records as a bundle: one compressed entry of
//! the log. These are only hints. An append expands the bundles that it cannot store.

use cairnlog_engine::streams::StreamInfo;

use super::NodeStreams;
use super::node_streams::search_log_of;
use super::route::{Need, local_log};
use crate::node::Log;

/// Which bundles are worth making for a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bundling {
    /// None: this node would forward the records, or the stream or its log rules bundles out.
    Off,
    /// Only those that a client has compressed, because the operator has turned compression off.
    AsSent,
    /// Also those that the front end compresses.
    Compressing,
}

impl NodeStreams {
    /// Which bundles are worth making for the next append to a stream. This never waits for the
    /// disk or for another node.
    #[must_use]
    pub fn bundling_of(&self, stream: &str) -> Bundling {
        let bundling = self.with_led_log_of(stream, |log| {
            let engine = &log.context.config.engine;
            if !log.streams.get().is_some_and(|streams| streams.stores_bundles(stream)) {
                Bundling::Off
            } else if engine.pack || engine.packs_by_default {
                Bundling::Compressing
            } else {
                Bundling::AsSent
            }
        });
        bundling.unwrap_or(Bundling::Off)
    }

    /// The stream as the next append will find it, without its consumers. `None` unless this node
    /// leads its log. This never waits for the disk or for another node.
    #[must_use]
    pub fn peek_as_leader(&self, stream: &str) -> Option<StreamInfo> {
        self.with_led_log_of(stream, |log| log.peek_at_stream(stream))?
    }

    /// `None` unless this node leads the log of the stream.
    fn with_led_log_of<T>(&self, stream: &str, work: impl FnOnce(&Log) -> T) -> Option<T> {
        let number = search_log_of(stream, &*self.process().ok()?).log;
        let node = self.log(number).ok()?.node().ok()?;
        local_log(&node, Need::Leadership).map(|log| work(log))
    }
}
