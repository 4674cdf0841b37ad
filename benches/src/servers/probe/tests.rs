//! Checks that the probe does the work that it claims.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use cairnlog_benches::Result;
use cairnlog_benches::load::record_of;
use cairnlog_benches::scratch::ScratchDir;
use tokio::sync::{mpsc, watch};

use super::disk::Disk;
use super::{client, link, node};
use crate::workload::LOADED;

const FOLLOWERS: [&str; 2] = ["first", "second"];

#[test]
fn one_node_is_no_quorum() {
    assert_eq!(node::durable_on_two([0, 8192, 0]), 0);
    assert_eq!(node::durable_on_two([4096, 0, 8192]), 4096);
}

#[tokio::test]
async fn both_followers_have_the_records_if_the_disk_of_the_leader_stalls() -> Result<()> {
    let dir =
        ScratchDir::new(std::env::temp_dir(), &format!("cairnlog-probe-{}", std::process::id()))?;
    let mut ports = [0; 2];
    for (port, name) in ports.iter_mut().zip(FOLLOWERS) {
        let endpoint = link::bind(0)?;
        *port = endpoint.local_addr()?.port();
        tokio::spawn(node::follow(endpoint, Disk::create(&dir.path().join(name))?));
    }
    let (batches, _never_written) = mpsc::channel(1 << 20);
    let (_never_durable, durable) = watch::channel(0);
    let endpoint = link::bind(0)?;
    let port = endpoint.local_addr()?.port();
    tokio::spawn(node::lead(endpoint, Disk { batches, durable }, ports));

    client::load(port, LOADED, Duration::from_millis(50)).await?;
    for name in FOLLOWERS {
        let mut record = vec![0_u8; LOADED.record_bytes];
        let file = File::open(dir.path().join(name))?;
        file.read_exact_at(&mut record, u64::try_from(node::HEADER_BYTES)?)?;
        assert_eq!(record, record_of(LOADED.record_bytes));
    }
    Ok(())
}
