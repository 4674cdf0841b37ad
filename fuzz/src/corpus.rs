//! Runs the corpus of every target with any compiler: seeds, and inputs that once failed. The
//! targets that crash a log, and the group coordinator, also get random inputs.
//!
//! These are unit tests, because cargo builds all fuzz targets for an integration test.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use arbitrary::{Arbitrary, Unstructured};

use crate::{
    batch, bundle, compressed, durable, envelope, frame, group_snapshot, groups, image, index,
    kafka_batch, kafka_request, manifest, operations, producers, protobuf, protocol, request, root,
    s2, session, states, streams,
};

fn replay(target: &str, run: impl Fn(&[u8])) {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target);
    let mut inputs = 0;
    for entry in std::fs::read_dir(&directory).expect("every target has a corpus") {
        let path = entry.expect("the corpus can be listed").path();
        println!("{}", path.display());
        run(&std::fs::read(&path).expect("an input can be read"));
        inputs += 1;
    }
    assert!(inputs > 0, "the corpus of {target} is empty");
}

fn replay_as<T: for<'a> Arbitrary<'a>>(target: &str, run: impl Fn(&T)) {
    replay(target, |bytes| {
        if let Ok(case) = T::arbitrary_take_rest(Unstructured::new(bytes)) {
            run(&case);
        }
    });
}

#[test]
fn batch_decode() {
    replay("batch_decode", batch::check);
}

#[test]
fn bundle_expand() {
    replay("bundle_expand", bundle::check);
}

#[test]
fn envelope_decode() {
    replay("envelope_decode", envelope::check);
}

#[test]
fn frame_decode() {
    replay("frame_decode", frame::check);
}

#[test]
fn compressed_decode() {
    replay("compressed_decode", compressed::check);
}

#[test]
fn request_decode() {
    replay("request_decode", request::check);
}

#[test]
fn manifest_decode() {
    replay("manifest_decode", manifest::check);
}

#[test]
fn index_decode() {
    replay("index_decode", index::check);
}

#[test]
fn producers_decode() {
    replay("producers_decode", producers::check);
}

#[test]
fn protobuf_decode() {
    replay("protobuf_decode", protobuf::check);
}

#[test]
fn session_decode() {
    replay("session_decode", session::check);
}

#[test]
fn kafka_request_decode() {
    replay("kafka_request_decode", kafka_request::check);
}

#[test]
fn kafka_batch_decode() {
    replay("kafka_batch_decode", kafka_batch::check);
}

#[test]
fn s2_decode() {
    replay("s2_decode", s2::check);
}

#[test]
fn durable_decode() {
    replay("durable_decode", durable::check);
}

#[test]
fn group_ops() {
    replay("group_ops", groups::check);
}

#[test]
fn group_snapshot_decode() {
    replay("group_snapshot_decode", group_snapshot::check);
}

#[test]
fn root_decode() {
    replay("root_decode", root::check);
}

#[test]
fn streams_decode() {
    replay("streams_decode", streams::check);
}

#[test]
fn recover_image() {
    replay_as("recover_image", image::check);
}

#[test]
fn engine_ops() {
    replay_as("engine_ops", operations::check);
}

#[test]
fn state_ops() {
    replay_as("state_ops", states::check);
}

#[test]
fn protocol_ops() {
    replay_as("protocol_ops", protocol::check);
}

/// Enough for the longest case of each target.
const RANDOM_INPUT_BYTES: usize = 1024;

/// The input of a seed (SplitMix64).
pub(crate) fn random_input(seed: u64) -> Vec<u8> {
    let mut state = seed;
    let words = std::iter::repeat_with(|| {
        state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    });
    words.flat_map(u64::to_le_bytes).take(RANDOM_INPUT_BYTES).collect()
}

/// Runs the seeds in `CAIRNLOG_FUZZ_SEEDS`, and returns those that fail.
pub(crate) fn run_seeds(run: impl Fn(u64)) -> Vec<u64> {
    let seeds = std::env::var("CAIRNLOG_FUZZ_SEEDS").unwrap_or_else(|_| "0..40".to_owned());
    let (start, end) = seeds.split_once("..").expect("the seeds are START..END");
    let number = |text: &str| text.parse::<u64>().expect("a seed is a number");
    let mut failed = Vec::new();
    for seed in number(start)..number(end) {
        if catch_unwind(AssertUnwindSafe(|| run(seed))).is_err() {
            println!("seed {seed} has failed");
            failed.push(seed);
        }
    }
    failed
}

/// Runs the inputs of the seeds, and saves those that fail.
fn run_random<T: for<'a> Arbitrary<'a>>(target: &str, run: impl Fn(&T)) {
    let failed = run_seeds(|seed| {
        let input = random_input(seed);
        run(&T::arbitrary_take_rest(Unstructured::new(&input)).expect("any bytes are a case"));
    });
    let artifacts = Path::new(env!("CARGO_MANIFEST_DIR")).join("artifacts").join(target);
    for seed in &failed {
        std::fs::create_dir_all(&artifacts).expect("the folder can be made");
        std::fs::write(artifacts.join(format!("random-{seed}")), random_input(*seed))
            .expect("it is writable");
    }
    assert!(failed.is_empty(), "the inputs of the seeds {failed:?} are in {}", artifacts.display());
}

#[test]
fn random_engine_ops() {
    run_random("engine_ops", operations::check);
}

#[test]
fn random_state_ops() {
    run_random("state_ops", states::check);
}

#[test]
fn random_group_ops() {
    run_random("group_ops", |bytes: &[u8; RANDOM_INPUT_BYTES]| groups::check(bytes));
}
