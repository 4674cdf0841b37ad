//! A transactional producer that sends one request at a time, and a `read_committed` reader.
//!
//! A method that returns an error code makes one attempt. The others expect success.

use std::collections::BTreeMap;

use bytes::Bytes;
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::txn_offset_commit_request::{
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, EndTxnRequest, InitProducerIdRequest,
    ProduceRequest, TxnOffsetCommitRequest,
};
use kafka_protocol::records::Record;

use crate::common::serving::{Node, eventually};
use crate::kafka::client::{
    Connection, batch_of, fetch_request, produce_request, record, records_in, text, topic,
};

/// No test runs this long.
pub(crate) const HOUR_MS: i32 = 3_600_000;

pub(crate) struct Producer {
    pub(crate) kafka: Connection,
    pub(crate) id: String,
    pub(crate) producer_id: i64,
    pub(crate) epoch: i16,
    /// The next sequence for each topic and partition.
    sequences: BTreeMap<(String, i32), i32>,
}

pub(crate) fn init_request(id: &str, timeout_ms: i32) -> InitProducerIdRequest {
    InitProducerIdRequest::default()
        .with_transactional_id(Some(text(id).into()))
        .with_transaction_timeout_ms(timeout_ms)
}

impl Producer {
    /// Retries until `node`, which must lead log 1, accepts the id.
    pub(crate) fn init(node: &Node, id: &str) -> Producer {
        eventually("a transactional producer", || {
            Producer::try_init(Connection::to(node), id, HOUR_MS).map_err(|code| code.to_string())
        })
    }

    pub(crate) fn try_init(
        mut kafka: Connection,
        id: &str,
        timeout_ms: i32,
    ) -> Result<Producer, i16> {
        let response = kafka.call(4, init_request(id, timeout_ms));
        if response.error_code != 0 {
            return Err(response.error_code);
        }
        Ok(Producer {
            kafka,
            id: id.to_owned(),
            producer_id: response.producer_id.0,
            epoch: response.producer_epoch,
            sequences: BTreeMap::new(),
        })
    }

    pub(crate) fn reconnect(&mut self, node: &Node) {
        self.kafka = Connection::to(node);
    }

    /// Adds the partition to the transaction, sends one record, and returns its offset.
    pub(crate) fn send(
        &mut self,
        name: &str,
        partition: i32,
        key: Option<&str>,
        value: &str,
    ) -> i64 {
        assert_eq!(self.try_add(name, partition), 0);
        self.try_produce(name, partition, key, value).unwrap()
    }

    /// Adds an offset of the group to the transaction.
    pub(crate) fn stage(&mut self, group: &str, name: &str, partition: i32, offset: i64) {
        assert_eq!(self.try_add_group(group), 0);
        assert_eq!(self.try_stage(self.stage_request(group, name, partition, offset)), 0);
    }

    pub(crate) fn commit(&mut self) {
        assert_eq!(self.try_commit(), 0);
    }

    pub(crate) fn abort(&mut self) {
        assert_eq!(self.try_abort(), 0);
    }

    pub(crate) fn try_commit(&mut self) -> i16 {
        self.kafka.call(3, self.commit_request()).error_code
    }

    pub(crate) fn try_abort(&mut self) -> i16 {
        self.kafka.call(3, self.commit_request().with_committed(false)).error_code
    }

    pub(crate) fn try_add(&mut self, name: &str, partition: i32) -> i16 {
        let response = self.kafka.call(3, self.add_request(name, &[partition]));
        response.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code
    }

    pub(crate) fn try_add_group(&mut self, group: &str) -> i16 {
        self.kafka.call(3, self.add_group_request(group)).error_code
    }

    pub(crate) fn add_group_request(&self, group: &str) -> AddOffsetsToTxnRequest {
        AddOffsetsToTxnRequest::default()
            .with_transactional_id(text(&self.id).into())
            .with_producer_id(self.producer_id.into())
            .with_producer_epoch(self.epoch)
            .with_group_id(text(group).into())
    }

    /// Sends a record without adding its partition. Returns its offset.
    pub(crate) fn try_produce(
        &mut self,
        name: &str,
        partition: i32,
        key: Option<&str>,
        value: &str,
    ) -> Result<i64, i16> {
        self.kafka.send(9, &[self.produce_request(name, partition, key, value)]);
        let (code, offset) = self.kafka.produced().expect("a response");
        if code != 0 {
            return Err(code);
        }
        *self.sequences.entry((name.to_owned(), partition)).or_default() += 1;
        Ok(offset)
    }

    pub(crate) fn try_stage(&mut self, request: TxnOffsetCommitRequest) -> i16 {
        self.kafka.call(3, request).topics[0].partitions[0].error_code
    }

    pub(crate) fn add_request(&self, name: &str, partitions: &[i32]) -> AddPartitionsToTxnRequest {
        let added = AddPartitionsToTxnTopic::default().with_name(topic(name));
        AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(text(&self.id).into())
            .with_v3_and_below_producer_id(self.producer_id.into())
            .with_v3_and_below_producer_epoch(self.epoch)
            .with_v3_and_below_topics(vec![added.with_partitions(partitions.to_vec())])
    }

    /// A request with the partition's next sequence.
    pub(crate) fn produce_request(
        &self,
        name: &str,
        partition: i32,
        key: Option<&str>,
        value: &str,
    ) -> ProduceRequest {
        let record = Record {
            transactional: true,
            producer_id: self.producer_id,
            producer_epoch: self.epoch,
            sequence: self.sequences.get(&(name.to_owned(), partition)).copied().unwrap_or(0),
            key: key.map(|key| Bytes::from(key.to_owned())),
            ..record(value)
        };
        produce_request(name, partition, batch_of(&record))
            .with_transactional_id(Some(text(&self.id).into()))
    }

    /// A request that names no member.
    pub(crate) fn stage_request(
        &self,
        group: &str,
        name: &str,
        partition: i32,
        offset: i64,
    ) -> TxnOffsetCommitRequest {
        let partition = TxnOffsetCommitRequestPartition::default()
            .with_partition_index(partition)
            .with_committed_offset(offset);
        let offsets = TxnOffsetCommitRequestTopic::default().with_name(topic(name));
        TxnOffsetCommitRequest::default()
            .with_transactional_id(text(&self.id).into())
            .with_group_id(text(group).into())
            .with_producer_id(self.producer_id.into())
            .with_producer_epoch(self.epoch)
            .with_topics(vec![offsets.with_partitions(vec![partition])])
    }

    pub(crate) fn commit_request(&self) -> EndTxnRequest {
        EndTxnRequest::default()
            .with_transactional_id(text(&self.id).into())
            .with_producer_id(self.producer_id.into())
            .with_producer_epoch(self.epoch)
            .with_committed(true)
    }
}

/// The values that a `read_committed` consumer gets from offset 0 up to the stable end.
pub(crate) fn read_committed(node: &Node, name: &str, partition: i32) -> Vec<String> {
    let mut kafka = Connection::to(node);
    let mut values = Vec::new();
    let mut next = 0;
    loop {
        let mut request = fetch_request(name, &[next], 1 << 20).with_isolation_level(1);
        request.topics[0].partitions[0].partition = partition;
        let stable_end = eventually("records or the stable end", || {
            let found = kafka.fetch(request.clone()).remove(0);
            let is_empty = found.records.as_ref().is_none_or(Bytes::is_empty);
            if found.error_code != 0 || (is_empty && next < found.last_stable_offset) {
                return Err(format!("{found:?}"));
            }
            for record in records_in(&found) {
                if !record.control {
                    values
                        .push(String::from_utf8(record.value.unwrap_or_default().into()).unwrap());
                }
                next = record.offset + 1;
            }
            Ok(found.last_stable_offset)
        });
        if next >= stable_end {
            return values;
        }
    }
}
