//! The power is cut during every operation on a Raft log. The log must then be in the state after
//! some number of its writes, with at least the acknowledged ones.

use std::marker::PhantomData;

use cairnlog_engine::sim::{Explorer, Scenario, SimDisk};

use super::{Id, Store, Text, for_each_version, run};

/// The content of a Raft log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Held {
    /// Term and node.
    vote: Option<(u64, u64)>,
    purged: Option<Id>,
    entries: Vec<Text>,
}

impl Held {
    fn last(&self) -> Option<Id> {
        self.entries.last().map(|(id, _)| *id).or(self.purged)
    }

    fn end(&self) -> u64 {
        self.last().map_or(0, |(_, index)| index + 1)
    }

    async fn of<S: Store>(store: &mut S) -> Result<Held, S::Error> {
        let (purged, last) = store.ends().await?;
        let held =
            Held { vote: store.vote().await?, purged, entries: store.entries(0, u64::MAX).await? };
        assert_eq!(last, held.last(), "the end is that of the entries");
        Ok(held)
    }
}

/// The content after each write, and the number of acknowledged writes.
struct Promised {
    steps: Vec<Held>,
    acknowledged: usize,
    /// All values that were saved as committed.
    committed: Vec<Option<Id>>,
}

impl Promised {
    fn last(&self) -> Held {
        self.steps.last().expect("it begins with nothing").clone()
    }

    fn step(&mut self, change: impl FnOnce(&mut Held)) {
        let mut held = self.last();
        change(&mut held);
        self.steps.push(held);
    }

    fn acknowledge(&mut self) {
        self.acknowledged = self.steps.len() - 1;
    }
}

struct Work<S>(PhantomData<fn() -> S>);

impl<S: Store> Work<S> {
    async fn work(store: &mut S, seed: u64, promised: &mut Promised) -> Result<(), S::Error> {
        for turn in 0..36 {
            let held = promised.last();
            let term = 1 + turn / 6;
            match (turn * 7 + seed) % 12 {
                0 | 5 => {
                    promised.step(|held| held.vote = Some((term, turn)));
                    store.save_vote(term, turn).await?;
                }
                3 => {
                    promised.step(|held| {
                        held.entries.truncate(held.entries.len().saturating_sub(2));
                    });
                    store.truncate_after(promised.last().last()).await?;
                }
                8 if held.entries.len() > 3 => {
                    let nth = held.entries.len() / 3;
                    let (id, _) = held.entries[nth];
                    promised.step(|held| {
                        held.purged = Some(id);
                        held.entries.drain(..=nth);
                    });
                    store.purge(id).await?;
                    // It is written with the next record.
                    continue;
                }
                // As when a snapshot of another node is installed.
                10 if turn > 18 => {
                    let id = (term, held.end() + 4);
                    promised.step(|held| {
                        held.purged = Some(id);
                        held.entries.clear();
                    });
                    store.purge(id).await?;
                    continue;
                }
                kind => {
                    let committed = held.entries.last().map(|(id, _)| *id);
                    promised.committed.push(committed);
                    store.save_committed(committed).await?;
                    let entries: Vec<_> = (held.end()..=held.end() + kind % 4)
                        .map(|index| ((term, index), format!("{turn}.{index} ").repeat(700)))
                        .collect();
                    for entry in &entries {
                        promised.step(|held| held.entries.push(entry.clone()));
                    }
                    store.append(entries).await?;
                }
            }
            promised.acknowledge();
        }
        Ok(())
    }

    fn check_found(found: &Held, promised: &Promised) -> Result<(), String> {
        if promised.steps[promised.acknowledged..].contains(found) {
            return Ok(());
        }
        let known = promised.steps.iter().position(|held| held == found);
        let Promised { acknowledged, steps, .. } = promised;
        Err(format!(
            "write {acknowledged} of {} was acknowledged, found {known:?}",
            steps.len() - 1
        ))
    }
}

impl<S: Store> Scenario for Work<S> {
    type Evidence = Promised;

    fn run(&self, disk: &SimDisk, seed: u64) -> Promised {
        let mut promised =
            Promised { steps: vec![Held::default()], acknowledged: 0, committed: vec![None] };
        if let Ok(mut store) = S::open_on(disk) {
            // An error means that the power was cut.
            let _ = run(Work::work(&mut store, seed, &mut promised));
        }
        promised
    }

    fn recover(&self, disk: &SimDisk) {
        drop(S::open_on(disk));
    }

    fn check(&self, disk: &SimDisk, promised: &Promised) -> Result<(), String> {
        let said = |error: S::Error| error.to_string();
        let mut store = S::open_on(disk).map_err(|error| error.to_string())?;
        let found = run(Held::of(&mut store)).map_err(said)?;
        Self::check_found(&found, promised)?;
        let committed = run(store.committed()).map_err(said)?;
        assert!(promised.committed.contains(&committed), "{committed:?} was never noted");
        // The log accepts entries, and they survive another power cut.
        let next = ((99, found.end()), "after the cut".to_owned());
        run(store.append(vec![next.clone()])).map_err(said)?;
        drop(store);
        disk.restart_losing_all();
        let mut store = S::open_on(disk).map_err(|error| error.to_string())?;
        let mut expected = found;
        expected.entries.push(next);
        let found = run(Held::of(&mut store)).map_err(said)?;
        if found == expected {
            Ok(())
        } else {
            Err("a record after the power cut is lost".to_owned())
        }
    }
}

for_each_version! {
    a_few_power_cuts_keep_a_prefix_of_the_writes
    #[ignore = "slow"]
    a_power_cut_keeps_a_prefix_of_the_writes
}

const COMMAND: &str =
    "cargo test -p cairnlog-engine --test all raft_log::power_cut -- --include-ignored";

fn a_few_power_cuts_keep_a_prefix_of_the_writes<S: Store>() {
    let explorer = Explorer::new(COMMAND).seeds(1..2).outcomes(3).cut_every(7);
    let report = explorer.explore(&Work::<S>(PhantomData));
    println!("{}", report.unwrap_or_else(|failure| panic!("{failure}")));
}

fn a_power_cut_keeps_a_prefix_of_the_writes<S: Store>() {
    let seeds = if cfg!(debug_assertions) { 1..3 } else { 1..20 };
    let explorer = Explorer::new(COMMAND);
    let report = explorer.seeds(seeds).outcomes(4).second_cuts(1).explore(&Work::<S>(PhantomData));
    let report = report.unwrap_or_else(|failure| panic!("{failure}"));
    println!("{report}");
    assert!(report.distinct_states > 500, "the workload is too short");
}
