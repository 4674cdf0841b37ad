//! Random network faults that overlap: several at once, faults that change during recovery, and
//! promotions while nodes cannot reach each other. Prints its seed. `CAIRNLOG_STORM_ROUNDS` sets
//! the number of rounds, and `CAIRNLOG_STORM_SEED` repeats the same faults, but not their exact
//! times.

use std::time::Duration;

use rustix::process::Signal;

use crate::common::replicas::{Cluster, NODES};
use crate::common::serving::eventually;
use crate::common::{Random, SEGMENT};
use crate::netns::network::{Fault, HEALED, Host, Network, Rule, three_nodes};
use crate::netns::producer::{Producer, agreed_leader, compare};

const ROUNDS: u64 = 6;
/// The longest round. The idle timeout of a connection is between the shortest and the longest one.
const ROUND_MS_MAX: u64 = 2500;

pub(crate) fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

/// Random faults between some hosts, in some directions.
pub(crate) fn draw(random: &mut Random) -> Vec<Rule> {
    let percent = |random: &mut Random| 10 + u32::try_from(random.below(60)).unwrap();
    let mut rules = Vec::new();
    for from in Host::ALL {
        for to in Host::ALL {
            if from == to || random.below(3) > 0 {
                continue;
            }
            let fault = match random.below(8) {
                0 => Fault::Lose(percent(random)),
                1 => Fault::Damage(percent(random)),
                2 => Fault::Duplicate(percent(random)),
                _ => Fault::Cut,
            };
            rules.push(Rule { from, to, fault });
        }
    }
    rules
}

/// Promotes a node. It may fail.
fn promote(cluster: &Cluster<Network>, number: usize) {
    let mut command = cluster.client("promote", &[number]);
    let output = cluster.placement.at(Host::Node(number), || command.output()).unwrap();
    println!("promote {number}: {:?}", output.status.code());
}

fn disturb(cluster: &mut Cluster<Network>, random: &mut Random) {
    let number = 1 + usize::try_from(random.below(NODES as u64)).unwrap();
    match random.below(6) {
        0 | 1 => promote(cluster, number),
        2 => {
            println!("kill {number}");
            cluster.kill(number);
            cluster.start(number);
        }
        3 => {
            println!("pause {number}");
            cluster.nodes[&number].signal(Signal::STOP);
            std::thread::sleep(Duration::from_millis(random.below(ROUND_MS_MAX)));
            cluster.nodes[&number].signal(Signal::CONT);
        }
        _ => {}
    }
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn n1_n5_n6_n10_k1_k2_k7_a_storm() {
    let mut cluster = three_nodes(&SEGMENT);
    let mut random = match number("CAIRNLOG_STORM_SEED") {
        Some(seed) => Random::of(seed),
        None => Random::new(),
    };
    let a = Producer::start(&cluster, "a", Host::Client);
    let b = Producer::start(&cluster, "b", Host::Other);
    for round in 0..number("CAIRNLOG_STORM_ROUNDS").unwrap_or(ROUNDS) {
        let rules = if random.below(4) == 0 { Vec::new() } else { draw(&mut random) };
        println!("round {round}: {} faults", rules.len());
        cluster.placement.set(&rules);
        disturb(&mut cluster, &mut random);
        std::thread::sleep(Duration::from_millis(random.below(ROUND_MS_MAX)));
    }
    cluster.placement.set(&[]);
    // If no node leads, promote one, as an operator would.
    eventually("one leader", || agreed_leader(&cluster).inspect_err(|_| promote(&cluster, 2)));
    a.wait_for(100, HEALED);
    b.wait_for(100, HEALED);
    let a = a.end();
    let b = b.end();
    let leader = eventually("one leader", || agreed_leader(&cluster));
    compare(cluster, leader, &[&a, &b], &[]);
}
