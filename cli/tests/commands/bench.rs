//! The answers of `bench` and `doctor`, and that they change no records of others.

use crate::common::{Scratch, append, assert_code, cairnlog, contents, lines_of, stdout_of};
use serde_json::Value;

const SHORT: [&str; 4] = ["--seconds", "2", "--segment-bytes", "1MiB"];

fn bench(scratch: &Scratch, args: &[&str]) -> Value {
    let mut command = cairnlog("bench", &scratch.log());
    let shown = stdout_of(command.args(SHORT).args(["--format", "json"]).args(args));
    serde_json::from_slice(&shown).unwrap()
}

#[test]
#[ignore = "alone: each run needs an append within 2 s"]
fn bench_answers() {
    let scratch = Scratch::new();
    let retain = ["--retain-bytes", "4MiB"];
    for (args, writers, in_flight) in [
        (&[][..], 1, 1),
        (&["--writers", "3", "--record-bytes", "100"], 3, 1),
        (&["--writers", "2", "--in-flight", "16"], 2, 16),
        (&["--ack", "buffered", "--backend", "blocking"], 1, 1),
    ] {
        let response = bench(&scratch, &[&retain[..], args].concat());
        let fields = [
            "appends_per_second",
            "mb_per_second",
            "p50_us",
            "p99_us",
            "p999_us",
            "max_us",
            "writers",
            "in_flight",
            "record_bytes",
            "ack",
            "backend",
        ];
        let object = response.as_object().unwrap();
        assert!(
            object.len() == fields.len() && fields.iter().all(|name| object.contains_key(*name))
        );
        assert_eq!(
            (&response["writers"], &response["in_flight"]),
            (&writers.into(), &in_flight.into())
        );
        assert!(response["appends_per_second"].as_f64().unwrap() > 0.0, "{response}");
        let [p50, p99, max] = ["p50_us", "p99_us", "max_us"].map(|p| response[p].as_f64().unwrap());
        assert!(p50 <= p99 && p99 <= max, "{response}");
        let ack = if args.contains(&"buffered") { "buffered" } else { "local" };
        assert_eq!(response["ack"], ack);
    }
    // The retained bytes, the next segment, spare segments, and their parity.
    let bytes: usize = contents(&scratch.log()).iter().map(|(_, bytes)| bytes.len()).sum();
    assert!(bytes < 11 << 20, "{bytes}");
    stdout_of(&mut cairnlog("verify", &scratch.log()));
}

#[test]
fn bench_drops_nothing_of_others() {
    let scratch = Scratch::new();
    append(&scratch.log(), lines_of(1..20_001));
    let mut command = cairnlog("bench", &scratch.log());
    command.args(["--seconds", "0.1", "--segment-bytes", "64KiB", "--record-bytes", "1000"]);
    let output = command.output().unwrap();
    assert_code(&output, 0);
    assert!(String::from_utf8(output.stderr).unwrap().contains("the benchmark deletes nothing"));
    let kept = stdout_of(cairnlog("read", &scratch.log()).args(["--to", "20001"]));
    assert_eq!(kept, lines_of(1..20_001).as_bytes());
}

/// Also in a log that `bench` has used before.
#[test]
#[ignore = "long"]
fn bench_knows_where_its_own_records_end() {
    let scratch = Scratch::new();
    let bench = || {
        let mut command = cairnlog("bench", &scratch.log());
        command.args(["--seconds", "0.1", "--segment-bytes", "64KiB"]);
        let output = command.output().unwrap();
        assert_code(&output, 0);
        String::from_utf8(output.stderr).unwrap().contains("the benchmark deletes nothing")
    };
    assert!(!bench() && !bench());
    append(&scratch.log(), "another record\n");
    assert!(bench());
}

#[test]
fn doctor_leaves_nothing_behind() {
    let scratch = Scratch::new();
    for path in [scratch.path().to_owned(), scratch.log(), scratch.path().join("a/b/c")] {
        let shown = stdout_of(cairnlog("doctor", &path).args(["--format", "json"]));
        let report: Value = serde_json::from_slice(&shown).unwrap();
        assert_ne!(report["verdict"], "FAIL", "{report}");
        assert!(report["write_sync_us"].as_f64().unwrap() > 0.0);
        assert_eq!(contents(scratch.path()), []);
    }
}
