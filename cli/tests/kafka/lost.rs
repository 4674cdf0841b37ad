//! Consumers at records that a repair has marked as lost.

use super::*;

#[test]
#[ignore = "slow"]
fn a_lost_record_is_an_error_that_clients_show() {
    let scratch = Scratch::new();
    // The test finds records in the files, and damages them beyond repair.
    let flags = [NO_PACKING, ["--parity", "off"]].concat();
    let node = start(&scratch, &flags);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.create("scans", 2, &[]), 0);
    for value in ["first", "<gone 1>", "third", "<gone 3>"] {
        assert_eq!(kafka.produce("scans", 0, &record(value)).0, 0);
    }
    for _ in 0..6 {
        assert_eq!(kafka.produce("scans", 1, &record(&"x".repeat(900_000))).0, 0);
    }
    node.stop();
    let files = contents(&scratch.log());
    assert!(files.iter().any(|(path, _)| path.extension().is_some_and(|name| name == "streams")));
    for (path, bytes) in files {
        for offset in (0..bytes.len()).filter(|at| bytes[*at..].starts_with(b"<gone")) {
            let file = std::fs::File::options().write(true).open(&path).unwrap();
            file.write_all_at(b"?", offset as u64).unwrap();
        }
    }
    feed(cairnlog("repair", &scratch.log()).args(["--confirm", "--alone"]), b"");

    let node = start(&scratch, &flags);
    let mut kafka = Connection::to(&node);
    let results = [0, 1, 2, 3, 4].map(|offset| {
        let partition = kafka.fetch(fetch_request("scans", &[offset], 1 << 20)).remove(0);
        (partition.error_code, records_in(&partition).len())
    });
    let lost = (Error::CorruptMessage.code(), 0);
    assert_eq!(results, [(0, 1), lost, (0, 1), lost, (0, 0)]);
    node.wait_for_log(&["scans", "move the reader to offset 2"]);
}
