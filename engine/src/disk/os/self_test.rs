//! Chooses between the two methods of durable writes, by the fastest write of each.

use std::io;
use std::time::Duration;

const ROUNDS_MIN: usize = 5;
/// Writes of other programs can delay several rounds in a row. So the test continues while
/// write-then-sync is ahead, up to these limits.
const ROUNDS_MAX: usize = 40;
const DURATION_MAX: Duration = Duration::from_millis(200);

/// How bytes are made durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DurableWrite {
    /// One `pwritev2` with `RWF_DSYNC`.
    Dsync,
    /// `pwrite`, then `fdatasync`.
    WriteThenSync,
}

/// `measure` makes one write durable, and returns how long that took.
pub(super) fn choose(
    mut measure: impl FnMut(DurableWrite) -> io::Result<Duration>,
) -> io::Result<DurableWrite> {
    let mut fastest_dsync = Duration::MAX;
    let mut fastest_then_sync = Duration::MAX;
    let mut spent = Duration::ZERO;
    for round in 1..=ROUNDS_MAX {
        let dsync = measure(DurableWrite::Dsync)?;
        let then_sync = measure(DurableWrite::WriteThenSync)?;
        fastest_dsync = fastest_dsync.min(dsync);
        fastest_then_sync = fastest_then_sync.min(then_sync);
        spent += dsync + then_sync;
        if round < ROUNDS_MIN {
            continue;
        }
        // Write-then-sync must be at least 25% faster. With io_uring its second request costs
        // another 15 to 30 µs, and a measurement of so few writes varies by about 10%.
        if fastest_then_sync * 4 >= fastest_dsync * 3 {
            return Ok(DurableWrite::Dsync);
        }
        if spent >= DURATION_MAX {
            break;
        }
    }
    Ok(DurableWrite::WriteThenSync)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The choice and its rounds, if `Dsync` takes twice as long in the first `slow_rounds`.
    fn outcome(write_us: u64, slow_rounds: usize) -> (DurableWrite, usize) {
        let mut rounds = 0;
        let method = choose(|method| {
            let is_dsync = method == DurableWrite::Dsync;
            rounds += usize::from(is_dsync);
            let factor = if is_dsync && rounds <= slow_rounds { 2 } else { 1 };
            Ok(Duration::from_micros(factor * write_us))
        });
        (method.expect("no write fails"), rounds)
    }

    #[test]
    fn only_a_lasting_lead_chooses_the_separate_sync() {
        assert_eq!(outcome(100, 0), (DurableWrite::Dsync, ROUNDS_MIN));
        assert_eq!(outcome(100, 12), (DurableWrite::Dsync, 13));
        assert_eq!(outcome(100, usize::MAX), (DurableWrite::WriteThenSync, ROUNDS_MAX));
        assert_eq!(outcome(20_000, usize::MAX), (DurableWrite::WriteThenSync, ROUNDS_MIN));
    }
}
