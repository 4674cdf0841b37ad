//! Flags of the commands that show or manage servers: `status`, `promote`, `handover`,
//! `member`, `cert`, `token`.

use std::path::PathBuf;

use cairnlog_replication::NodeId;
use clap::{Args as ClapArgs, Subcommand, ValueEnum, value_parser};

use super::location::{
    Cluster, Servers, Target, WhichLog, default_to_local_server, require_servers,
};
use super::moment::{Moment, parse_moment};
use super::peers::parse_node;
use super::values::Format;

/// Show the state of a cluster: role, version, progress, and problems.
///
/// Prints one line for each log on each node, also for members that you do not name. `durable` is the LSN below which
/// a node has all records on disk, and `behind` is what it lacks of the leader's log. Exit code 2 if a server that you
/// name does not answer.
#[derive(Debug, ClapArgs)]
#[command(verbatim_doc_comment, mut_args(default_to_local_server))]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    pub(crate) cluster: Cluster,
    /// Show the cluster again each second, with its throughput, latency and records at risk, until Ctrl-C.
    #[arg(long, conflicts_with_all = ["verbose", "format"])]
    pub(crate) watch: bool,
    /// Print everything that the named servers report, one line for each fact.
    #[arg(long, alias = "long")]
    pub(crate) verbose: bool,
    /// Output format. `json` prints one object per line, for each server that you name.
    #[arg(long, value_enum, default_value_t = Format::Text)]
    pub(crate) format: Format,
}

/// Make a server the leader, or start a new cluster from one surviving directory.
///
/// With --server, name only the server that should lead. It becomes the leader if enough other nodes answer.
/// No record that was acknowledged at `quorum` is lost. Exit code 1 if the server cannot lead.
///
/// With --dir and --force, one surviving node becomes a cluster of its own. Use this only if too many nodes are
/// gone for good:
///
/// 1. Stop the remaining servers, and run the command with --dry-run on each directory. Choose the one with
///    the greatest `commit_lsn`, and of these the one with the greatest `end_lsn`.
/// 2. Run the command on that directory. Records that only the other nodes had are lost.
/// 3. Start its server again without the other nodes, or with new ones.
/// 4. If an old node comes back, restart it with `serve --adopt`. It accepts no appends once it has reached the
///    new cluster.
#[derive(Debug, ClapArgs)]
#[command(verbatim_doc_comment)]
pub(crate) struct PromoteArgs {
    #[command(flatten)]
    pub(crate) target: Target,
    /// With --dir: continue without the other nodes, for good.
    #[arg(long)]
    pub(crate) force: bool,
    /// With --force: number of this node. [default: its number in the old cluster, if it was a voting member]
    #[arg(long, value_name = "N", value_parser = parse_node, requires = "force")]
    pub(crate) node_id: Option<NodeId>,
    /// With --force: continue with the other nodes of this cluster, and give up another cluster in which operators continued the same
    /// log.
    #[arg(long, requires = "force")]
    pub(crate) keep_members: bool,
    /// Show the result without changing anything.
    #[arg(long)]
    pub(crate) dry_run: bool,
}

/// Move leadership to another server, for example before you restart the leader.
///
/// Name all servers. Clients retry the appends that are in flight, and no record that was acknowledged at
/// `quorum` is lost. Exit code 1 if no server can take over.
#[derive(Debug, ClapArgs)]
#[command(verbatim_doc_comment, mut_args(require_servers))]
pub(crate) struct HandoverArgs {
    #[command(flatten)]
    pub(crate) servers: Servers,
    #[command(flatten)]
    pub(crate) log: WhichLog,
    /// Number of the node that should lead. [default: the follower with the most records]
    #[arg(long, value_name = "NODE")]
    pub(crate) to: Option<u64>,
}

/// Add or remove a voting member.
///
/// Name all servers. Before you add a server, start it with every server, itself included, as --peer. It then
/// receives all records, but does not count for a quorum until it is added. A cluster keeps at least
/// 3 members. Exit code 1 if the change is refused.
#[derive(Debug, ClapArgs)]
#[command(verbatim_doc_comment, mut_args(require_servers))]
pub(crate) struct MemberArgs {
    /// Change to make.
    #[arg(value_enum)]
    pub(crate) change: MemberChange,
    /// Number of the server.
    #[arg(value_name = "NODE", value_parser = parse_node)]
    pub(crate) node: NodeId,
    #[command(flatten)]
    pub(crate) servers: Servers,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum MemberChange {
    /// Make the server a voting member. Alias: promote
    #[value(alias = "promote")]
    Add,
    /// Take its vote away. You can then stop the server, or keep it as a learner. Alias: demote
    #[value(alias = "demote")]
    Remove,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CertCommand {
    /// Make a certificate authority and certificates for development.
    ///
    /// Makes a directory `node-N` for each node, for `serve --tls-dir`, and a directory `client`, for the
    /// --tls-dir of commands that take --server. If the output directory has an authority already, only
    /// missing certificates are made.
    ///
    /// A program with the certificate of a client can do everything: read, append and delete all streams, and
    /// change the members.
    #[command(verbatim_doc_comment)]
    Dev {
        /// Directory to write to.
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        /// Number of nodes, 1 to 64.
        #[arg(long, value_name = "NODES", value_parser = value_parser!(u64).range(1..=64))]
        nodes: u64,
        /// Name or address under which clients reach the nodes over https. Repeat the flag for several. `localhost`,
        /// 127.0.0.1 and ::1 always work. [default: the hosts of the node's last certificate]
        #[arg(long = "host", value_name = "HOST")]
        hosts: Vec<String>,
    },
}

/// Make an access token for streams and the page over HTTP.
///
/// Prints the token, and adds its hash to the file that the server gets with --token-file. The token itself is stored
/// nowhere. To revoke it, delete its entry from the file.
///
///   cairnlog token shop --file tokens.toml --read orders/ --append orders/
///
/// Clients send it as `Authorization: Bearer TOKEN`. Each right is for the streams whose names begin with a text; "" stands
/// for all streams.
#[derive(Debug, ClapArgs)]
#[command(verbatim_doc_comment)]
pub(crate) struct TokenArgs {
    /// Name of the token, for people.
    #[arg(value_name = "NAME")]
    pub(crate) name: String,
    /// File of tokens. Created if it is missing.
    #[arg(long, value_name = "FILE", env = "CAIRNLOG_TOKEN_FILE")]
    pub(crate) file: PathBuf,
    /// Streams that it may read. Repeat the flag for several.
    #[arg(long, value_name = "PREFIX")]
    pub(crate) read: Vec<String>,
    /// Streams that it may append to, and close.
    #[arg(long, value_name = "PREFIX")]
    pub(crate) append: Vec<String>,
    /// Streams that it may create and delete.
    #[arg(long, value_name = "PREFIX")]
    pub(crate) manage: Vec<String>,
    /// When the token ends, for example 2027-12-31. [default: never]
    #[arg(long, value_name = "TIME", value_parser = parse_moment)]
    pub(crate) expires: Option<Moment>,
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use crate::args::location::DEFAULT_ADDRESS;
    use crate::args::{Args, Command};

    #[test]
    fn status_asks_the_server_on_this_machine() {
        let servers = |arguments: &[&str]| {
            let arguments = [&["cairnlog", "status"], arguments].concat();
            match Args::try_parse_from(arguments).unwrap().command {
                Command::Status(args) => (args.cluster.servers, args.verbose),
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(servers(&[]), (vec![DEFAULT_ADDRESS.to_owned()], false));
        let named = vec!["a:1".to_owned(), "b:1".to_owned()];
        assert_eq!(servers(&["--server", "a:1,b:1", "--verbose"]), (named.clone(), true));
        assert_eq!(servers(&["--server", "a:1,b:1", "--long"]), (named, true));
    }
}
