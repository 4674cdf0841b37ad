//! A model of elections and changes of members, with few epochs and records, checked exhaustively
//! in all orders of steps.
//!
//! The register, the sets and the quorums are the protocol's own code. Replicas are modelled in a
//! few lines.
//! They take an epoch, promise, start with the best log among the voters, send entry by entry, and
//! commit what a quorum has. A lost message is a step that does not happen. The simulated clusters
//! (`cluster`) test leases and timing.
//!
//! P1, P7: a committed entry stays at its place under every later leader.
#![expect(clippy::unwrap_used, reason = "a test that fails may panic")]

use std::collections::BTreeMap;

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::LeaderId;
use cairnlog_protocol::failover::EpochRequest;
use cairnlog_protocol::members::{Members, Sets, commit_quorum};
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::register::Register;
use stateright::{Checker, Model, Property};

/// An entry is identified by its position, its epoch, and whether it starts the epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Entry {
    epoch: Epoch,
    starts_epoch: bool,
}

/// Limits of the model.
#[derive(Clone, Copy, Debug)]
struct Cluster {
    nodes: u64,
    /// Epochs that the register grants.
    epochs: u64,
    /// Records that are appended.
    records: usize,
    /// Disks that are wiped, one after the other.
    wipes: u64,
    /// Whether one of two replicas continues alone, and takes the other one back.
    is_pair: bool,
    /// A planted bug: only the newest set votes.
    forgets: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    register: Register,
    replicas: Vec<Replica>,
    /// All entries that a leader has committed.
    committed: Vec<Entry>,
    records: usize,
    wipes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Replica {
    directory: u128,
    promised: Epoch,
    log: Vec<Entry>,
    /// The newest set that this replica knows.
    members: Members,
    /// An epoch that the register has granted to it, and for which it does not campaign yet.
    given: Option<Grant>,
    role: Role,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Grant {
    epoch: Epoch,
    sets: Sets,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Role {
    Follower,
    /// The directories that voted, and the epochs of their last entries.
    Candidate(Sets, BTreeMap<NodeId, (u128, Epoch)>),
    /// How many entries of its log each directory has.
    Leader(Members, BTreeMap<NodeId, (u128, usize)>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Requests an epoch. The current leader continues meanwhile.
    Take(usize),
    /// Requests an epoch with another set.
    Change(usize, MembershipChange),
    /// Campaigns for the granted epoch.
    Stand(usize),
    /// The second replica votes for the first.
    Promise(usize, usize),
    Begin(usize),
    Append(usize),
    /// Sends the next entry, or the end of the log.
    Send(usize, usize),
    /// The register marks its epoch as active.
    Activate(usize),
    Wipe(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MembershipChange {
    /// Continue alone.
    Alone,
    /// Count the present directory of this replica.
    Counts(usize),
}

fn id(index: usize) -> NodeId {
    NodeId::new(index as u64 + 1).unwrap()
}

fn last(log: &[Entry]) -> Epoch {
    log.last().map_or(Epoch::NONE, |entry| entry.epoch)
}

impl State {
    fn counts(&self, index: usize) -> bool {
        let replica = &self.replicas[index];
        replica.members.counts(id(index), replica.directory)
    }

    /// The set that a leader requests, if the change is allowed.
    fn wanted(&self, cluster: Cluster, index: usize, wish: MembershipChange) -> Option<Members> {
        let Role::Leader(members, has) = &self.replicas[index].role else { return None };
        let mut wanted = members.clone();
        match wish {
            MembershipChange::Alone => {
                wanted.directories.retain(|node, _| *node == id(index));
                (cluster.is_pair && members.len() == 2).then_some(wanted)
            }
            MembershipChange::Counts(other) => {
                let is_active =
                    self.register.is_active && self.register.epoch == self.replicas[index].promised;
                let (directory, length) = has.get(&id(other))?;
                let is_new = wanted.directories.insert(id(other), *directory) != Some(*directory);
                (is_active && is_new && *length >= self.committed.len()).then_some(wanted)
            }
        }
    }

    fn take(&mut self, index: usize, wanted: Option<Members>) -> Option<()> {
        let replica = &mut self.replicas[index];
        let leader = LeaderId { node: id(index).get(), incarnation: replica.directory, nonce: 0 };
        let claim = EpochRequest {
            above: replica.promised,
            insists: true,
            members: replica.members.clone(),
            wanted: wanted.map(|wanted| wanted.directories),
        };
        self.register = self.register.claimed(1, leader, &claim).ok()?;
        replica.given =
            Some(Grant { epoch: self.register.epoch, sets: self.register.sets.clone() });
        Some(())
    }

    fn campaign(&mut self, index: usize) -> Option<()> {
        let replica = &mut self.replicas[index];
        let Grant { epoch, sets } = replica.given.take()?;
        if epoch <= replica.promised || !sets.members.counts(id(index), replica.directory) {
            return None;
        }
        replica.promised = epoch;
        replica.members = sets.members.clone();
        let own = (replica.directory, last(&replica.log));
        replica.role = Role::Candidate(sets, BTreeMap::from([(id(index), own)]));
        Some(())
    }

    fn promise(&mut self, from: usize, to: usize) -> Option<()> {
        let epoch = self.replicas[from].promised;
        let members = self.replicas[from].members.clone();
        // A replica with a later promise does not vote, nor does one outside the set.
        if self.replicas[to].promised >= epoch || self.replicas[to].members.is_empty() {
            return None;
        }
        if members.since > self.replicas[to].members.since {
            self.replicas[to].members = members;
        }
        let is_member = self.counts(to);
        let replica = &mut self.replicas[to];
        let promised = (replica.directory, last(&replica.log));
        if is_member {
            replica.promised = epoch;
            replica.role = Role::Follower;
        }
        let Role::Candidate(_, sealed) = &mut self.replicas[from].role else { return None };
        is_member.then(|| _ = sealed.insert(id(to), promised))
    }

    fn begin(&mut self, index: usize, cluster: &Cluster) -> Option<()> {
        let Role::Candidate(sets, sealed) = &self.replicas[index].role else { return None };
        let promised: Vec<_> =
            sealed.iter().map(|(node, (of, last))| (*node, *of, *last)).collect();
        let newest = Sets::of(sets.members.clone());
        let electorate = if cluster.forgets { &newest } else { sets };
        if !electorate.is_elected_by(&promised) {
            return None;
        }
        let sealed = sealed.keys().map(|node| usize::try_from(node.get() - 1).unwrap());
        let best = sealed
            .max_by_key(|of| (last(&self.replicas[*of].log), self.replicas[*of].log.len()))?;
        let epoch = self.replicas[index].promised;
        if self.replicas[best].promised != epoch {
            // A replica removes no entries for an epoch below its promise.
            return None;
        }
        let members = sets.members.clone();
        let mut log = self.replicas[best].log.clone();
        log.push(Entry { epoch, starts_epoch: true });
        let replica = &mut self.replicas[index];
        let has = BTreeMap::from([(id(index), (replica.directory, log.len()))]);
        replica.log = log;
        replica.role = Role::Leader(members, has);
        Some(())
    }

    fn append(&mut self, index: usize) -> Option<()> {
        let replica = &mut self.replicas[index];
        let Role::Leader(_, has) = &mut replica.role else { return None };
        replica.log.push(Entry { epoch: replica.promised, starts_epoch: false });
        has.insert(id(index), (replica.directory, replica.log.len()));
        self.records += 1;
        Some(())
    }

    fn send(&mut self, from: usize, to: usize) -> Option<()> {
        let leader = self.replicas[from].clone();
        let Role::Leader(..) = leader.role else { return None };
        let replica = &mut self.replicas[to];
        if replica.promised > leader.promised {
            return None;
        }
        let common =
            replica.log.iter().zip(&leader.log).take_while(|(one, other)| one == other).count();
        replica.log.truncate(common);
        replica.log.extend(leader.log.get(common));
        replica.promised = leader.promised;
        replica.role = Role::Follower;
        if leader.members.since >= replica.members.since {
            replica.members = leader.members;
        }
        let has_now = (replica.directory, replica.log.len());
        let Role::Leader(_, has) = &mut self.replicas[from].role else { return None };
        (has.insert(id(to), has_now) != Some(has_now)).then_some(())
    }

    /// Commits every entry that a quorum has. Returns false if another entry was committed in its
    /// place.
    fn commits_what_it_may(&mut self) -> bool {
        for replica in &self.replicas {
            let Role::Leader(members, has) = &replica.role else { continue };
            let of = |(node, directory): (&NodeId, &u128)| {
                has.get(node).filter(|(of, _)| of == directory).map_or(0, |(_, length)| *length)
            };
            let mut lengths: Vec<usize> = members.directories.iter().map(of).collect();
            lengths.sort_unstable_by(|one, other| other.cmp(one));
            let committed = &replica.log[..lengths[commit_quorum(lengths.len()) - 1]];
            if last(committed) != replica.promised {
                continue;
            }
            let both = committed.len().min(self.committed.len());
            if committed[..both] != self.committed[..both] {
                return false;
            }
            if committed.len() > both {
                self.committed = committed.to_vec();
            }
        }
        true
    }

    fn activate(&mut self, index: usize) -> Option<()> {
        let epoch = self.replicas[index].promised;
        let leads = matches!(self.replicas[index].role, Role::Leader(..));
        let has_committed = self.committed.contains(&Entry { epoch, starts_epoch: true });
        let is_due =
            leads && has_committed && self.register.epoch == epoch && !self.register.is_active;
        is_due.then(|| self.register = self.register.activated())
    }

    fn wipe(&mut self, index: usize) {
        let replica = &mut self.replicas[index];
        *replica = Replica {
            directory: replica.directory + 10,
            promised: Epoch::NONE,
            log: Vec::new(),
            members: Members::default(),
            given: None,
            role: Role::Follower,
        };
        self.wipes += 1;
    }

    /// Whether all directories of the newest set exist, as far as the register knows, and no older
    /// set matters.
    fn is_whole(&self) -> bool {
        let members = &self.register.sets.members;
        let is_there =
            |(index, replica): (usize, &Replica)| members.counts(id(index), replica.directory);
        (members.is_empty() || self.register.is_active)
            && self.replicas.iter().enumerate().all(is_there)
    }
}

impl Model for Cluster {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        let directories = (1..=self.nodes).map(|node| (NodeId::new(node).unwrap(), node.into()));
        let members: Members = directories.collect();
        let replica = |node: u64| Replica {
            directory: node.into(),
            promised: Epoch::NONE,
            log: Vec::new(),
            members: members.clone(),
            given: None,
            role: Role::Follower,
        };
        let replicas = (1..=self.nodes).map(replica).collect();
        let register = Register::default();
        vec![State { register, replicas, committed: Vec::new(), records: 0, wipes: 0 }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        let nodes = 0..state.replicas.len();
        for one in nodes.clone() {
            if state.register.epoch.get() < self.epochs {
                steps.push(Step::Take(one));
                steps.push(Step::Change(one, MembershipChange::Alone));
            }
            steps.extend([Step::Stand(one), Step::Begin(one), Step::Activate(one)]);
            if state.records < self.records {
                steps.push(Step::Append(one));
            }
            if state.wipes < self.wipes && state.is_whole() {
                steps.push(Step::Wipe(one));
            }
            for other in nodes.clone().filter(|other| *other != one) {
                steps.extend([Step::Promise(one, other), Step::Send(one, other)]);
                if state.register.epoch.get() < self.epochs {
                    steps.push(Step::Change(one, MembershipChange::Counts(other)));
                }
            }
        }
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        match step {
            Step::Take(index) if state.counts(index) => state.take(index, None)?,
            Step::Take(_) => return None,
            Step::Change(index, wish) => {
                let wanted = state.wanted(*self, index, wish)?;
                state.take(index, Some(wanted))?;
            }
            Step::Stand(index) => state.campaign(index)?,
            Step::Promise(from, to) => state.promise(from, to)?,
            Step::Begin(index) => state.begin(index, self)?,
            Step::Append(index) => state.append(index)?,
            Step::Send(from, to) => state.send(from, to)?,
            Step::Activate(index) => state.activate(index)?,
            Step::Wipe(index) => state.wipe(index),
        }
        if !state.commits_what_it_may() {
            // Two leaders committed different entries at one place. The committed entries alone
            // show it.
            state.committed.clear();
            state.records = usize::MAX;
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Cluster>> {
        vec![
            Property::always("what is committed stays", |_, state: &State| {
                state.records != usize::MAX
            }),
            Property::sometimes("two leaders have followed the first", |_, state: &State| {
                state.committed.iter().filter(|entry| entry.starts_epoch).count() == 3
            }),
            Property::sometimes(
                "other directories count, and records are committed",
                |_, state: &State| {
                    let since = state.register.sets.members.since;
                    since > Epoch::NONE
                        && state.committed.contains(&Entry { epoch: since, starts_epoch: false })
                },
            ),
        ]
    }
}

/// Debug builds take twenty times as long for each state, so they check one epoch less.
const LESS: u64 = cfg!(debug_assertions) as u64;

fn check(cluster: Cluster) {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let checker = cluster.checker().threads(threads).spawn_bfs().join();
    println!("{cluster:?}: {} states", checker.unique_state_count());
    checker.assert_properties();
}

/// The model finds a planted bug.
#[test]
#[ignore = "slow"]
fn a_planted_bug_is_found() {
    let cluster =
        Cluster { nodes: 2, epochs: 4, records: 1, wipes: 0, is_pair: true, forgets: true };
    let checker = cluster.checker().spawn_bfs().join();
    assert!(checker.discovery("what is committed stays").is_some());
}

/// K5, K8.
#[test]
#[ignore = "slow"]
fn three_replicas_and_a_wiped_disk() {
    check(Cluster {
        nodes: 3,
        epochs: 4 - LESS,
        records: 1,
        wipes: 1,
        is_pair: false,
        forgets: false,
    });
}

/// K1: one replica continues without the other, and takes it back.
#[test]
fn one_of_two_continues_alone() {
    check(Cluster {
        nodes: 2,
        epochs: 5 - LESS,
        records: 2,
        wipes: 0,
        is_pair: true,
        forgets: false,
    });
}
