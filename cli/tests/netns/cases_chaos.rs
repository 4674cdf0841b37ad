//! Random faults on three nodes with three logs that elect their leaders, without an operator:
//! kills, pauses, a wiped disk, a full disk, and partitions of every shape, under load. Afterwards
//! one node must lead, and every node must have every acknowledged record. At the end of the test
//! each node leads one log.
//!
//! Run by hand: `CAIRNLOG_CHAOS_SECONDS=3600 cargo test -p cairnlog --test all
//! netns::cases_chaos -- --ignored --nocapture` tests one cluster after the other for that time.
//! `CAIRNLOG_CHAOS_SEED` repeats the faults of the first cluster, but not their exact times.

use std::fs::File;
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::fs::{FallocateFlags, fallocate, syncfs};
use rustix::process::Signal;
use serde_json::Value;

use crate::common::mounted::Mounted;
use crate::common::replicas::{Cluster, NODES, Placement as _, logs_of};
use crate::common::serving::{eventually, within};
use crate::common::{Random, SEGMENT, Scratch};
use crate::netns::cases_storms::{draw, number};
use crate::netns::network::{Fault, HEALED, Host, Network, Rule, both_ways, network, one_way};
use crate::netns::producer::{Producer, agreed_leader, compare};
use crate::netns::streams::{FOLDERS, StreamLoad};

/// For one cluster.
const ROUNDS: u64 = 12;
const ROUND_MS_MAX: u64 = 2500;
/// Each node leads its log again after this time.
const SPREAD: Duration = Duration::from_secs(240);
/// The node with a small disk of its own, which may fill up.
const SMALL: usize = 3;

struct Chaos {
    cluster: Cluster<Network>,
    random: Random,
    /// `None` if no such file system can be mounted here.
    disk: Mounted,
}

impl Chaos {
    fn new(network: Network, random: Random, scratch: &Scratch) -> Chaos {
        let mut cluster = Cluster::automatic(network, &SEGMENT);
        cluster.leader();
        let disk = Mounted::new(scratch.path(), "ext4");
        cluster.kill(SMALL);
        let directory = cluster.directory(SMALL);
        let log = disk.folder().join("log");
        std::fs::remove_dir_all(&directory).unwrap();
        std::fs::create_dir(&log).unwrap();
        std::os::unix::fs::symlink(log, directory).unwrap();
        cluster.start(SMALL);
        cluster.add_log(2, FOLDERS[0]);
        cluster.add_log(3, FOLDERS[1]);
        Chaos { cluster, random, disk }
    }

    fn pause(&mut self) {
        sleep(Duration::from_millis(self.random.below(ROUND_MS_MAX)));
    }

    fn any_node(&mut self) -> usize {
        1 + usize::try_from(self.random.below(NODES as u64)).unwrap()
    }

    /// A partition of any shape, or none.
    fn shape(&mut self) -> Vec<Rule> {
        let one = self.any_node();
        let next = self.any_node();
        let one = [Host::Node(one)];
        match self.random.below(6) {
            0 | 1 => Vec::new(),
            2 => both_ways(&one, &Host::ALL, Fault::Cut),
            3 => one_way(&one, &Host::ALL, Fault::Cut),
            // Two nodes that reach each other only through the third one.
            4 => both_ways(&one, &[Host::Node(next)], Fault::Cut),
            _ => draw(&mut self.random),
        }
    }

    fn disturb(&mut self) {
        let number = self.any_node();
        match self.random.below(8) {
            0 | 1 => {
                println!("kill {number}");
                self.cluster.kill(number);
                self.pause();
                self.cluster.start(number);
            }
            2 => {
                println!("kill all");
                (1..=NODES).for_each(|number| self.cluster.kill(number));
                self.cluster.start_all();
            }
            3 | 4 => {
                println!("pause {number}");
                self.cluster.nodes[&number].signal(Signal::STOP);
                self.pause();
                self.cluster.nodes[&number].signal(Signal::CONT);
            }
            5 => self.wipe(number),
            6 => self.fill(),
            _ => {}
        }
    }

    /// Wipes one disk. Every record then has one copy less, so all nodes must count first.
    fn wipe(&mut self, number: usize) {
        self.cluster.placement.set(&[]);
        self.wait_until_all_count();
        println!("wipe {number}");
        self.cluster.kill(number);
        for entry in std::fs::read_dir(self.cluster.directory(number)).unwrap() {
            let path = entry.unwrap().path();
            let removed = if path.is_dir() {
                std::fs::remove_dir_all(path)
            } else {
                std::fs::remove_file(path)
            };
            removed.unwrap();
        }
        self.cluster.start(number);
    }

    fn wait_until_all_count(&mut self) {
        eventually("every node to count", || {
            self.start_ended();
            let mut statuses = Vec::new();
            for (number, node) in &self.cluster.nodes {
                let (_, text) = self.cluster.placement.at_node(*number, || node.get("/status"))?;
                statuses.push(serde_json::from_str::<Value>(&text).map_err(|e| e.to_string())?);
            }
            let counts = |status: &Value| {
                status["role"] != "learner"
                    && status["missing_lsn"].is_null()
                    && status["ready"] == true
            };
            let counts = statuses.iter().all(|status| logs_of(status).all(counts));
            if counts { Ok(()) } else { Err(format!("{statuses:?}")) }
        });
    }

    /// A node that could not create its log on a full disk has ended, or ends soon. Starts it
    /// again.
    fn start_ended(&mut self) {
        let node = &self.cluster.nodes[&SMALL];
        if self.cluster.placement.at(Host::Node(SMALL), || node.get("/livez")).is_err() {
            let ended = self.cluster.nodes.remove(&SMALL).unwrap();
            assert!(ended.wait().is_some(), "the server ended by itself");
            self.cluster.start(SMALL);
        }
    }

    /// Fills a disk for some time.
    fn fill(&mut self) {
        let disk = &self.disk;
        println!("fill {SMALL}");
        let folder = File::open(disk.folder()).unwrap();
        let path = disk.folder().join("filler");
        let filler = File::create(&path).unwrap();
        let mut end = 0;
        let mut piece = 64 << 20;
        while piece >= 4096 {
            match fallocate(&filler, FallocateFlags::empty(), end, piece) {
                Ok(()) => end += piece,
                Err(_) => piece /= 2,
            }
        }
        self.pause();
        std::fs::remove_file(path).unwrap();
        // The free space is available after the next commit of the file system's own journal.
        syncfs(folder).unwrap();
        self.start_ended();
    }

    /// Waits until each node leads the log that prefers it.
    fn wait_until_spread(&self) {
        within(SPREAD, "a leader on each node", || {
            let leaders = |number| -> Vec<Value> {
                logs_of(&self.cluster.status(number)).map(|log| log["leader"].clone()).collect()
            };
            let all: Vec<_> = (1..=NODES).map(leaders).collect();
            if all.iter().all(|one| *one == [1, 2, 3]) { Ok(()) } else { Err(format!("{all:?}")) }
        });
    }

    /// Runs one cluster. Returns whether it was the last one.
    fn run(mut self, is_over: impl Fn() -> bool) -> bool {
        let a = Producer::start_amid_losses(&self.cluster, "a", Host::Client);
        let b = Producer::start_amid_losses(&self.cluster, "b", Host::Other);
        let streams = FOLDERS.map(|folder| StreamLoad::start(&self.cluster, folder));
        for round in 0..ROUNDS {
            let rules = self.shape();
            println!("round {round}: {} faults", rules.len());
            self.cluster.placement.set(&rules);
            self.disturb();
            self.pause();
        }
        self.cluster.placement.set(&[]);
        a.wait_for(100, HEALED);
        b.wait_for(100, HEALED);
        self.wait_until_all_count();
        let a = a.end();
        let b = b.end();
        streams.into_iter().for_each(|streams| streams.end(&self.cluster));
        let is_last = is_over();
        if is_last {
            self.wait_until_spread();
        }
        let leader = eventually("one leader", || agreed_leader(&self.cluster));
        compare(self.cluster, leader, &[&a, &b], &[]);
        is_last
    }
}

#[test]
#[ignore = "deep: runs for CAIRNLOG_CHAOS_SECONDS, at least 40 s"]
fn n5_n6_k1_k2_k4_k5_k7_d5_chaos() {
    let start = Instant::now();
    let seconds = number("CAIRNLOG_CHAOS_SECONDS").unwrap_or(0);
    let mut seed = number("CAIRNLOG_CHAOS_SEED");
    for clusters in 1.. {
        let network = network();
        let random = seed.take().map_or_else(Random::new, Random::of);
        let scratch = Scratch::new();
        let is_over = || start.elapsed() >= Duration::from_secs(seconds);
        let is_last = Chaos::new(network, random, &scratch).run(is_over);
        println!("{clusters} clusters in {:?}", start.elapsed());
        if is_last {
            return;
        }
    }
}
