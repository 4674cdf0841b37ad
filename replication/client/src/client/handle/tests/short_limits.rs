//! Tests of retries within a time limit that is shorter than the longest pause.

use tokio::time::{Instant, sleep};

use super::*;

const LIMIT: Duration = Duration::from_secs(1);
/// Pauses are random, and each test must hold for all of them.
const TRIALS: usize = 200;

fn config() -> ClientConfig {
    ClientConfig::new(["a", "b", "c"]).with_deadline(LIMIT)
}

async fn connect(fake: &Fake, config: ClientConfig) -> Client {
    Client::connect_with_dialer(config, Box::new(fake.clone())).await.expect("they are up")
}

/// Starts a single append and one through an appender, when the leader has just resigned. Returns
/// their results.
async fn append_without_a_leader(
    fake: &Fake,
    config: ClientConfig,
) -> [Result<Appended, ClientError>; 2] {
    let round_trip = config.round_trip;
    let client = connect(fake, config).await;
    let mut appender = client.appender(AppendOptions::default()).await.expect("they are up");
    fake.with(|world| (world.leader, world.takes) = (None, round_trip));

    let record = records(&["x"]);
    appender.submit(&record).await.expect("there is capacity");
    let (single, pipelined) =
        tokio::join!(client.append(&record, AppendOptions::default()), appender.next());
    [single, pipelined.expect("it is in flight")]
}

/// Both kinds of appends succeed, although the election takes this long.
async fn expect_success_after(election: Duration, config: ClientConfig) {
    let fake = Fake::new();
    let elect = async {
        sleep(election).await;
        fake.with(|world| world.leader = Some("c".to_owned()));
    };
    let (results, ()) = tokio::join!(append_without_a_leader(&fake, config), elect);
    for result in results {
        result.expect("a node leads in time");
    }
    assert_eq!(fake.texts(), ["x", "x"]);
}

/// DEADLINE-1.
#[tokio::test(start_paused = true)]
async fn no_pause_uses_up_a_short_limit() {
    for _ in 0..TRIALS {
        expect_success_after(LIMIT / 2, config()).await;
    }
}

/// DEADLINE-2.
#[tokio::test(start_paused = true)]
async fn a_late_retry_leaves_no_refused_append_in_doubt() {
    for _ in 0..TRIALS {
        let began = Instant::now();
        for result in append_without_a_leader(&Fake::new(), config()).await {
            let error = result.expect_err("no node leads");
            assert_eq!(error.outcome(), Outcome::Retryable, "{error:?}");
            assert_eq!(error.reason(), Some(&Reason::NotLeading(None)));
        }
        assert!(began.elapsed() <= LIMIT, "{:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_limit_of_few_round_trips_allows_a_redirect() {
    let config = config().with_round_trip(LIMIT * 2 / 5);
    expect_success_after(Duration::from_millis(1), config).await;
}

#[tokio::test(start_paused = true)]
async fn a_program_that_waits_can_pause_longer_than_the_limit() {
    let config = config()
        .with_backoff_min(10 * LIMIT)
        .with_backoff_max(10 * LIMIT)
        .on_failed_attempt(|_| true);
    expect_success_after(100 * LIMIT, config).await;
}

#[tokio::test(start_paused = true)]
async fn an_append_does_not_fail_with_an_error_from_before_it() {
    for _ in 0..TRIALS {
        let fake = Fake::new();
        let client = connect(&fake, config()).await;
        let mut appender = client.appender(AppendOptions::default()).await.expect("they are up");
        fake.with(|world| world.silent = Some("d".to_owned()));
        client.record_leader(leader_change(Epoch::new(2), "d".to_owned()));
        sleep(LIMIT).await;

        appender.submit(&records(&["x"])).await.expect("there is capacity");
        let error = appender.next().await.expect("it is in flight").expect_err("d is silent");
        assert_eq!(error.outcome(), Outcome::Retryable, "{error:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_reader_that_waits_beyond_a_short_limit_reconnects() {
    let fake = Fake::new();
    let client = connect(&fake, config()).await;
    let options = ReadOptions { follows: true, ..ReadOptions::default() };
    let mut reader = client.read(options).await.expect("they are up");
    let restart = async {
        sleep(LIMIT * 3 / 2).await;
        let up = fake.with(|world| std::mem::take(&mut world.up));
        sleep(LIMIT / 10).await;
        fake.with(|world| world.up = up);
        client.append(&records(&["x"]), AppendOptions::default()).await.expect("it is led");
    };
    let (read, ()) = tokio::join!(reader.next(), restart);
    assert_eq!(read.expect("the nodes are back").expect("it follows").data, &b"x"[..]);
}
