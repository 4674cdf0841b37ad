//! Full disks in situations that random runs seldom reach.

use super::disks::{Disks, Layout};
use super::load::Load;
use super::{Broken, Random, TURN_MS, World};

/// `CAIRNLOG_SEEDS` and `CAIRNLOG_SEED` choose other seeds, and `CAIRNLOG_TRACE` prints the events.
fn run_seeds(disks: &Disks, scenario: fn(&mut World) -> Result<(), Broken>) {
    let variable = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let all_seeds = 1..=variable("CAIRNLOG_SEEDS").unwrap_or(2);
    let mut failed = Vec::new();
    for seed in variable("CAIRNLOG_SEED").map_or(all_seeds, |seed| seed..=seed) {
        let mut world = World::with_disks(seed, disks, Random::new(seed));
        if variable("CAIRNLOG_TRACE").is_some() {
            world = world.with_listener(|line| println!("{line}"));
        }
        let result = scenario(&mut world).map_err(|text| format!("{text}. {}", world.describe()));
        let result = result.and_then(|()| world.finish_fillings().map_err(|broken| broken.0));
        if let Err(text) = result {
            println!("seed {seed} failed: {text}");
            failed.push(seed);
        }
    }
    assert!(failed.is_empty(), "the seeds {failed:?} failed");
}

#[test]
#[ignore = "slow"]
fn a_batch_that_fills_the_reserved_end_does_not_block_the_deletion() {
    let segment_bytes = 256 << 10;
    let layout = Layout { segment_bytes, block_bytes: 4096, starts_small: false, packs: false };
    run_seeds(&Disks { layout, capacities: vec![8 * segment_bytes; 3] }, |world| {
        let record_bytes = world.log_settings.config().record_bytes_max as u64 - 1000;
        world.space_run_mut().load = Load::of_equal_records(record_bytes);
        for _ in 0..2 {
            world.fill()?;
            world.free()?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "long"]
fn five_nodes_settle_with_two_full_and_two_replaced() {
    let layout = Layout::GROWN;
    let capacities = [7, 7, 7, 4, 4].map(|segments| segments * layout.segment_bytes).to_vec();
    run_seeds(&Disks { layout, capacities }, |world| {
        world.fill()?;
        world.neglect_for(10_000)?;
        world.fill()?;
        while !world.is_settled() {
            world.neglect_for(TURN_MS)?;
        }
        assert!(world.lagging_nodes() >= 2, "{}", world.describe());
        world.replace_two_large_disks();
        world.register.as_mut().expect("elections are automatic").changes_without_response = 8;
        world.expect_no_elections_after(20_000)?;
        world.free()
    });
}

#[test]
#[ignore = "slow"]
fn a_follower_without_space_for_two_segments_catches_up() {
    let layout = Layout::GROWN;
    let capacities = [7, 7, 2].map(|segments| segments * layout.segment_bytes).to_vec();
    run_seeds(&Disks { layout, capacities }, |world| {
        world.space_run_mut().load = Load::of_equal_records(32 << 10);
        world.fill()?;
        world.free()
    });
}

impl World {
    /// The leader then has the only complete log. It restarts, and so needs a first commit.
    fn replace_two_large_disks(&mut self) {
        let leader = self.newest_leader().expect("a leader has refused appends");
        let large_nodes = self.node_ids().into_iter().take(3);
        for id in large_nodes.filter(|id| *id != leader).take(2) {
            self.lose_directory(id);
            self.machine_mut(id).fix_capacity(7 * Layout::GROWN.segment_bytes);
        }
        assert_eq!(self.lost.len(), 2);
        self.kill(leader);
    }

    fn expect_no_elections_after(&mut self, duration_ms: u64) -> Result<(), Broken> {
        let wait =
            |world: &mut World| (0..duration_ms / TURN_MS).try_for_each(|_| world.take_turn());
        wait(self)?;
        let epochs_before = self.report.given;
        wait(self)?;
        // A slow response of the register or lost heartbeats can cause an election at any time.
        match self.report.given - epochs_before {
            0..=3 => Ok(()),
            epochs => Err(Broken(format!("a cluster without faults has begun {epochs} epochs"))),
        }
    }
}
