//! Flags of `can-stop`.

use cairnlog_replication::NodeId;
use clap::Args as ClapArgs;

use super::examples;
use super::location::{Cluster, default_to_local_server};
use super::peers::parse_node;
use super::units::seconds;

/// Check whether a node can be stopped now, for example for a restart.
///
/// A node can be stopped if the appends to every log would continue without it. If another node
/// lags, they must continue within 3 s. The command changes nothing and reserves nothing, so stop
/// only one node after each answer.
///
/// The exit code is 0 if the node can be stopped, and 1 if it cannot. It is 2 if no server responds,
/// or if the cluster does not know the node.
#[derive(Debug, ClapArgs)]
#[command(verbatim_doc_comment, after_help = examples::CAN_STOP, mut_args(default_to_local_server))]
pub(crate) struct CanStopArgs {
    /// ID of the node.
    #[arg(value_name = "NODE", value_parser = parse_node)]
    pub(crate) node: NodeId,
    /// Wait up to this long until the node can be stopped. [default: do not wait]
    #[arg(long, value_name = "SECONDS", value_parser = seconds(0..=604_800))]
    pub(crate) wait: Option<u64>,
    #[command(flatten)]
    pub(crate) cluster: Cluster,
}
