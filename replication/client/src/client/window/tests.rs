//! Tests of the window: WINDOW-1 to WINDOW-7.

use std::time::Duration;

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;

use super::*;
use crate::Ack;
use crate::client::retry::Idempotence::{Idempotent, NotIdempotent};

fn window(idempotence: Idempotence, appends: u8) -> Window<()> {
    let mut window = Window::new(idempotence);
    let deadline = Instant::now() + Duration::from_secs(1);
    for number in 0..appends {
        window.submit(vec![number], deadline, ());
    }
    window
}

fn appended(number: u64) -> Appended {
    let lsns = Lsn::new(number)..Lsn::new(number + 1);
    Appended {
        lsns,
        sequences: None,
        epoch: Epoch::new(1),
        ack: Ack::Local,
        replicas: Vec::new(),
        origin: None,
    }
}

fn sent(window: &mut Window<()>) -> Vec<u8> {
    std::iter::from_fn(|| window.next_frame()).map(|frame| frame[0]).collect()
}

/// The outcomes of all responses; `None` for a successful append.
fn outcomes(window: &mut Window<()>) -> Vec<Option<Outcome>> {
    let outcome = |response: AppendResult| response.err().map(|error| error.outcome());
    std::iter::from_fn(|| window.next_result()).map(outcome).collect()
}

const UNKNOWN: Option<Outcome> = Some(Outcome::Unknown);
const FINAL: Option<Outcome> = Some(Outcome::Final);
const RETRYABLE: Option<Outcome> = Some(Outcome::Retryable);

#[test]
fn only_the_first_moves() {
    let mut window = window(NotIdempotent, 3);
    assert_eq!(sent(&mut window), [0], "one, until the lane is proven");
    assert!(!window.handle_response(Err(ClientError::retryable("not leading"))));
    assert_eq!(sent(&mut window), [0], "it goes to another lane");
    assert!(window.handle_response(Ok(appended(1))));
    assert_eq!(sent(&mut window), [1, 2], "the lane is proven");
    assert!(window.handle_response(Err(ClientError::retryable("busy"))));
    assert_eq!(outcomes(&mut window), [None, RETRYABLE]);
    assert!(window.has_failed(), "the third may be in the log, so that the second must not follow");
    assert!(window.handle_response(Ok(appended(2))));
    assert_eq!(outcomes(&mut window), [None], "it is told as it is");
    assert!(window.is_empty());
}

/// WINDOW-1. Otherwise the append on the lane would get the result of the one that was never sent.
#[test]
fn a_late_submission_does_not_overtake() {
    let mut window = window(Idempotent, 3);
    assert_eq!(sent(&mut window), [0]);
    assert!(window.handle_response(Ok(appended(1))));
    assert_eq!(sent(&mut window), [1, 2]);
    assert!(window.handle_response(Err(ClientError::permanent("too long"))));
    window.submit(vec![3], Instant::now(), ());
    assert_eq!(outcomes(&mut window), [None, FINAL]);
    window.handle_broken_lane("reset");
    assert_eq!(outcomes(&mut window), [UNKNOWN, FINAL]);
}

/// WINDOW-7.
#[test]
fn nothing_in_doubt_is_withdrawn() {
    let mut certain = window(Idempotent, 2);
    assert_eq!(sent(&mut certain), [0]);
    assert_eq!(certain.withdraw_all(), Some(vec![vec![0], vec![1]]));
    assert!(certain.is_empty() && outcomes(&mut certain).is_empty());

    let mut in_doubt = window(Idempotent, 2);
    assert_eq!(sent(&mut in_doubt), [0]);
    in_doubt.handle_broken_lane("reset");
    assert_eq!(sent(&mut in_doubt), [0]);
    assert_eq!(in_doubt.withdraw_all(), None);
}

#[test]
fn a_break_ends_it_without_a_sequence() {
    let mut window = window(NotIdempotent, 1);
    assert_eq!(sent(&mut window), [0]);
    assert!(window.handle_response(Ok(appended(1))));
    window.handle_broken_lane("idle");
    assert!(!window.has_failed(), "nothing was on the lane");
    let deadline = Instant::now();
    for number in 1..4 {
        window.submit(vec![number], deadline, ());
    }
    assert_eq!(sent(&mut window), [1]);
    window.handle_broken_lane("cut");
    assert_eq!(outcomes(&mut window), [None, UNKNOWN, FINAL, FINAL]);
    window.submit(vec![9], deadline, ());
    assert_eq!(sent(&mut window), [] as [u8; 0]);
    assert_eq!(outcomes(&mut window), [FINAL]);
}

#[test]
fn a_sequence_is_sent_again() {
    let mut window = window(Idempotent, 3);
    assert_eq!(sent(&mut window), [0]);
    assert!(window.handle_response(Ok(appended(1))));
    assert_eq!(sent(&mut window), [1, 2]);
    window.handle_broken_lane("cut");
    assert_eq!(sent(&mut window), [1]);
    assert!(!window.handle_response(Err(ClientError::retryable("not leading"))));
    assert_eq!(sent(&mut window), [1]);
    assert!(window.handle_response(Ok(appended(2))));
    assert_eq!(sent(&mut window), [2]);
    assert!(window.handle_response(Ok(appended(3))));
    assert_eq!(outcomes(&mut window), [None, None, None]);
}

#[test]
fn a_refusal_after_a_break_leaves_doubt() {
    let mut window = window(Idempotent, 2);
    assert_eq!(sent(&mut window), [0]);
    window.handle_broken_lane("cut");
    assert_eq!(sent(&mut window), [0]);
    assert!(window.handle_response(Err(ClientError::permanent("unknown producer"))));
    assert_eq!(outcomes(&mut window), [UNKNOWN, FINAL], "the first attempt may have been done");
}

#[test]
fn nothing_in_doubt_changes_its_name() {
    let mut window = window(Idempotent, 3);
    assert_eq!(window.restart_for_new_producer(), None, "nothing was asked");
    assert_eq!(sent(&mut window), [0]);
    assert!(window.handle_response(Ok(appended(1))));
    assert_eq!(sent(&mut window), [1, 2]);
    assert_eq!(window.restart_for_new_producer(), Some(&[1][..]));
    assert_eq!(sent(&mut window), [1]);
    window.handle_broken_lane("cut");
    assert_eq!(sent(&mut window), [1]);
    assert_eq!(window.restart_for_new_producer(), None, "the first attempt may have been done");
    assert!(window.handle_response(Err(ClientError::permanent("unknown producer"))));
    assert_eq!(outcomes(&mut window), [None, UNKNOWN, FINAL], "the last one was never taken");
}

#[test]
fn nothing_is_sent_behind_a_failure() {
    for idempotence in [NotIdempotent, Idempotent] {
        let mut window = window(idempotence, 4);
        assert_eq!(sent(&mut window), [0]);
        assert!(window.handle_response(Ok(appended(1))));
        assert_eq!(window.next_frame(), Some(Bytes::from_static(&[1])));
        assert!(window.handle_response(Err(ClientError::permanent("invalid"))));
        assert_eq!(sent(&mut window), [] as [u8; 0]);
        assert_eq!(outcomes(&mut window), [None, FINAL, FINAL, FINAL]);
        assert!(window.is_empty() && window.has_failed());
        assert!(!window.handle_response(Ok(appended(2))), "nothing was asked");
    }
}

fn timeout() -> ClientError {
    ClientError::timed_out("too late")
}

#[test]
fn time_runs_out() {
    let mut unsent = window(Idempotent, 2);
    unsent.handle_deadline(Some(ClientError::retryable("no leader")), timeout());
    assert_eq!(outcomes(&mut unsent), [RETRYABLE, FINAL]);
    let mut on_its_way = window(NotIdempotent, 2);
    assert_eq!(sent(&mut on_its_way), [0]);
    on_its_way.handle_deadline(None, timeout());
    assert_eq!(outcomes(&mut on_its_way), [UNKNOWN, FINAL]);
    let mut refused = window(Idempotent, 1);
    assert_eq!(sent(&mut refused), [0]);
    assert!(!refused.handle_response(Err(ClientError::retryable("busy"))));
    refused.handle_deadline(Some(ClientError::retryable("busy")), timeout());
    assert_eq!(outcomes(&mut refused), [RETRYABLE], "it was refused, so that there is no doubt");
}

/// Random mixes of events give as many responses as appends.
#[test]
fn every_append_gets_one_response() {
    for seed in 0..2000_u64 {
        let mut state = seed;
        let mut roll = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 33) % 12
        };
        let mut window = Window::new(if seed % 2 == 0 { Idempotent } else { NotIdempotent });
        let mut submitted = 0;
        let mut done = 0;
        let deadline = Instant::now();
        for _ in 0..40 {
            match roll() {
                0..4 => {
                    window.submit(vec![0], deadline, ());
                    submitted += 1;
                }
                4..6 => drop(window.next_frame()),
                6..9 => drop(window.handle_response(Ok(appended(1)))),
                9 if !window.handle_response(Err(ClientError::retryable(""))) => {
                    window.handle_broken_lane("left")
                }
                10 => window.handle_broken_lane("cut"),
                11 if roll() == 0 => window.handle_deadline(None, timeout()),
                _ => {}
            }
            done += outcomes(&mut window).len();
            assert!(done <= submitted, "seed {seed}");
        }
        while !window.is_empty() {
            window.handle_deadline(None, timeout());
        }
        done += outcomes(&mut window).len();
        assert_eq!(done, submitted, "seed {seed}");
    }
}

#[test]
fn a_frame_is_sent_without_a_copy() {
    let mut window = Window::new(Idempotent);
    let frame = vec![7; 100];
    let address = frame.as_ptr();
    window.submit(frame, Instant::now(), ());
    assert_eq!(window.next_frame().unwrap().as_ptr(), address);
}
