//! A Kafka client that sends exactly one request for each call, about one topic. It uses versions
//! without tagged fields.

use std::io::{BufReader, Read, Write};
use std::net::TcpStream;
use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use cairnlog_benches::Result;
use cairnlog_datadir::wall_clock::now_ms;
use prost::encoding::encode_varint;

use crate::http::connect;
use crate::records::Random;

/// The producer id of a producer that is not idempotent.
pub(crate) const NO_PRODUCER: i64 = -1;
/// The times by which `ListOffsets` asks for the ends of a partition.
pub(crate) const EARLIEST: i64 = -2;
pub(crate) const LATEST: i64 = -1;
const TIMEOUT_MS: i32 = 120_000;

struct Api {
    key: i16,
    version: i16,
}

const PRODUCE: Api = Api { key: 0, version: 3 };
const FETCH: Api = Api { key: 1, version: 4 };
const LIST_OFFSETS: Api = Api { key: 2, version: 1 };
const METADATA: Api = Api { key: 3, version: 1 };
const OFFSET_COMMIT: Api = Api { key: 8, version: 2 };
const CREATE_TOPICS: Api = Api { key: 19, version: 2 };
const INIT_PRODUCER_ID: Api = Api { key: 22, version: 0 };

/// The next offset of a consumer in a partition.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Position {
    partition: i32,
    pub(crate) offset: u64,
}

pub(crate) struct Kafka {
    socket: BufReader<TcpStream>,
    topic: String,
}

impl Kafka {
    pub(crate) fn connect(port: u16, topic: &str) -> Result<Kafka> {
        Ok(Kafka { socket: connect(port)?, topic: topic.to_owned() })
    }

    pub(crate) fn create_topic(&mut self, partitions: i32) -> Result<()> {
        let mut request = Vec::new();
        self.put_topic(&mut request, usize::try_from(partitions)?)?;
        request.put_i16(1); // replicas
        request.put_i32(0); // assignments
        request.put_i32(0); // settings
        request.put_i32(TIMEOUT_MS);
        request.put_u8(0); // validate only
        let mut response = self.call(CREATE_TOPICS, &request)?;
        take(&mut response, 10 + self.topic.len())?; // throttle time, topic
        check_code(&mut response)
    }

    pub(crate) fn metadata(&mut self) -> Result<()> {
        let mut request = Vec::new();
        request.put_i32(1);
        put_text(&mut request, &self.topic)?;
        let mut response = self.call(METADATA, &request)?;
        take(&mut response, 8)?; // one broker, its id
        let host_bytes = usize::from(response.try_get_u16()?);
        take(&mut response, host_bytes + 14)?; // port, no rack, controller, one topic
        check_code(&mut response)
    }

    pub(crate) fn new_producer(&mut self) -> Result<i64> {
        let mut request = Vec::new();
        request.put_i16(-1); // no transaction
        request.put_i32(TIMEOUT_MS);
        let mut response = self.call(INIT_PRODUCER_ID, &request)?;
        take(&mut response, 4)?; // throttle time
        check_code(&mut response)?;
        Ok(response.try_get_i64()?)
    }

    /// Appends a record to each partition. An idempotent producer can do so once.
    pub(crate) fn produce(
        &mut self,
        partitions: Range<i32>,
        producer: i64,
        random: &mut Random,
    ) -> Result<()> {
        let mut request = Vec::new();
        request.put_i16(-1); // no transaction
        request.put_i16(-1); // acks=all
        request.put_i32(TIMEOUT_MS);
        self.put_topic(&mut request, partitions.len())?;
        for partition in partitions.clone() {
            request.put_i32(partition);
            put_sized(&mut request, &encode_batch(&random.record(), producer)?)?;
        }
        let mut response = self.call(PRODUCE, &request)?;
        self.skip_topic(&mut response)?;
        for partition in partitions {
            check_partition(&mut response, partition)?;
            take(&mut response, 16)?; // offset, time
        }
        Ok(())
    }

    pub(crate) fn positions(&mut self, partitions: Range<i32>, time: i64) -> Result<Vec<Position>> {
        let mut request = Vec::new();
        request.put_i32(-1); // no replica
        self.put_topic(&mut request, partitions.len())?;
        for partition in partitions.clone() {
            request.put_i32(partition);
            request.put_i64(time);
        }
        let mut response = self.call(LIST_OFFSETS, &request)?;
        self.skip_topic(&mut response)?;
        let mut positions = Vec::new();
        for partition in partitions {
            check_partition(&mut response, partition)?;
            take(&mut response, 8)?; // time
            positions.push(Position { partition, offset: response.try_get_u64()? });
        }
        Ok(positions)
    }

    pub(crate) fn commit(&mut self, group: &str, positions: &[Position]) -> Result<()> {
        let mut request = Vec::new();
        put_text(&mut request, group)?;
        request.put_i32(-1); // no generation
        put_text(&mut request, "")?; // no member
        request.put_i64(-1); // default retention
        self.put_topic(&mut request, positions.len())?;
        for position in positions {
            request.put_i32(position.partition);
            request.put_u64(position.offset);
            put_text(&mut request, "")?; // no metadata
        }
        let mut response = self.call(OFFSET_COMMIT, &request)?;
        self.skip_topic(&mut response)?;
        positions.iter().try_for_each(|position| check_partition(&mut response, position.partition))
    }

    /// Fetches with the default limits of librdkafka, but does not wait. Advances the positions,
    /// and returns the number of records.
    pub(crate) fn fetch(&mut self, positions: &mut [Position]) -> Result<u64> {
        let mut request = Vec::new();
        request.put_i32(-1); // no replica
        request.put_i32(0); // wait
        request.put_i32(1); // least bytes
        request.put_i32(50 << 20);
        request.put_u8(0); // isolation
        self.put_topic(&mut request, positions.len())?;
        for position in &*positions {
            request.put_i32(position.partition);
            request.put_u64(position.offset);
            request.put_i32(1 << 20);
        }
        let mut response = self.call(FETCH, &request)?;
        take(&mut response, 4)?; // throttle time
        self.skip_topic(&mut response)?;
        let mut records = 0;
        for position in positions {
            check_partition(&mut response, position.partition)?;
            take(&mut response, 20)?; // two end offsets, no aborted transactions
            let mut batches = take_sized(&mut response)?;
            while batches.has_remaining() {
                let first_offset = batches.try_get_u64()?;
                let mut batch = take_sized(&mut batches)?;
                take(&mut batch, 11)?; // epoch, version, checksum, attributes
                let count = u64::from(batch.try_get_u32()?) + 1;
                position.offset = first_offset + count;
                records += count;
            }
        }
        Ok(records)
    }

    /// Fetches until at least `count` records have arrived. Returns their number.
    pub(crate) fn consume(&mut self, positions: &mut [Position], count: u64) -> Result<u64> {
        let mut records = 0;
        // A Fetch that does not wait can be empty on a busy machine.
        for _ in 0..10_000 {
            records += self.fetch(positions)?;
            if records >= count {
                return Ok(records);
            }
        }
        Err(format!("{} has delivered {records} of {count} records", self.topic).into())
    }

    fn call(&mut self, api: Api, body: &[u8]) -> Result<Bytes> {
        let mut request = Vec::new();
        request.put_i16(api.key);
        request.put_i16(api.version);
        request.put_i32(0); // correlation id
        put_text(&mut request, "aged")?;
        request.put_slice(body);
        let mut frame = Vec::new();
        put_sized(&mut frame, &request)?;
        self.socket.get_mut().write_all(&frame)?;

        let mut length = [0; 4];
        self.socket.read_exact(&mut length)?;
        let mut response = Vec::new();
        (&mut self.socket).take(length.as_slice().get_u32().into()).read_to_end(&mut response)?;
        let mut response = Bytes::from(response);
        take(&mut response, 4)?; // correlation id
        Ok(response)
    }

    /// Begins a list of one topic, up to the number of its partitions.
    fn put_topic(&self, request: &mut Vec<u8>, partitions: usize) -> Result<()> {
        request.put_i32(1);
        put_text(request, &self.topic)?;
        request.put_i32(partitions.try_into()?);
        Ok(())
    }

    /// Skips what [`Kafka::put_topic`] writes.
    fn skip_topic(&self, response: &mut Bytes) -> Result<()> {
        take(response, 10 + self.topic.len()).map(drop)
    }
}

/// A batch of one record. Lengths in a record are doubled, because their lowest bit is the sign.
fn encode_batch(value: &str, producer: i64) -> Result<Vec<u8>> {
    let mut record = vec![0, 0, 0, 1]; // attributes, time, offset, no key
    encode_varint(2 * value.len() as u64, &mut record);
    record.put_slice(value.as_bytes());
    record.put_u8(0); // headers

    let time_ms = now_ms();
    let first_number = if producer == NO_PRODUCER { -1 } else { 0 };
    let mut checked = vec![0; 6]; // attributes, last offset
    checked.put_u64(time_ms);
    checked.put_u64(time_ms);
    checked.put_i64(producer);
    checked.put_i16(first_number); // epoch
    checked.put_i32(first_number.into()); // sequence
    checked.put_i32(1); // records
    encode_varint(2 * record.len() as u64, &mut checked);
    checked.put_slice(&record);

    let mut content = Vec::new();
    content.put_i32(-1); // no leader epoch
    content.put_u8(2); // version
    content.put_u32(crc32c::crc32c(&checked));
    content.put_slice(&checked);
    let mut batch = vec![0; 8]; // first offset
    put_sized(&mut batch, &content)?;
    Ok(batch)
}

fn put_text(request: &mut Vec<u8>, text: &str) -> Result<()> {
    request.put_i16(text.len().try_into()?);
    request.put_slice(text.as_bytes());
    Ok(())
}

fn put_sized(request: &mut Vec<u8>, bytes: &[u8]) -> Result<()> {
    request.put_i32(bytes.len().try_into()?);
    request.put_slice(bytes);
    Ok(())
}

fn take(response: &mut Bytes, length: usize) -> Result<Bytes> {
    if length > response.len() {
        return Err("a Kafka response is too short".into());
    }
    Ok(response.split_to(length))
}

fn take_sized(response: &mut Bytes) -> Result<Bytes> {
    // -1 stands for null.
    let length = usize::try_from(response.try_get_i32()?).unwrap_or(0);
    take(response, length)
}

fn check_partition(response: &mut Bytes, partition: i32) -> Result<()> {
    if response.try_get_i32()? != partition {
        return Err(format!("a Kafka response lacks partition {partition}").into());
    }
    check_code(response)
}

fn check_code(response: &mut Bytes) -> Result<()> {
    match response.try_get_i16()? {
        0 => Ok(()),
        code => Err(format!("a Kafka request has failed with error {code}").into()),
    }
}
