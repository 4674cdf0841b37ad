//! A network for one test: a namespace for each node and each client, and a hub that connects them.
//!
//! The hub forwards packets between hosts. Faults happen there (nftables), so a sender sees what it
//! would see on a real wire. A slow link is a token bucket at both of its ends (tbf). `netem` is
//! not used, because many kernels do not have it: `router` delays packets.
//!
//! The namespaces have no names. They live as long as this process holds them or a process runs in
//! them, so no test leaves one behind.
//!
//! Bounds: [`HEALED`]. Rates are in bits per second, as for `tc`.

use std::fmt::Write as _;
use std::fs::File;
use std::io::{BufRead, BufReader, Write as _};
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, AsRawFd};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::Value;

use crate::common::needs;
use crate::common::replicas::{Cluster, NODES, Placement};

/// After the end of a network fault everything must work again within this time. A connection is
/// closed after 1.5 s of silence, the next attempt starts within 1 s, and takes up to 2 s. The rest
/// is for busy machines.
pub(crate) const HEALED: Duration = Duration::from_secs(15);

/// The namespace of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Host {
    Node(usize),
    Client,
    /// A second client, for the other side of a partition.
    Other,
}

impl Host {
    pub(crate) const ALL: [Host; 5] =
        [Host::Node(1), Host::Node(2), Host::Node(3), Host::Client, Host::Other];

    pub(crate) fn number(self) -> usize {
        match self {
            Host::Node(number) => number,
            Host::Client => NODES + 1,
            Host::Other => NODES + 2,
        }
    }

    pub(crate) fn address(self) -> String {
        format!("10.77.{}.2", self.number())
    }

    /// The number of the host that has this address.
    pub(crate) fn number_at(address: Ipv4Addr) -> Option<usize> {
        let [10, 77, number, 2] = address.octets() else { return None };
        Some(usize::from(number)).filter(|number| (1..=Host::ALL.len()).contains(number))
    }
}

/// The leader at the start of a test.
pub(crate) const LEADER: Host = Host::Node(1);

/// The chain in which the hub applies faults.
const CHAIN: &str = "add table ip faults\n\
    add chain ip faults forward { type filter hook forward priority 0; }\n";

/// A fault of the network.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Fault {
    /// All packets are dropped.
    Cut,
    /// This percentage of packets is dropped.
    Lose(u32),
    /// This percentage of packets has one changed byte.
    Damage(u32),
    /// This percentage of packets arrives twice.
    Duplicate(u32),
    /// Packets longer than this are dropped, without an ICMP message.
    DropLong(u32),
}

impl Fault {
    /// The fault as an `nft` statement. `counter` is inserted where it counts the affected packets.
    fn statement(self, to: Host, counter: &str) -> String {
        let some = |percent: u32| format!("numgen random mod 100 < {percent} {counter}");
        match self {
            Fault::Cut => format!("{counter} drop"),
            Fault::Lose(percent) => format!("{} drop", some(percent)),
            // After the UDP header and the unencrypted part of a short QUIC packet.
            Fault::Damage(percent) => format!("{} @th,320,8 set 0x5a", some(percent)),
            Fault::DropLong(bytes) => format!("ip length > {bytes} {counter} drop"),
            Fault::Duplicate(percent) => {
                format!("{} dup to {} device \"to{}\"", some(percent), to.address(), to.number())
            }
        }
    }
}

/// One fault of each kind, to test the support of the kernel.
const FAULTS: [Fault; 5] =
    [Fault::Cut, Fault::Lose(1), Fault::Damage(1), Fault::Duplicate(1), Fault::DropLong(1)];

/// A fault in one direction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rule {
    pub(crate) from: Host,
    pub(crate) to: Host,
    pub(crate) fault: Fault,
}

/// Rules that apply a fault from every host in `from` to every host in `to`, and not back.
pub(crate) fn one_way(from: &[Host], to: &[Host], fault: Fault) -> Vec<Rule> {
    let pairs = from.iter().flat_map(|from| to.iter().map(move |to| (*from, *to)));
    pairs.filter(|(from, to)| from != to).map(|(from, to)| Rule { from, to, fault }).collect()
}

/// Rules that apply a fault between two groups of hosts, in both directions.
pub(crate) fn both_ways(some: &[Host], others: &[Host], fault: Fault) -> Vec<Rule> {
    let back = one_way(others, some, fault);
    one_way(some, others, fault).into_iter().chain(back).collect()
}

/// A network namespace.
struct Namespace(File);

impl Namespace {
    fn new() -> Result<Namespace, String> {
        let mut command = Command::new("unshare");
        // The shell says when it has started, and keeps the namespace until it reads a line.
        command.args(["--net", "sh", "-c", "echo there; read -r line"]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child = command.spawn().map_err(|error| format!("unshare: {error}"))?;
        let opened = Namespace::of(&mut child);
        drop(child.stdin.take());
        let _ = child.wait();
        opened
    }

    fn of(child: &mut Child) -> Result<Namespace, String> {
        let mut said = String::new();
        let stdout = child.stdout.as_mut().unwrap();
        BufReader::new(stdout).read_line(&mut said).unwrap();
        if said.is_empty() {
            return Err("unshare --net is not allowed".to_owned());
        }
        Ok(Namespace(File::open(format!("/proc/{}/ns/net", child.id())).unwrap()))
    }

    /// The namespace as an argument for `ip`.
    fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd())
    }

    /// Runs `work` on a thread in the namespace. Processes and threads that it starts inherit the
    /// namespace.
    fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        std::thread::scope(|scope| {
            let worker = scope.spawn(|| {
                let kind = Some(LinkNameSpaceType::Network);
                move_into_link_name_space(self.0.as_fd(), kind).unwrap();
                work()
            });
            worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    fn tell(&self, program: &[&str], script: &str) -> Result<Output, String> {
        self.run(|| tell(program, script))
    }
}

/// Runs a program with this input.
fn tell(program: &[&str], script: &str) -> Result<Output, String> {
    let mut command = Command::new(program[0]);
    command.args(&program[1..]).stdin(Stdio::piped());
    let name = program.join(" ");
    let failed = |error: std::io::Error| format!("{name}: {error}");
    let mut child =
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().map_err(failed)?;
    // A program that fails may not read all of its input. Its own message is more useful.
    let _ = child.stdin.take().unwrap().write_all(script.as_bytes());
    let output = child.wait_with_output().map_err(failed)?;
    if output.status.success() {
        return Ok(output);
    }
    Err(format!("{name}: {}\n{script}", String::from_utf8_lossy(&output.stderr)))
}

/// The namespaces of one test.
pub(crate) struct Network {
    hub: Namespace,
    spots: Vec<Namespace>,
}

impl Network {
    /// Makes a network without faults. Returns the reason if that is not possible here.
    fn new() -> Result<Network, String> {
        for program in [&["ip", "-Version"][..], &["tc", "-Version"], &["nft", "--version"]] {
            tell(program, "")?;
        }
        let hub = Namespace::new()?;
        // Tests the support of the kernel. After that, every command must succeed.
        let probe = "link add to1 type veth peer name to4\n";
        hub.tell(&["ip", "-batch", "-"], probe)?;
        hub.tell(&["tc", "-batch", "-"], &rate_limit("to1", 1_000_000))?;
        hub.tell(&["nft", "-f", "-"], CHAIN)?;
        for fault in FAULTS {
            let rules = one_way(&[Host::Client], &[Host::Node(1)], fault);
            hub.tell(&["nft", "-f", "-"], &script(&rules))?;
        }
        hub.tell(&["nft", "-f", "-"], &script(&[]))?;
        hub.tell(&["ip", "-batch", "-"], "link del to1\n")?;

        let spots = Host::ALL.iter().map(|_| Namespace::new().unwrap()).collect();
        let network = Network { hub, spots };
        network.hub.tell(&["sh"], "echo 1 > /proc/sys/net/ipv4/ip_forward").unwrap();
        for host in Host::ALL {
            network.join(host);
        }
        Ok(network)
    }

    /// Connects a host to the hub.
    fn join(&self, host: Host) {
        let number = host.number();
        let namespace = self.namespace(host);
        // No segmentation offload: otherwise several packets would be dropped as one.
        let script = format!(
            "link add to{number} gso_max_segs 1 type veth peer name wire gso_max_segs 1 netns {}\n\
             address add 10.77.{number}.1/30 dev to{number}\n\
             link set to{number} up\n",
            namespace.path()
        );
        self.hub.tell(&["ip", "-batch", "-"], &script).unwrap();
        let script = format!(
            "link set lo up\n\
             address add {}/30 dev wire\n\
             link set wire up\n\
             route add default via 10.77.{number}.1\n",
            host.address()
        );
        namespace.tell(&["ip", "-batch", "-"], &script).unwrap();
    }

    fn namespace(&self, host: Host) -> &Namespace {
        &self.spots[host.number() - 1]
    }

    /// Runs `work` in the namespace of this host.
    pub(crate) fn at<T: Send>(&self, host: Host, work: impl FnOnce() -> T + Send) -> T {
        self.namespace(host).run(work)
    }

    /// Stops the kernel's forwarding, and runs `work` in the namespace of the hub.
    pub(crate) fn take_over_hub<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        self.hub.tell(&["sh"], "echo 0 > /proc/sys/net/ipv4/ip_forward").unwrap();
        self.hub.run(work)
    }

    /// Replaces all faults.
    pub(crate) fn set(&self, rules: &[Rule]) {
        self.hub.tell(&["nft", "-f", "-"], &script(rules)).unwrap();
    }

    /// Removes all faults. Returns the number of affected packets between the first leader and its
    /// followers. Every fault there must have affected some packets, except that only a leader
    /// sends long ones.
    pub(crate) fn heal(&self) -> u64 {
        let listed = self.hub.tell(&["nft", "-j", "list", "chain", "ip", "faults", "forward"], "");
        let listed: Value = serde_json::from_slice(&listed.unwrap().stdout).unwrap();
        self.set(&[]);
        let rules = listed["nftables"].as_array().unwrap().iter();
        let rules = rules.filter_map(|object| object["rule"]["expr"].as_array());
        let counters = rules.flat_map(|expressions| {
            expressions.iter().filter_map(|expression| expression["counter"]["packets"].as_u64())
        });
        let counts: Vec<u64> = counters.collect();
        assert!(counts.iter().all(|count| *count > 0), "a fault without effect: {counts:?}");
        counts.iter().sum()
    }

    /// Limits the link of a host in both directions.
    pub(crate) fn slow(&self, host: Host, bits_per_second: u64) {
        for (namespace, device) in self.ends(host) {
            let script = rate_limit(&device, bits_per_second);
            namespace.tell(&["tc", "-batch", "-"], &script).unwrap();
        }
    }

    /// Removes the limit.
    pub(crate) fn unlimit(&self, host: Host) {
        for (namespace, device) in self.ends(host) {
            let script = format!("qdisc del dev {device} root\n");
            namespace.tell(&["tc", "-batch", "-"], &script).unwrap();
        }
    }

    fn ends(&self, host: Host) -> [(&Namespace, String); 2] {
        let far = (self.namespace(host), "wire".to_owned());
        [(&self.hub, format!("to{}", host.number())), far]
    }
}

/// The `tc` command for a rate limit with a queue of 200 ms.
fn rate_limit(device: &str, bits_per_second: u64) -> String {
    let limit = bits_per_second / 8 / 5;
    format!(
        "qdisc replace dev {device} root tbf rate {bits_per_second}bit burst 16kb limit {limit}\n"
    )
}

fn is_node(host: Host) -> bool {
    matches!(host, Host::Node(_))
}

/// The `nft` script that replaces all faults.
fn script(rules: &[Rule]) -> String {
    let mut script = "flush chain ip faults forward\n".to_owned();
    for Rule { from, to, fault } in rules {
        let source = from.address();
        let target = to.address();
        // The leader and its followers exchange packets all the time, other hosts only now and
        // then.
        let is_busy = *from == LEADER || *to == LEADER && !matches!(fault, Fault::DropLong(_));
        let is_counted = is_busy && is_node(*from) && is_node(*to);
        let statement = fault.statement(*to, if is_counted { "counter" } else { "" });
        let rule = format!("ip saddr {source} ip daddr {target} {statement}");
        writeln!(script, "add rule ip faults forward {rule}").unwrap();
    }
    script
}

impl Placement for Network {
    fn addresses(&self) -> Vec<String> {
        (1..=NODES).map(|number| format!("{}:7400", Host::Node(number).address())).collect()
    }

    fn at_node<T: Send>(&self, number: usize, work: impl FnOnce() -> T + Send) -> T {
        self.at(Host::Node(number), work)
    }
}

/// Makes a network. Panics if that is not possible here.
pub(crate) fn network() -> Network {
    needs::root();
    Network::new().expect("this test needs network namespaces, iproute2 and nftables")
}

/// Three nodes with a network between them. Node 1 leads. Coordination is manual, because the tests
/// aim their faults at the leader or at a follower.
pub(crate) fn three_nodes(flags: &[&str]) -> Cluster<Network> {
    Cluster::manual(network(), flags)
}
