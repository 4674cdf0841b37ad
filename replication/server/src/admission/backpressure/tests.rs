//! Runs [`Backpressure`] in a closed loop with a model of clients and of one background job.

use super::*;

const MIB: u64 = 1 << 20;
const SEGMENT_BYTES: u64 = 64 * MIB;
const SAMPLE_SECONDS: u64 = 2;

/// Clients that append for 20 minutes, and a job that completes whole segments.
#[derive(Clone, Copy, Debug)]
struct Model {
    work: Work,
    /// What the clients want to append in a given second. Padding adds a quarter to their records,
    /// and is included here.
    wanted_mib: fn(u64) -> u64,
    /// What the job can do in a given second. Each sample deviates by up to 30 %.
    job_mib: fn(u64) -> u64,
    /// The job loses this share of the rate of appends, with which it competes for the machine.
    contention_percent: u64,
    /// The job gets segments this long after their appends.
    delay_seconds: u64,
    /// It gets this many at once.
    segments_at_once: u64,
    tolerated_mib: u64,
    is_risk: fn(u64) -> bool,
    seed: u64,
}

const OVERLOAD: Model = Model {
    work: Work::Parity,
    wanted_mib: |_| 200,
    job_mib: |_| 45,
    contention_percent: 0,
    delay_seconds: 0,
    segments_at_once: 1,
    tolerated_mib: 1024,
    is_risk: |_| true,
    seed: 1,
};

#[derive(Clone, Copy, Debug)]
struct Sample {
    second: u64,
    admitted_mib: u64,
    limit_mib: Option<u64>,
    waiting_mib: u64,
    is_reported: bool,
}

fn run(model: Model) -> Vec<Sample> {
    let mut backpressure = Backpressure::default();
    let mut random = model.seed;
    let mut appended_bytes = 0;
    let mut history = vec![0; usize::try_from(model.delay_seconds / SAMPLE_SECONDS).unwrap()];
    let mut earlier_bytes = 0;
    let mut worked_bytes = 0;
    let mut samples = Vec::new();
    for second in (1..=600).map(|number| number * SAMPLE_SECONDS) {
        let allowed = backpressure.limit_bytes_per_second().map_or(u64::MAX, |limit| limit / 4 * 5);
        let admitted = allowed.min((model.wanted_mib)(second) * MIB);
        appended_bytes += admitted * SAMPLE_SECONDS;
        history.push(appended_bytes);
        let group_bytes = model.segments_at_once * SEGMENT_BYTES;
        let arrived_bytes = history[samples.len()] / group_bytes * group_bytes;

        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let job_rate = (model.job_mib)(second) * MIB;
        let job_rate = job_rate - (admitted * model.contention_percent / 100).min(job_rate / 4 * 3);
        let job_rate = job_rate * (70 + (random >> 33) % 61) / 100;
        // A sample finds a job still at work on a segment that has just arrived.
        let is_at_work = arrived_bytes > earlier_bytes && !matches!(model.work, Work::CatchUp(_));
        let reachable_bytes = arrived_bytes - u64::from(is_at_work) * SEGMENT_BYTES;
        earlier_bytes = arrived_bytes;
        worked_bytes = reachable_bytes.min(worked_bytes + job_rate * SAMPLE_SECONDS);
        let done_bytes = worked_bytes / SEGMENT_BYTES * SEGMENT_BYTES;

        let backlog = Backlog {
            work: model.work,
            waiting_bytes: arrived_bytes - done_bytes,
            done_bytes,
            tolerated_bytes: model.tolerated_mib * MIB,
            is_risk: (model.is_risk)(second),
        };
        backpressure.handle_sample(second * 1000, appended_bytes, &[backlog]);
        samples.push(Sample {
            second,
            admitted_mib: admitted / MIB,
            limit_mib: backpressure.limit_bytes_per_second().map(|bytes| bytes / MIB),
            waiting_mib: backlog.waiting_bytes / MIB,
            is_reported: backpressure.grown().next().is_some(),
        });
    }
    samples
}

fn since(samples: &[Sample], second: u64) -> impl Iterator<Item = &Sample> {
    samples.iter().filter(move |sample| sample.second >= second)
}

/// Asserts that in the second half, the appends stay within a quarter of this rate.
fn assert_settles(model: Model, rate_mib: u64) {
    let samples = run(model);
    let rates = || since(&samples, 600).map(|sample| sample.admitted_mib);
    let lowest = rates().min().unwrap();
    let highest = rates().max().unwrap();
    assert!(
        lowest >= rate_mib * 3 / 4 && highest <= rate_mib * 5 / 4,
        "{lowest} to {highest} MiB/s: {model:?}"
    );
    assert!(since(&samples, 600).all(|sample| sample.is_reported), "{model:?}");
}

fn is_never_limited(model: Model) -> bool {
    run(model).iter().all(|sample| sample.limit_mib.is_none())
}

#[test]
fn appends_settle_at_the_rate_of_the_job() {
    for seed in 1..=50 {
        let parity = Model { seed, ..OVERLOAD };
        assert_settles(parity, 45);
        assert_settles(Model { job_mib: |_| 150, ..parity }, 150);
        assert_settles(Model { job_mib: |_| 90, contention_percent: 50, ..parity }, 60);
        assert_settles(Model { job_mib: |at| if at < 300 { 120 } else { 45 }, ..parity }, 45);
        assert_settles(Model { work: Work::Packing, tolerated_mib: 128, ..parity }, 45);
        let compaction = Model { work: Work::Compaction, tolerated_mib: 128, ..parity };
        assert_settles(Model { delay_seconds: 20, segments_at_once: 4, ..compaction }, 45);
    }
}

#[test]
fn the_backlog_of_a_lasting_overload_stays_level() {
    let samples = run(OVERLOAD);
    assert!(samples.iter().all(|sample| sample.waiting_mib < 2500), "{samples:?}");
    let goal_mib = samples[0].waiting_mib + OVERLOAD.tolerated_mib;
    assert!(
        since(&samples, 600).all(|sample| sample.waiting_mib.abs_diff(goal_mib) <= 256),
        "{samples:?}"
    );
}

#[test]
fn the_limit_ends_with_the_overload() {
    let faster_job = Model { job_mib: |at| if at < 600 { 45 } else { 400 }, ..OVERLOAD };
    let lighter_load = Model { wanted_mib: |at| if at < 600 { 200 } else { 20 }, ..OVERLOAD };
    let no_risk = Model { is_risk: |at| at < 600, ..OVERLOAD };
    let short_disk = Model {
        work: Work::Packing,
        wanted_mib: |_| 60,
        job_mib: |at| if at < 600 { 20 } else { 100 },
        tolerated_mib: 128,
        ..OVERLOAD
    };
    for model in [faster_job, lighter_load, no_risk, short_disk] {
        let samples = run(model);
        assert!(since(&samples, 680).all(|sample| sample.limit_mib.is_none()), "{model:?}");
    }
}

#[test]
fn a_pause_of_the_clients_does_not_lower_the_limit() {
    let wanted_mib = |at| if (600..630).contains(&at) { 0 } else { 200 };
    let samples = run(Model { wanted_mib, ..OVERLOAD });
    assert!(since(&samples, 630).all(|sample| sample.admitted_mib >= 35), "{samples:?}");
}

#[test]
fn appends_slow_down_until_a_follower_has_caught_up() {
    let samples = run(Model { work: Work::CatchUp(2), job_mib: |_| 90, ..OVERLOAD });
    assert!(samples.iter().all(|sample| sample.waiting_mib < 2500), "{samples:?}");
    assert!(since(&samples, 20).any(|sample| sample.waiting_mib == 0), "{samples:?}");
    for pair in samples.windows(2) {
        let before = pair[0].admitted_mib;
        let after = pair[1].admitted_mib;
        assert!(after >= 40 && (after + 1) * 4 >= before * 3, "{pair:?}");
    }
}

#[test]
fn the_limit_has_a_floor() {
    let samples = run(Model { job_mib: |_| 4, ..OVERLOAD });
    assert_eq!(samples.last().unwrap().limit_mib, Some(8));
}

#[test]
fn bursts_pass_at_full_speed() {
    let wanted_mib = |at| if at % 60 < 6 { 200 } else { 0 };
    assert!(is_never_limited(Model { wanted_mib, ..OVERLOAD }));
    assert!(is_never_limited(Model {
        work: Work::Compaction,
        wanted_mib: |_| 50,
        job_mib: |_| 200,
        segments_at_once: 12,
        tolerated_mib: 128,
        ..OVERLOAD
    }));
}

#[test]
fn a_backlog_from_before_the_risk_is_only_reported() {
    let job_mib = |at| if at < 300 { 45 } else { 400 };
    let model = Model { job_mib, is_risk: |at| at >= 300, ..OVERLOAD };
    assert!(is_never_limited(model));
    let samples = run(model);
    assert!(since(&samples, 100).take(150).all(|sample| sample.is_reported));
    assert!(since(&samples, 700).all(|sample| !sample.is_reported));
}

#[test]
fn only_progressing_work_at_risk_limits_appends() {
    let harmless = Model { work: Work::Packing, is_risk: |_| false, ..OVERLOAD };
    assert!(is_never_limited(harmless));
    assert!(run(harmless).last().unwrap().is_reported);
    assert!(is_never_limited(Model { job_mib: |_| 300, ..OVERLOAD }));
    assert!(is_never_limited(Model { work: Work::Compaction, job_mib: |_| 0, ..OVERLOAD }));

    let follower = Model { work: Work::CatchUp(2), ..OVERLOAD };
    assert!(is_never_limited(Model { job_mib: |at| if at < 100 { 300 } else { 0 }, ..follower }));
    let dies_while_behind = |at| if at < 100 { 45 } else { 0 };
    let last = *run(Model { job_mib: dies_while_behind, ..follower }).last().unwrap();
    assert_eq!((last.limit_mib, last.is_reported), (None, false));
    let last = *run(Model { job_mib: dies_while_behind, ..OVERLOAD }).last().unwrap();
    assert_eq!((last.limit_mib, last.is_reported), (None, true));
}

#[test]
fn appends_wait_for_the_bytes_before_them() {
    let mut backpressure = Backpressure::default();
    assert_eq!(backpressure.delay_us(0, 100 * MIB), 0);
    backpressure.limit_bytes_per_second = Some(10 * MIB);
    let delays = [MIB, MIB, 100 * MIB, MIB].map(|bytes| backpressure.delay_us(0, bytes));
    assert_eq!(delays, [0, 100_000, 200_000, DELAY_US_MAX]);
}
