//! Compares what the leader's status predicts for the next failure with what then happens (row
//! K14). Three nodes with a steady writer run on links that change in each round. A round ends at a
//! random moment, with a look at the status and the kill of a node.
//!
//! No acknowledged record may be lost, and appends may pause for at most twice the predicted time,
//! plus a second. A healthy cluster must predict less than [`SHORT_PAUSE`].
//!
//! `CAIRNLOG_ROUNDS` sets the number of rounds, which is rounded up to a multiple of 15.
//! `CAIRNLOG_SEED` repeats the links, moments and victims, but not the lost packets.

use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::common::Random;
use crate::common::load::{Load, check};
use crate::common::replicas::{Cluster, NODES};
use crate::common::serving::{TIMEOUT, eventually};
use crate::netns::cases_storms::number;
use crate::netns::network::{Host, Network, network};
use crate::netns::router::{Link, Router};

const ROUNDS: u64 = 45;
const SHORT_PAUSE: Duration = Duration::from_secs(2);
/// A round lasts for a time in this range. No status can know of a change of a link at once.
const ROUND_MS_MIN: u64 = 500;
const ROUND_MS_MAX: u64 = 8000;
/// The writer appends about 160 kB a second.
const LINES_AT_ONCE: usize = 20;
const LINES_INTERVAL: Duration = Duration::from_millis(20);

/// The links of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Links {
    /// Round trips of up to 2 ms.
    Rack,
    /// Round trips of up to 30 ms, with up to 0.1 % loss.
    Zones,
    /// One follower is up to 80 ms away, with up to 1 % loss.
    Distant,
    /// The links of one follower carry at most half of what the writer appends.
    Narrow,
    /// One follower is cut off.
    Cut,
}

/// The node that is killed, by its place at the start of the round.
#[derive(Clone, Copy, Debug)]
enum Victim {
    Leader,
    NearFollower,
    /// The follower with the worse links, if there is one.
    FarFollower,
}

#[derive(Clone, Copy, Debug)]
struct Round {
    links: Links,
    victim: Victim,
    length: Duration,
}

/// Every kind of links with every victim, in a random order.
fn draw_rounds(random: &mut Random) -> Vec<Round> {
    let mut rounds = Vec::new();
    for links in [Links::Rack, Links::Zones, Links::Distant, Links::Narrow, Links::Cut] {
        for victim in [Victim::Leader, Victim::NearFollower, Victim::FarFollower] {
            let length = Duration::from_millis(between(random, ROUND_MS_MIN, ROUND_MS_MAX));
            let at = usize::try_from(between(random, 0, rounds.len() as u64)).unwrap();
            rounds.insert(at, Round { links, victim, length });
        }
    }
    rounds
}

fn between(random: &mut Random, least: u64, most: u64) -> u64 {
    least + random.below(most - least + 1)
}

/// A link of this kind. `is_far` says whether it leads to the far follower.
fn draw_link(random: &mut Random, links: Links, is_far: bool) -> Link {
    let mut link = Link::PERFECT;
    let mut round_trip_ms = between(random, 0, 2);
    match links {
        Links::Zones => {
            round_trip_ms = between(random, 2, 30);
            link.loss_per_million = between(random, 0, 1000);
        }
        Links::Distant if is_far => {
            round_trip_ms = between(random, 30, 80);
            link.loss_per_million = between(random, 1000, 10_000);
        }
        Links::Narrow if is_far => {
            round_trip_ms = between(random, 2, 30);
            link.bytes_per_second = Some(between(random, 40_000, 80_000));
        }
        Links::Cut if is_far => link = Link::CUT,
        Links::Rack | Links::Distant | Links::Narrow | Links::Cut => {}
    }
    Link { round_trip: Duration::from_millis(round_trip_ms), ..link }
}

/// The field `survival` of the leader's status. It is null if no node leads.
#[derive(Debug)]
struct Prediction(Value);

impl Prediction {
    fn has_spare_node(&self) -> bool {
        self.0["spare_nodes"].as_u64() >= Some(1)
    }

    /// The pause after the worst failure.
    fn pause(&self) -> Option<Duration> {
        self.0["pause_ms"].as_u64().map(Duration::from_millis)
    }

    fn pause_without(&self, node: usize) -> Option<Duration> {
        self.0["without"][node.to_string()].as_u64().map(Duration::from_millis)
    }

    fn is_healthy(&self) -> bool {
        self.has_spare_node() && self.pause().is_some_and(|pause| pause < SHORT_PAUSE)
    }
}

/// One kill, with what was predicted for it.
#[derive(Debug)]
struct Kill {
    round: Round,
    /// Whether the status said that any node may fail.
    was_allowed: bool,
    /// `None` if the status said that appends would not resume.
    predicted: Option<Duration>,
    /// The measurement ends as soon as the pause exceeds its limit.
    pause: Duration,
}

impl Kill {
    fn is_unforeseen(&self) -> bool {
        self.predicted.is_some_and(|predicted| self.pause > limit_for(predicted))
    }

    /// Whether appends paused for long, and the status had warned of that.
    fn confirms_warning(&self) -> bool {
        self.pause > SHORT_PAUSE && self.predicted.is_none_or(|predicted| predicted >= SHORT_PAUSE)
    }
}

fn limit_for(predicted: Duration) -> Duration {
    2 * predicted + Duration::from_secs(1)
}

struct Drill {
    cluster: Cluster<Network>,
    router: Router,
    load: Load,
    random: Random,
    /// The planted fault: a prediction that replaces those of the nodes.
    planted: Option<Value>,
}

impl Drill {
    fn start() -> Drill {
        let random = number("CAIRNLOG_SEED").map_or_else(Random::new, Random::of);
        let network = network();
        let router = Router::start(&network);
        // The nodes share a disk, where preparing long segments could prolong a measured pause.
        let cluster = Cluster::automatic(network, &["--segment-bytes", "4MiB"]);
        cluster.leader();
        let append = cluster.client("append", &[1, 2, 3]);
        let start = || Load::paced(append, LINES_AT_ONCE, LINES_INTERVAL);
        let load = cluster.placement.at(Host::Client, start);
        load.wait_for(1);
        let drill = Drill { cluster, router, load, random, planted: None };
        drill.wait_until_healthy();
        drill
    }

    /// From now on, the status always says what it says of a healthy cluster.
    fn plant_always_healthy(&mut self) {
        let without = json!({"1": 500, "2": 500, "3": 500});
        self.planted = Some(json!({"spare_nodes": 1, "pause_ms": 500, "without": without}));
    }

    fn real_prediction(&self) -> Prediction {
        let statuses = self.cluster.nodes.keys().map(|node| self.cluster.status(*node));
        let leaders = statuses.filter(|status| status["role"] == "leader");
        let latest = leaders.max_by_key(|status| status["epoch"].as_u64());
        Prediction(latest.map_or(Value::Null, |mut status| status["survival"].take()))
    }

    fn prediction(&self) -> Prediction {
        self.planted.clone().map_or_else(|| self.real_prediction(), Prediction)
    }

    fn wait_until(&self, what: &str, holds: impl Fn(&Prediction) -> bool) {
        eventually(what, || match self.real_prediction() {
            prediction if holds(&prediction) => Ok(()),
            prediction => Err(prediction.0.to_string()),
        });
    }

    fn wait_until_healthy(&self) {
        self.wait_until("the prediction of a healthy cluster", Prediction::is_healthy);
    }

    /// Changes the links for a round. Returns the number of its victim.
    fn begin(&mut self, round: Round) -> usize {
        let leader = self.cluster.leader();
        let mut followers: Vec<usize> = (1..=NODES).filter(|node| *node != leader).collect();
        let far = followers.remove(usize::try_from(self.random.below(2)).unwrap());
        let near = followers[0];
        for (one, other) in [(leader, near), (leader, far), (near, far)] {
            let link = draw_link(&mut self.random, round.links, other == far);
            println!("link {one}-{other}: {link:?}");
            self.router.set(Host::Node(one), Host::Node(other), link);
        }
        match round.victim {
            Victim::Leader => leader,
            Victim::NearFollower => near,
            Victim::FarFollower => far,
        }
    }

    /// Kills a node, measures the pause, and starts the node again on perfect links.
    fn kill(&mut self, round: Round, victim: usize) -> Kill {
        let prediction = self.prediction();
        self.cluster.kill(victim);
        let predicted = prediction.pause_without(victim);
        let pause = self.load.measure_pause(predicted.map_or(SHORT_PAUSE, limit_for));
        let kill = Kill { round, was_allowed: prediction.has_spare_node(), predicted, pause };
        println!("killed node {victim}: {kill:?}, after {}", prediction.0);
        if kill.was_allowed {
            let is_covered = predicted.is_some() && predicted <= prediction.pause();
            assert!(is_covered, "the pause for any node does not cover node {victim}");
        }

        self.wait_until("no spare node beside a dead one", |now| !now.has_spare_node());
        self.router.set_between_nodes(Link::PERFECT);
        self.cluster.start(victim);
        self.load.wait_for(1);
        kill
    }

    /// The node that the previous round has killed may still be catching up.
    fn play(&mut self, round: Round) -> Kill {
        let victim = self.begin(round);
        if matches!(round.links, Links::Rack | Links::Zones) {
            self.expect_health_for(round.length);
        } else {
            sleep(round.length);
        }
        self.kill(round, victim)
    }

    /// A busy machine can delay a follower for a moment, so a fifth of the looks may warn.
    fn expect_health_for(&self, length: Duration) {
        // After an outage, the writer first sends all lines that have waited.
        assert!(self.load.measure_pause(TIMEOUT) < TIMEOUT, "appends have stopped");
        self.wait_until_healthy();
        let start = Instant::now();
        let mut looks = Vec::new();
        while start.elapsed() < length {
            looks.push(self.real_prediction());
            sleep(Duration::from_millis(100));
        }
        let warnings: Vec<_> = looks.iter().filter(|look| !look.is_healthy()).collect();
        assert!(warnings.len() <= looks.len().div_ceil(5), "of {}: {warnings:?}", looks.len());
    }

    /// Checks that each node has every acknowledged record.
    fn end(self) {
        let acknowledged = self.load.end();
        self.cluster.wait_until_equal(self.cluster.leader());
        for node in 1..=NODES {
            check(&self.cluster.read(node), &acknowledged);
        }
    }
}

#[test]
#[ignore = "deep: bounds the pause after each of CAIRNLOG_ROUNDS kills"]
fn k14_a_kill_pauses_appends_as_predicted() {
    let mut drill = Drill::start();
    let mut kills = Vec::new();
    while (kills.len() as u64) < number("CAIRNLOG_ROUNDS").unwrap_or(ROUNDS) {
        for round in draw_rounds(&mut drill.random) {
            kills.push(drill.play(round));
        }
    }
    drill.end();

    println!("| links | killed | a node may fail | predicted | pause |");
    for Kill { round, was_allowed, predicted, pause } in &kills {
        let Round { links, victim, .. } = round;
        println!("| {links:?} | {victim:?} | {was_allowed} | {predicted:.1?} | {pause:.1?} |");
    }
    let unforeseen: Vec<_> = kills.iter().filter(|kill| kill.is_unforeseen()).collect();
    assert!(unforeseen.is_empty(), "pauses beyond their limits: {unforeseen:#?}");
    // Two fifths of the rounds have a healthy cluster.
    let allowed = kills.iter().filter(|kill| kill.was_allowed).count();
    assert!(3 * allowed >= kills.len(), "the status allowed only {allowed} kills");
    assert!(kills.iter().any(Kill::confirms_warning), "no warning was put to the test");
}

/// The same random rounds find a status that never warns, also without a link that is cut.
#[test]
#[ignore = "deep: kills nodes until a prediction is wrong"]
fn k14_random_kills_find_a_status_that_is_always_healthy() {
    let mut drill = Drill::start();
    drill.plant_always_healthy();
    let rounds: Vec<Round> = (0..5).flat_map(|_| draw_rounds(&mut drill.random)).collect();
    let mut rounds = rounds.into_iter().filter(|round| round.links != Links::Cut);
    assert!(rounds.any(|round| drill.play(round).is_unforeseen()), "the fault was not found");
    drill.end();
}

/// One round, which a busy machine cannot fail: it only makes the pause longer.
#[test]
#[ignore = "needs root and network namespaces"]
fn k14_a_follower_that_falls_behind_is_no_spare() {
    let mut drill = Drill::start();
    let length = Duration::ZERO;
    let round = Round { links: Links::Narrow, victim: Victim::NearFollower, length };
    let victim = drill.begin(round);
    // The narrow link needs at least 4 s for so many records.
    eventually("a backlog of 2500 records", || {
        let end_of = |node| drill.cluster.status(node)["end_lsn"].as_u64().unwrap();
        let ends: Vec<u64> = (1..=NODES).map(end_of).collect();
        let is_behind = ends.iter().any(|end| end + 2500 <= ends[victim - 1]);
        if is_behind { Ok(()) } else { Err(format!("{ends:?}")) }
    });
    drill.wait_until("a warning", |prediction| !prediction.is_healthy());

    drill.plant_always_healthy();
    assert!(drill.kill(round, victim).is_unforeseen());
    drill.wait_until_healthy();
    drill.end();
}
