//! Flags of `ready`.

use clap::Args as ClapArgs;

use super::examples;
use super::location::{parse_address, profile_flag};

/// The default of `serve --http`.
pub(super) const DEFAULT_HTTP_ADDRESS: &str = "127.0.0.1:7480";

const PROFILE_HELP: &str = "Settings of a node, whose `http` is used unless --http is set. A name \
    without `/` or `.toml` means NAME.toml in ~/.config/cairnlog, or else in /etc/cairnlog";

/// Check whether a server is ready for clients (health check).
///
/// The check uses HTTP, and needs no certificate. Without --all-logs it requests /readyz, which
/// covers log 1. Use that form as the health check of a container.
///
/// The exit code is 0 if the server is ready, 1 if it is not, and 2 if it does not respond within
/// 5 s.
#[derive(Debug, ClapArgs)]
#[command(verbatim_doc_comment, after_help = examples::READY)]
#[command(arg = profile_flag().help(PROFILE_HELP))]
pub(crate) struct ReadyArgs {
    /// HTTP address of the server, as set with `serve --http`.
    #[arg(long, value_name = "ADDR", default_value = DEFAULT_HTTP_ADDRESS,
          value_parser = parse_address, env = "CAIRNLOG_HTTP")]
    pub(crate) http: String,
    /// Succeed only if every log is ready on this server. Do not use this for a load balancer: one
    /// log without a leader would take all nodes out of service.
    #[arg(long)]
    pub(crate) all_logs: bool,
}
