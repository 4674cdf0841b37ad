//! The HTTP side of a server: two protocols for streams, probes and metrics, and the web UI.
//!
//! The table lists the modules from the top layer down. A module imports only from lower layers,
//! and accesses the node only through `cairnlog_replication::frontend` and the data types of that
//! API. `tests/tidy.rs` checks both rules.
//!
//! | module | purpose |
//! | --- | --- |
//! | `site` | routes each request, and adds the CORS headers (`cors`) |
//! | `connections` | accepts and limits connections |
//! | `page` | serves the web UI |
//! | `monitoring` | reports probes, status and metrics |
//! | `s2`, `durable` | the S2 API at `/v1/streams`, and Durable Streams at `/v1/stream/` |
//! | `cors` | decides which web pages may see a response |
//! | `access` | authorizes a request |
//! | `common` | parses requests, and builds responses and errors |
//! | `wire` | binary formats without I/O: protobuf, frames and compression |

mod access;
mod common;
mod connections;
mod cors;
mod durable;
mod issued;
mod monitoring;
mod page;
mod s2;
mod site;
mod wire;

pub(crate) use connections::raise_open_files;
pub(crate) use monitoring::NodeSnapshot;
pub(crate) use site::{Site, SiteConfig};
