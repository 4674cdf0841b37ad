//! Restores that cannot give what the user has asked for, and restores into smaller segments.

use super::{back_up, object, read, refusal, restore, serve_command, text_of};
use crate::common::serving::{serve_short_segments, text};
use crate::common::{Scratch, append, cairnlog, feed, lines_of, stdout_of};

#[test]
fn a_time_before_the_first_record_is_refused() {
    let scratch = Scratch::new();
    let url = &*scratch.path().join("backup");
    append(&scratch.log(), "first\n");
    back_up(&mut cairnlog("backup", &scratch.log()), url);
    let first_ms = object(&mut cairnlog("read", &scratch.log()), 0)["time_ms"].as_i64().unwrap();
    let time = |ms| chrono::DateTime::from_timestamp_millis(ms).unwrap().to_rfc3339();
    let restored = scratch.path().join("restored");
    for early_ms in [first_ms - 86_400_000, first_ms] {
        let said = refusal(restore(&restored, url).args(["--to-time", &time(early_ms)]), 1);
        assert!(said.contains("Its first record was appended at 20"), "{said}");
        assert!(!restored.exists());
    }
    stdout_of(restore(&restored, url).args(["--to-time", &time(first_ms + 1)]));
    assert_eq!(read(&restored), "first\n");
}

#[test]
fn an_unfinished_restore_is_named() {
    let scratch = Scratch::new();
    let url = &*scratch.path().join("backup");
    append(&scratch.log(), lines_of(1..30_001));
    back_up(&mut cairnlog("backup", &scratch.log()), url);
    let objects = std::fs::read_dir(url.join("segments")).unwrap();
    let first = objects.map(|object| object.unwrap().path()).min().unwrap();
    let aside = scratch.path().join("aside");
    std::fs::rename(&first, &aside).unwrap();
    let restored = scratch.path().join("restored");
    refusal(&mut restore(&restored, url), 1);
    for mut command in [cairnlog("read", &restored), serve_command(&restored)] {
        let said = text_of(&command.output().unwrap().stderr);
        assert!(said.contains("a restore into this directory is unfinished"), "{said}");
    }

    std::fs::rename(&aside, &first).unwrap();
    stdout_of(&mut restore(&restored, url));
    assert_eq!(read(&restored), lines_of(1..30_001));
}

#[test]
fn a_stream_is_copied_into_small_segments_or_not_at_all() {
    let scratch = Scratch::new();
    let url = &*scratch.path().join("backup");
    let short: String = (0..3000).map(|number| format!("{number:0200}\n")).collect();
    let with_long = lines_of(0..10) + &"x".repeat(100_000) + "\n";
    for (stream, records) in [("short", &short), ("long", &with_long)] {
        let mut command = cairnlog("append", &scratch.log());
        command.args(["--segment-bytes", "2MiB", "--stream", stream, "--create"]);
        text(feed(&mut command, records.as_bytes()));
    }
    back_up(&mut cairnlog("backup", &scratch.log()), url);
    // The long record fits into no segment of this server.
    let node = serve_short_segments(&scratch.path().join("small"), &[]);
    let copy = |stream: &str| {
        let mut command = restore(&scratch.path().join("restored"), url);
        command.args(["--server", &node.quic, "--stream", stream, "--as", stream]);
        command
    };
    stdout_of(&mut copy("short"));
    assert_eq!(text_of(&stdout_of(node.client("read").args(["--stream", "short"]))), short);

    let said = refusal(&mut copy("long"), 2);
    assert!(said.contains("over the limit") && said.contains("was not copied"), "{said}");
    let listed = text_of(&stdout_of(&mut node.client("stream list")));
    assert!(listed.starts_with("short ") && listed.lines().count() == 1, "{listed}");
    node.stop();
}
