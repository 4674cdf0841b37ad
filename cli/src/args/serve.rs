//! Flags of `serve` and `config`. A configuration file can set them too: see `settings`.
//!
//! Bounds: [`MEMBERS_MAX`] nodes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use cairnlog_engine::disk::CONTROL_DIRECTORY;
use cairnlog_replication::NodeId;
use cairnlog_replication::backup::BackupUrl;
use cairnlog_replication::events::Level;
use cairnlog_replication::internals::MEMBERS_MAX;
use cairnlog_replication::lineage::others_of;
use clap::{Arg, Args as ClapArgs, ValueEnum};

use super::backup::UrlParser;
use super::location::{DEFAULT_ADDRESS, parse_address};
use super::peers::{Peer, PeerList, parse_node, parse_peers};
use super::units::{milliseconds, parse_bytes, seconds};
use super::values::{Format, LEVELS, Limits, Switch, one_of};

/// Run a log server, alone or as a node of a cluster.
///
/// `cairnlog serve --dir DIR` is a complete server for clients on this machine. The directory is created if
/// it is missing.
///
/// For a cluster, start every node with a --peer for each node, itself included. Three or more nodes elect
/// a leader, and replace it when it fails.
///
/// Logs one event per line to standard error. Notifies systemd when ready (Type=notify). SIGTERM, SIGINT and
/// SIGHUP stop the server after it has flushed everything, with exit code 0. Exit code 3 means that the
/// storage failed.
///
/// HTTP paths:
///   /                a page with the streams and the cluster
///   /v1/stream/NAME  a stream, for clients of the Durable Streams protocol
///   /livez           whether this process works, whatever the other nodes do
///   /readyz          whether this node can serve clients
///   /status          the state of the node, as JSON
///   /metrics         metrics for Prometheus
#[derive(Debug, ClapArgs)]
#[command(verbatim_doc_comment, mut_args(with_variable))]
pub(crate) struct ServeArgs {
    /// Configuration file in TOML. Flags and environment variables take precedence. Its keys are the names
    /// of the flags, with `_` for `-`: `segment_bytes = "64MiB"`. `peer` takes a list.
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Directory of the log. Required.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Number of this node, 1 or greater.
    #[arg(long, value_name = "N", default_value = "1", value_parser = parse_node)]
    pub(crate) node_id: NodeId,
    /// Address for clients and other nodes, QUIC over UDP. If it is a name without an address of this machine,
    /// the server listens on all its addresses. [default: the first address of this node's --peer, or
    /// 127.0.0.1:7400]
    #[arg(long, value_name = "ADDR", value_parser = parse_address)]
    listen: Option<String>,
    /// Address for HTTP: streams and a page at /, and /livez, /readyz, /status and /metrics for monitoring. Other machines
    /// reach streams and the page only over https, with --tls-dir and --token-file.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:7480", value_parser = parse_address)]
    pub(crate) http: String,
    /// Directory with the certificates of this node: `node-N`, if made by `cairnlog cert dev`. Without it,
    /// the server accepts only clients on this machine, with a temporary certificate.
    #[arg(long, value_name = "DIR")]
    pub(crate) tls_dir: Option<PathBuf>,
    /// File with the tokens for streams and the page over HTTP, made by `cairnlog token`. A changed file is used within
    /// 5 s. Without it, only programs on this machine may use them.
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// Number and addresses of a node, up to 16 addresses. Repeat the flag for each node, this one
    /// included: up to 12 nodes. Or give several nodes at once, separated by spaces or commas.
    #[arg(long = "peer", value_name = "ID=ADDR[,ADDR]", value_parser = parse_peers)]
    peers: Vec<PeerList>,
    /// Number of the node that votes but keeps no log. Use it with exactly three --peer: if one of the two
    /// replicas fails, the other continues alone until the first is back. Set it on all nodes.
    #[arg(long, value_name = "ID", value_parser = parse_node)]
    pub(crate) witness: Option<NodeId>,
    /// Join a cluster that continued without this node (`promote --force`, `rollback` or `restore`).
    ///
    /// The server renames its directory to DIR.lineage-..., which keeps all its records, and copies the log
    /// from the other nodes. Needed for one start only. The server waits until a peer confirms that it
    /// continued without this node, or all peers deny it.
    #[arg(long)]
    pub(crate) adopt: bool,
    /// Method of choosing the leader. Use the same on all nodes. [default: etcd with --etcd; quorum with
    /// three or more nodes, or if the directory used it before; otherwise manual]
    #[arg(long, value_enum)]
    coordination: Option<Coordination>,
    /// Client URLs of an etcd cluster (3.4 or later) that you already run, for example
    /// http://10.0.0.1:2379. One of these URLs that answers is enough, as long as etcd has a quorum. While etcd is down, everything works except
    /// changes of leader or members.
    #[arg(long = "etcd", value_name = "URL[,URL]", value_delimiter = ',')]
    pub(crate) etcd_urls: Vec<String>,
    /// Key in etcd that stores which node leads. Use the same on all nodes of a cluster, and another one
    /// for each cluster.
    #[arg(long, value_name = "KEY", default_value = "/cairnlog/register")]
    pub(crate) etcd_key: String,
    /// Directory with the certificates for https URLs: `ca.pem` of etcd's authority, and `cert.pem` and
    /// `key.pem` of this client.
    #[arg(long, value_name = "DIR")]
    pub(crate) etcd_tls_dir: Option<PathBuf>,
    /// User of etcd, if etcd has authentication on. It needs read and write access to the key.
    #[arg(long, value_name = "NAME")]
    pub(crate) etcd_user: Option<String>,
    /// File with the password of this user. A changed file is used without a restart.
    #[arg(long, value_name = "FILE")]
    pub(crate) etcd_password_file: Option<PathBuf>,
    /// Copy the log to this backup all the time: a path, file:///path or s3://bucket/prefix, with the keys that
    /// `cairnlog backup --help` describes. Use the same on all nodes: the leader copies. Retention waits for it as
    /// for a follower. `status` shows how old the backup is.
    #[arg(long, value_name = "URL", value_parser = UrlParser)]
    pub(crate) backup_to: Option<BackupUrl>,
    /// Time between two copies of the newest records to the backup, 1 to 86400. [default: 2]
    #[arg(long, value_name = "SECONDS", value_parser = seconds(1..=86400))]
    pub(crate) backup_interval_seconds: Option<u64>,
    /// Format of the events on standard error. Each event is one line, with its time in UTC.
    #[arg(long, value_enum, default_value_t = Format::Text)]
    pub(crate) log_format: Format,
    /// Minimum level of the events to log.
    #[arg(long, value_parser = one_of(LEVELS), default_value = "info")]
    pub(crate) log_level: Level,
    #[command(flatten)]
    pub(crate) limits: Limits,
    /// How far `rollback` reaches back at least, for example 7d. Records that were deleted or have expired in their streams
    /// stay on the disk as long. --retain-bytes, --retain-seconds and a full disk do not wait for it.
    #[arg(long, value_name = "SECONDS", default_value = "1d", value_parser = seconds(0..=u64::MAX))]
    pub(crate) undo_seconds: u64,
    /// Pack old segments: they then take about a quarter of their space, and much less if clients append one record at a time.
    /// Versions without packing refuse the directory until `cairnlog unpack`. New objects of --backup-to are compressed, too:
    /// turn it on when all nodes have a version with packing, because others cannot continue such a backup.
    #[arg(long, value_enum, default_value_t = Switch::Off)]
    pub(crate) pack: Switch,
    /// Use the files of deleted segments again. The text of their records stays in them until they are full. With `off`,
    /// these files are deleted.
    #[arg(long, value_enum, default_value_t = Switch::On)]
    pub(crate) reuse_files: Switch,
    /// Maximum read rate of the scrub, which finds damage and writes parity files. While records are
    /// appended, it uses 1/32 of the rate, and more if many segments wait. 0 turns both off. [default: 64MiB]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub(crate) scrub_bytes_per_second: Option<u64>,
    /// Time between two scrubs of all sealed segments, 1 to 315360000 (10 years). The first one is up to a quarter earlier.
    /// [default: 86400, a day]
    #[arg(long, value_name = "SECONDS", value_parser = seconds(1..=315_360_000))]
    pub(crate) scrub_interval_seconds: Option<u64>,
    /// Time between two heartbeats of the leader, 1 to 60000. Unless --coordination is manual, the
    /// followers replace a leader after 5.6 missed heartbeats. [default: 40]
    #[arg(long, value_name = "MILLISECONDS", value_parser = milliseconds(1..=60_000))]
    pub(crate) heartbeat_ms: Option<u64>,
    /// Time without progress of a quorum after which the leader acknowledges `quorum` and `all` at `local`. Each answer
    /// says so, until a quorum has caught up. These records are lost if another node takes over first. Useful only with
    /// --coordination manual: otherwise a leader without a quorum steps down after 20 heartbeats. [default: wait for the quorum]
    #[arg(long, value_name = "MILLISECONDS", value_parser = milliseconds(1..=u64::MAX))]
    pub(crate) degrade_after_ms: Option<u64>,
    /// Size of old segments that the leader keeps, in spite of retention, for followers that still need
    /// them. A follower further behind starts over with the leader's oldest segment. [default: 1 GiB]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub(crate) retain_for_followers_bytes: Option<u64>,
    /// Data in flight to each follower, 64 KiB or more. A follower further behind is served from disk.
    /// [default: 16 MiB]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub(crate) window_bytes: Option<u64>,
    /// Memory for all clients together, 156 MiB or more (less with short segments). When it is used up,
    /// clients wait. The server accepts one client for each 299 KiB of it, and at most 1,024. [default:
    /// 320MiB]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub(crate) client_memory_bytes: Option<u64>,
    /// Bandwidth of the network. It determines the size of network buffers. [default: 125000000, 1 Gbit/s]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub(crate) bandwidth_bytes_per_second: Option<u64>,
    /// Longest round trip to another node, 1 to 60000. It determines network buffers, and timeouts between
    /// nodes. If it is over 50, set it on all nodes. [default: 20]
    #[arg(long, value_name = "MILLISECONDS", value_parser = milliseconds(1..=60_000))]
    pub(crate) round_trip_ms: Option<u64>,
    /// Hand several packets to the kernel at once (generic segmentation offload). Turn it off if packets
    /// get lost: some network cards do not support it correctly. [default: on]
    #[arg(long, value_enum)]
    pub(crate) gso: Option<Switch>,
}

/// The name of the environment variable for a flag of `serve`.
pub(super) fn variable_for(flag: &str) -> String {
    format!("CAIRNLOG_{}", flag.replace('-', "_").to_uppercase())
}

/// Lets an environment variable set this flag. For use with clap's `mut_args`.
fn with_variable(arg: Arg) -> Arg {
    let Some(variable) = arg.get_long().map(variable_for) else { return arg };
    arg.env(variable)
}

/// Print the effective configuration of `serve`, or validate it.
///
/// Takes the flags, environment variables and configuration file of `serve`. Prints each setting as a line of
/// such a file, with its source. Settings without a value are comments.
///
/// To write a file to start from, and to validate it:
///   cairnlog config > serve.toml
///   cairnlog config check --config serve.toml
#[derive(Debug, ClapArgs)]
#[command(verbatim_doc_comment)]
pub(crate) struct ConfigArgs {
    /// Validate the configuration instead of printing it. Exit code 2 if `serve` would refuse it.
    #[arg(value_enum, value_name = "check")]
    pub(crate) question: Option<ConfigQuestion>,
    #[command(flatten)]
    pub(crate) serve: ServeArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ConfigQuestion {
    /// Validate the configuration
    Check,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Coordination {
    /// An operator chooses, with `cairnlog promote`. The first node leads a new cluster
    Manual,
    /// The nodes choose, by a majority vote
    Quorum,
    /// The nodes choose, by a key in etcd (see --etcd)
    Etcd,
}

impl ServeArgs {
    fn peers(&self) -> impl Iterator<Item = &Peer> {
        self.peers.iter().flat_map(|list| list.iter())
    }

    pub(crate) fn directory(&self) -> Result<&Path, String> {
        let text =
            "the data directory is missing: use --dir DIR, or set `dir` in the --config file";
        self.dir.as_deref().ok_or_else(|| text.to_owned())
    }

    /// All nodes with their addresses, this one included; empty for a single server.
    pub(crate) fn members(&self) -> Result<BTreeMap<NodeId, Vec<String>>, String> {
        let count = self.peers().count();
        if count > MEMBERS_MAX {
            return Err(format!(
                "--peer lists {count} nodes, which exceeds the limit of {MEMBERS_MAX}"
            ));
        }
        let mut members = BTreeMap::new();
        for Peer { node, addresses } in self.peers() {
            if members.insert(*node, addresses.clone()).is_some() {
                return Err(format!(
                    "--peer lists node {node} twice: give all its addresses in one entry, \
                     separated by commas"
                ));
            }
        }
        if !members.is_empty() && !members.contains_key(&self.node_id) {
            return Err(format!(
                "--peer does not list this node (node {}): add an entry for it, or correct \
                 --node-id",
                self.node_id
            ));
        }
        Ok(members)
    }

    /// The method of choosing the leader. Two nodes default to `Manual`: if one fails, the other
    /// has no majority.
    pub(crate) fn coordination(&self) -> Coordination {
        if let Some(coordination) = self.coordination {
            coordination
        } else if !self.etcd_urls.is_empty() {
            Coordination::Etcd
        } else if self.peers().count() >= 3 || self.used_quorum_coordination() {
            Coordination::Quorum
        } else {
            Coordination::Manual
        }
    }

    /// Whether the directory belongs to a cluster of three or more nodes that elect their leader.
    /// A node that is gone for good may be missing from --peer, but it stays a member until it is
    /// removed.
    fn used_quorum_coordination(&self) -> bool {
        self.dir.as_ref().is_some_and(|directory| {
            directory.join(CONTROL_DIRECTORY).is_dir() && others_of(directory) > 1
        })
    }

    /// The address to listen on.
    pub(crate) fn listen(&self) -> &str {
        if let Some(address) = &self.listen {
            return address;
        }
        let this_node = self.peers().find(|peer| peer.node == self.node_id);
        match this_node.and_then(|peer| peer.addresses.first()) {
            Some(address) => address,
            None => DEFAULT_ADDRESS,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Args, Command};
    use clap::Parser;

    fn serve(arguments: &[&str]) -> Result<Box<ServeArgs>, clap::Error> {
        let arguments = [&["cairnlog", "serve", "--dir", "x"], arguments].concat();
        match Args::try_parse_from(arguments)?.command {
            Command::Serve(args) => Ok(args),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn alone_it_has_no_members() {
        let args = serve(&[]).unwrap();
        assert_eq!(args.members().unwrap(), BTreeMap::new());
        assert_eq!(args.listen(), "127.0.0.1:7400");
        assert_eq!(args.http, "127.0.0.1:7480");
        assert_eq!(args.coordination(), Coordination::Manual);
        assert_eq!(serve(&["--listen", "[::1]:1"]).unwrap().listen(), "[::1]:1");
    }

    #[test]
    fn peers_have_addresses() {
        let peers = ["--peer", "1=a:1", "--peer", "2=b:1,c:2"];
        let args = serve(&[&peers[..], &["--node-id", "2"]].concat()).unwrap();
        let members = args.members().unwrap();
        let node = |number| NodeId::new(number).unwrap();
        assert_eq!(members[&node(1)], ["a:1"]);
        assert_eq!(members[&node(2)], ["b:1", "c:2"]);
        assert_eq!(args.listen(), "b:1");
        let args = serve(&[&peers[..], &["--listen", "0.0.0.0:7"]].concat()).unwrap();
        assert_eq!(args.listen(), "0.0.0.0:7");
        assert_eq!(args.coordination(), Coordination::Manual);
        let three = [&peers[..], &["--peer", "3=d:1"]].concat();
        assert_eq!(serve(&three).unwrap().coordination(), Coordination::Quorum);
        let named = [&three[..], &["--coordination", "manual"]].concat();
        assert_eq!(serve(&named).unwrap().coordination(), Coordination::Manual);
        let etcd = serve(&[&three[..], &["--etcd", "http://a:1,http://b:1"]].concat()).unwrap();
        assert_eq!(etcd.coordination(), Coordination::Etcd);
        assert_eq!(etcd.etcd_urls, ["http://a:1", "http://b:1"]);
    }

    /// A comma also separates servers in `--server`, so it is expected to separate nodes.
    #[test]
    fn one_value_may_name_all_nodes() {
        let members = |peers: &[&str]| {
            let flags: Vec<&str> = peers.iter().flat_map(|peer| ["--peer", peer]).collect();
            serve(&flags).unwrap().members().unwrap()
        };
        let expected = members(&["1=a:1", "2=b:1,c:2", "3=[::1]:1"]);
        for text in [
            "1=a:1 2=b:1,c:2 3=[::1]:1",
            "1=a:1,2=b:1,c:2,3=[::1]:1",
            "1=a:1, 2=b:1, c:2, 3=[::1]:1",
            " 1=a:1\n2=b:1,c:2\n3=[::1]:1\n",
        ] {
            assert_eq!(members(&[text]), expected, "{text}");
        }
        assert_eq!(members(&["1=a:1,2=b:1,c:2", "3=[::1]:1"]), expected);
    }

    #[test]
    fn two_nodes_are_led_by_an_operator() {
        let scratch = tempfile::tempdir().unwrap();
        let mut args = serve(&["--peer", "1=a:1 2=b:1"]).unwrap();
        args.dir = Some(scratch.path().to_owned());
        assert_eq!(args.coordination(), Coordination::Manual);
        // The directory of two nodes that once voted, for example with a witness.
        std::fs::create_dir(scratch.path().join(CONTROL_DIRECTORY)).unwrap();
        assert_eq!(args.coordination(), Coordination::Manual);
    }

    #[test]
    fn peers_are_checked() {
        let wrong =
            ["", "1", "0=a:1", "x=a:1", "1=", "1=a", "1=a:1,", "1=:1", "-1=a:1", "1=a:1 b:1"];
        for peer in wrong.into_iter().chain(["1=a:1,,2=b:1", "1=a:1;2=b:1", "1=a:1,2"]) {
            assert!(serve(&["--peer", peer]).is_err(), "{peer}");
        }
        let twice = serve(&["--peer", "1=a:1", "--peer", "1=b:1"]).unwrap().members();
        assert!(twice.unwrap_err().contains("twice"));
        let without = serve(&["--peer", "2=a:1"]).unwrap().members();
        assert!(without.unwrap_err().contains("does not list this node (node 1)"));
        for arguments in [
            ["--node-id", "0"],
            ["--heartbeat-ms", "0"],
            ["--gso", "maybe"],
            ["--scrub-interval-seconds", "0"],
            ["--scrub-bytes-per-second", "fast"],
        ] {
            assert!(serve(&arguments).is_err(), "{arguments:?}");
        }
    }
}
