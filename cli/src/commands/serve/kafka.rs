//! Connects the front end for Kafka's clients with the flags and the other parts of a server.

use std::sync::Arc;

use cairnlog_replication::ServerConfig;
use cairnlog_replication::frontend::{NodeMonitor, NodeStreams};
use tokio::runtime::Handle;

use super::log::EventLog;
use super::warning;
use crate::args::ServeArgs;
use crate::exit::Failure;
use crate::http::{Site, SiteConfig};
use crate::kafka::{BrokerConfig, Listeners, PROTOCOL, Running};

/// The front end before the log is open.
pub(super) struct Prepared {
    listeners: Listeners,
    config: BrokerConfig,
    runtimes: Vec<Handle>,
}

impl Prepared {
    /// Binds the addresses of `--kafka`, and adds them to `config`. `None` without the flag.
    pub(super) async fn bind(
        args: &ServeArgs,
        config: &mut ServerConfig,
        site: &SiteConfig,
        runtimes: &[Handle],
        event_log: &EventLog,
    ) -> Result<Option<Prepared>, Failure> {
        if args.kafka.is_empty() {
            return Ok(None);
        }
        let own_address = config.peers.get(&config.node).and_then(|addresses| addresses.first());
        let peer_host = own_address.and_then(|address| Some(address.rsplit_once(':')?.0));
        let listeners = Listeners::bind(&args.kafka, peer_host).await?;
        config.advertised.insert(PROTOCOL.to_owned(), listeners.advertised());

        let events = event_log.sender();
        let config = BrokerConfig {
            access: Arc::clone(&site.access),
            resources: site.resources.clone(),
            partitions: args.kafka_partitions,
            keep_seconds: args.kafka_keep_for,
            has_retention: config.engine.retain_bytes.is_some()
                || config.engine.retain_seconds.is_some(),
            warn: Box::new(move |text| events.send(warning(text))),
        };
        Ok(Some(Prepared { listeners, config, runtimes: runtimes.to_vec() }))
    }

    /// Begins to serve, with the certificate that `site` keeps current.
    pub(super) fn serve(
        self,
        streams: NodeStreams,
        monitor: NodeMonitor,
        site: &Arc<Site>,
    ) -> Arc<Running> {
        let site = Arc::clone(site);
        let tls = Box::new(move || site.certificate());
        self.listeners.serve(self.config, streams, monitor, tls, self.runtimes)
    }
}
