//! Readers of the whole log at gaps.

use std::fs;
use std::path::Path;

use cairnlog_engine::streams::StreamAppend;
use cairnlog_engine::{LogReader, Lsn};
use cairnlog_replication::{Client, ClientConfig, ClientError, ErrorKind, ReadOptions};
use tokio::runtime::Runtime;

use super::{compact, gaps_in, lsns_of, open, write_log, write_streams};
use crate::common::serving::{Node, serve, serve_directory};
use crate::common::{Running, SEGMENT, Scratch, assert_code, bare, cairnlog, contents, feed};

/// What a reader of the library has returned.
#[derive(Debug, Default, PartialEq)]
struct Read {
    lsns: Vec<u64>,
    skipped_records: u64,
    error: Option<ErrorKind>,
}

fn connect(runtime: &Runtime, nodes: &[&Node]) -> Client {
    let config = ClientConfig::new(nodes.iter().map(|node| node.quic.clone()));
    runtime.block_on(Client::connect(config)).unwrap()
}

fn read(runtime: &Runtime, client: &Client, options: ReadOptions) -> Read {
    runtime.block_on(async {
        let mut reader = client.read(options).await.unwrap();
        let mut read = Read::default();
        while read.error.is_none() {
            match reader.next_record().await {
                Ok(Some(record)) => read.lsns.push(record.lsn.get()),
                Ok(None) => break,
                Err(error @ ClientError::Removed { .. }) => read.error = Some(error.kind()),
                Err(error) => panic!("{error}"),
            }
        }
        read.skipped_records = reader.skipped_records();
        read
    })
}

fn range(start: u64, end: u64) -> ReadOptions {
    ReadOptions::default().with_from(Lsn::new(start)).with_to(Lsn::new(end))
}

fn removed(start: u64, end: u64) -> Option<ErrorKind> {
    Some(ErrorKind::Removed(Lsn::new(start)..Lsn::new(end)))
}

/// Keeps a server from dropping the dead segments at the start of a log, and returns that start.
fn hold_start(directory: &Path) -> Lsn {
    let log = open(directory);
    log.append_all(&[StreamAppend::to_log().committing("holder", Lsn::FIRST.get())]).unwrap();
    log.close().unwrap();
    LogReader::open(directory).unwrap().range().start
}

#[test]
fn the_command_skips_gaps_and_counts_their_records() {
    let scratch = Scratch::new();
    write_log(&scratch.log());
    let before = lsns_of(&mut cairnlog("read", &scratch.log()));
    compact(&scratch.log());
    let lsns = lsns_of(&mut cairnlog("read", &scratch.log()));
    // A range that ends in a gap.
    let end = *before.last().unwrap();
    let kept: Vec<u64> = lsns.into_iter().filter(|lsn| *lsn < end).collect();
    assert_eq!(kept.len(), 2 + 1 + super::KEPT_RECORDS, "plain records, a create, and a stream");
    let message = format!("skipped {} records that compaction", end - 1 - kept.len() as u64);

    let node = serve(&scratch, &[]);
    for place in [["--dir", scratch.log().to_str().unwrap()], ["--server", &node.quic]] {
        let read = || {
            let mut read = bare("read");
            read.args(place).args(["--to", &end.to_string()]);
            read
        };
        assert_eq!(lsns_of(&mut read()), kept, "{place:?}");
        assert_eq!(lsns_of(read().arg("--follow")), kept, "{place:?}");
        assert_eq!(lsns_of(read().args(["--count", "7"])), kept[..7], "{place:?}");
        assert_eq!(lsns_of(read().args(["--from", "9"])), kept[2..], "{place:?}");
        assert_eq!(lsns_of(read().args(["--since", "2001-01-01"])), kept, "{place:?}");
        let output = read().output().unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains(&message), "{output:?}");
    }
    node.stop();
}

#[test]
fn a_follower_passes_the_gaps_and_gets_new_records() {
    let scratch = Scratch::new();
    write_streams(&scratch.log());
    compact(&scratch.log());
    let node = serve(&scratch, &[]);
    let places = [["--dir".into(), scratch.log()], ["--server".into(), node.quic.clone().into()]];
    let mut followers = places.map(|place| Running::start(bare("read --follow").args(place)));
    assert_code(&feed(bare("append").args(["--server", &node.quic]), b"new\n"), 0);
    for follower in &mut followers {
        let lines = std::iter::repeat_with(|| follower.read_line());
        let old = lines.take_while(|line| !line.is_empty() && !line.starts_with("new"));
        assert_eq!(old.filter(|line| line.starts_with("kept ")).count(), super::KEPT_RECORDS);
        assert!(follower.child.try_wait().unwrap().is_none(), "the follower has ended");
    }
    node.stop();
}

#[test]
fn a_client_fails_at_a_gap_unless_it_skips() {
    let scratch = Scratch::new();
    write_streams(&scratch.log());
    compact(&scratch.log());
    let start = hold_start(&scratch.log()).get();
    let lsns = lsns_of(&mut cairnlog("read", &scratch.log()));
    let mut gaps = gaps_in(&lsns);
    gaps[0].start = start;
    let node = serve(&scratch, &[]);
    let runtime = Runtime::new().unwrap();
    let client = connect(&runtime, &[&node]);
    let read = |options| read(&runtime, &client, options);

    assert_eq!(read(ReadOptions::default()).error, removed(start, lsns[0]));
    for gap in &gaps[1..] {
        let expected = Read {
            lsns: vec![gap.start - 1],
            skipped_records: 0,
            error: removed(gap.start, gap.end),
        };
        assert_eq!(read(range(gap.start - 1, gap.end + 1)), expected);
        assert_eq!(read(range(gap.start - 1, gap.start)).error, None);
        assert_eq!(read(range(gap.start - 1, gap.end).with_count(1)).error, None);
        let inside = range(gap.end - 1, gap.end).with_follow(true);
        assert_eq!(read(inside.clone()).error, removed(gap.end - 1, gap.end));
        assert_eq!(read(inside.with_skip_removed(true)).skipped_records, 1);
    }

    let end = lsns.last().unwrap() + 1;
    let skipped_records = gaps.iter().map(|gap| gap.end - gap.start).sum();
    let all = read(ReadOptions::default().with_to(Lsn::new(end)).with_skip_removed(true));
    assert_eq!(all, Read { lsns: lsns.clone(), skipped_records, error: None });
    node.stop();
}

#[test]
fn a_search_by_time_does_not_skip_a_gap() {
    let scratch = Scratch::new();
    write_streams(&scratch.log());
    compact(&scratch.log());
    let start = hold_start(&scratch.log());
    let reader = LogReader::open(scratch.log()).unwrap();
    let records = reader.iter(..).unwrap().skipping_removed().map(Result::unwrap);
    let records: Vec<(Lsn, u64)> = records.map(|record| (record.lsn, record.time_ms)).collect();
    drop(reader);
    let node = serve(&scratch, &[]);
    let runtime = Runtime::new().unwrap();
    let client = connect(&runtime, &[&node]);

    assert!(records[0].0 > start, "the log begins with a gap");
    for &(_, time_ms) in &records {
        let last_older = records.iter().rfind(|(_, other_ms)| *other_ms < time_ms);
        let expected = last_older.map_or(start, |(lsn, _)| lsn.next());
        assert_eq!(runtime.block_on(client.lsn_at_time(time_ms)), Ok(expected));
    }
    node.stop();
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for (name, bytes) in contents(from) {
        fs::write(to.join(name.file_name().unwrap()), bytes).unwrap();
    }
}

#[test]
fn a_client_gets_removed_records_from_a_node_that_still_has_them() {
    let scratch = Scratch::new();
    let twin = scratch.path().join("twin");
    write_log(&scratch.log());
    copy(&scratch.log(), &twin);
    let lsns = lsns_of(&mut cairnlog("read", &twin));
    compact(&scratch.log());

    let compacted = serve(&scratch, &[]);
    let whole = serve_directory(&twin, &["--undo-seconds", "86400"]);
    let runtime = Runtime::new().unwrap();
    let client = connect(&runtime, &[&compacted, &whole]);
    // Each reader begins at a random server.
    for _ in 0..12 {
        let read = read(&runtime, &client, range(1, lsns.last().unwrap() + 1));
        assert_eq!(read, Read { lsns: lsns.clone(), ..Read::default() });
    }
}

#[test]
fn a_producer_resumes_after_compaction() {
    let scratch = Scratch::new();
    let append = |lines: &[u8]| {
        let mut append = cairnlog("append", &scratch.log());
        append.args(SEGMENT).args(["--producer", "import", "--print-lsn"]);
        let output = feed(&mut append, lines);
        assert_code(&output, 0);
        String::from_utf8(output.stdout).unwrap()
    };
    assert_eq!(append(b"a\nb\n"), "1\n2\n");
    write_streams(&scratch.log());
    compact(&scratch.log());

    let printed = append(b"a\nb\nc\n");
    let last = *lsns_of(&mut cairnlog("read", &scratch.log())).last().unwrap();
    assert_eq!(printed, format!("1\n2\n{last}\n"));
}
