//! Flags of `clients`.

use clap::Args as ClapArgs;

use super::examples;
use super::location::{Servers, default_to_local_server};

/// List the clients of all nodes with their rates, the noisiest first.
///
/// A row adds up the connections to one node that have the same front end, token, client id and IP
/// address. The client id is Kafka's `client.id`, or HTTP's `User-Agent`. `in` is what the node
/// receives, and `out` what it sends. Rates cover the last 10 to 20 s. A client that has
/// disconnected is listed for up to 10 minutes.
///
/// If a node is left out, the exit code is 2.
#[derive(Debug, ClapArgs)]
#[command(verbatim_doc_comment, after_help = examples::CLIENTS, mut_args(default_to_local_server))]
pub(crate) struct ClientsArgs {
    #[command(flatten)]
    pub(crate) servers: Servers,
    /// Number of clients to list, 1 to 1000.
    #[arg(long, value_name = "COUNT", default_value_t = 100,
          value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub(crate) top: u16,
}
