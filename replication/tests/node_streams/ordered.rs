//! The options of `OrderedWriter` for clients that name a stream, and number their batches.

use cairnlog_replication::frontend::{MemoryBudget, OrderedWriter, Piece};
use cairnlog_replication::{Ack, ProducerBatch, StreamAppend, StreamSettings};

use super::{create, describe, texts};
use crate::common::clocked::clocked_tests;
use crate::common::{electing, start_cluster};

clocked_tests!(a_writer_outlives_a_refusal_and_its_stream);

async fn piece(text: &str, number: u32) -> Piece {
    let append = StreamAppend::to("a").record(text);
    let piece = Piece::with_records_of(&append, &MemoryBudget::new(1 << 20)).await.unwrap();
    piece.with_batch(Some(ProducerBatch::new(7, 0, number, 1)))
}

async fn a_writer_outlives_a_refusal_and_its_stream() {
    let folder = tempfile::tempdir().unwrap();
    let servers = start_cluster(&electing(folder.path(), 3)).await;
    let streams = servers[0].streams();
    create(&streams, "a", StreamSettings::default()).await;
    let writer = OrderedWriter::new(&streams, &describe(&streams, "a").await, Ack::Quorum);
    let mut writer = writer.following_name().outliving_refusals();
    streams.append(&[StreamAppend::to("a").deleting()], Ack::Quorum).await.unwrap();
    create(&streams, "a", StreamSettings::default()).await;

    // A retry, and a batch after a gap.
    for (text, number) in [("first", 0), ("first", 0), ("early", 5), ("second", 1)] {
        writer.push(piece(text, number).await);
    }
    let mut offsets = Vec::new();
    while !writer.is_idle() {
        match writer.next_receipts().await {
            Ok(receipts) => offsets.extend(receipts.iter().map(|one| Some(one.sequences.start))),
            Err(_) => offsets.push(None),
        }
    }
    assert_eq!(offsets, [Some(0), Some(0), None, Some(1)]);
    assert_eq!(texts(&streams, &describe(&streams, "a").await).await, ["first", "second"]);
}
