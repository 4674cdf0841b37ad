//! Flags of `ready`.

use clap::Args as ClapArgs;

use super::location::parse_address;

/// Ask a server whether it can serve clients.
///
/// Needs no certificate, because it asks over HTTP. Without --all-logs it asks for /readyz, which speaks for
/// log 1. Use that as the health check of a container. In a rolling restart, wait until all logs of a node are
/// back:
///   until cairnlog ready --all-logs; do sleep 1; done
///
/// Exit code 0 if the server is ready, 1 if it is not, 2 if it does not answer within 5 s.
#[derive(Debug, ClapArgs)]
#[command(verbatim_doc_comment)]
pub(crate) struct ReadyArgs {
    /// HTTP address of the server: the --http of `serve`.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:7480",
          value_parser = parse_address, env = "CAIRNLOG_HTTP")]
    pub(crate) http: String,
    /// Succeed only if every log is ready on this server. Not for load balancers: one log without a leader would
    /// take all nodes out of service.
    #[arg(long)]
    pub(crate) all_logs: bool,
}
