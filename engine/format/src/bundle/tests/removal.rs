//! Removing records from one bundle.

use super::*;

/// Removes records, checks the others against `wanted`, and returns the new bundle.
fn remove(stored: &[u8], stays: &[bool], wanted: &[Vec<u8>]) -> Vec<u8> {
    let new = Bundle::decode(stored).unwrap().keep_only(stays).unwrap();
    let bundle = Bundle::decode(&new).unwrap();
    let mut expected = Vec::new();
    for (record, stays) in wanted.iter().zip(stays) {
        let removed = RecordPlace::REMOVED.prefix();
        expected.extend_from_slice(if *stays { record } else { &removed });
    }
    assert!(bundle.expand().unwrap().bytes == expected, "a kept record has changed");
    new
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn a_removal_keeps_the_other_records(
        records in any_records(),
        previous in any_previous(),
        choices: [u32; 3],
    ) {
        let wanted = of_level_9(&records, previous);
        let mut stored = stored(&bundle_of(&records, BundleCodec::Zstd).unwrap(), previous);
        let mut stays = vec![true; records.len()];
        for choice in choices {
            for (index, stays) in stays.iter_mut().enumerate() {
                *stays &= choice >> index & 1 == 1;
            }
            if stays.contains(&false) {
                stored = remove(&stored, &stays, &wanted);
                prop_assert_eq!(&Bundle::decode(&stored).unwrap().kept_records().unwrap(), &stays);
            }
        }
    }
}

#[test]
fn a_removed_record_leaves_no_trace() {
    let without = |secret: &str, timestamp: u64| {
        let erased = SampleRecord {
            timestamp,
            key: Some(secret.into()),
            value: Some(secret.into()),
            headers: vec![(secret.into(), Some(secret.into()))],
        };
        let records = [erased.clone(), filler(), erased];
        let stored = stored(&bundle_of(&records, BundleCodec::Lz4).unwrap(), StreamTime::ARRIVAL);
        Bundle::decode(&stored).unwrap().keep_only(&[false, true, false]).unwrap()
    };
    assert_eq!(without("alice", 7), without("somebody else", NOW_MS - 900));
}

struct Random(u64);

impl Random {
    /// SplitMix64.
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn below(&mut self, end: usize) -> usize {
        crate::to_usize(self.next() % to_u64(end))
    }

    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())]
    }

    fn text(&mut self, alphabet: &[u8], length: usize) -> String {
        (0..length).map(|_| char::from(self.pick(alphabet))).collect()
    }
}

#[derive(Clone, Copy, Debug)]
enum Values {
    Json,
    Text,
    Hexadecimal,
    Base64InJson,
    /// Random bytes, each twice in a row.
    Pairs,
    /// A random choice among this many values of random bytes.
    Pool(usize),
    /// This many values of random bytes in turn.
    Cycle(usize),
    Counter,
    Empty,
}

#[derive(Clone, Copy, Debug)]
enum Keys {
    Null,
    Unique,
    Random(usize),
    Cycle(usize),
}

#[derive(Clone, Copy, Debug)]
enum Times {
    /// One millisecond has this many records.
    Rising(usize),
    /// Rising, but up to this many milliseconds late.
    Jittered(usize),
}

/// The shape of a producer's batch.
#[derive(Clone, Copy, Debug)]
struct Shape {
    values: Values,
    value_bytes: usize,
    keys: Keys,
    times: Times,
    batch_bytes: usize,
}

impl Shape {
    fn random(random: &mut Random, batch_bytes: usize) -> Shape {
        use Values::{Base64InJson, Counter, Cycle, Empty, Hexadecimal, Json, Pairs, Pool, Text};
        let few = random.pick(&[1, 2, 4, 30]);
        let values =
            [Json, Text, Hexadecimal, Base64InJson, Pairs, Pool(few), Cycle(few), Counter, Empty];
        let key_count = random.pick(&[2, 10, 1000]);
        let keys = [Keys::Null, Keys::Unique, Keys::Random(key_count), Keys::Cycle(key_count)];
        let pace = random.pick(&[1, 50, 100_000]);
        Shape {
            values: random.pick(&values),
            value_bytes: random.pick(&[10, 100, 1000]),
            keys: random.pick(&keys),
            times: random.pick(&[Times::Rising(pace), Times::Rising(pace), Times::Jittered(pace)]),
            batch_bytes,
        }
    }

    fn records(&self, random: &mut Random) -> Vec<SampleRecord> {
        let mut records = Vec::new();
        let mut bytes = 0;
        while bytes < self.batch_bytes && records.len() < RECORDS_MAX as usize {
            let index = records.len();
            let key = match self.keys {
                Keys::Null => None,
                Keys::Unique => Some(index),
                Keys::Random(count) => Some(random.below(count)),
                Keys::Cycle(count) => Some(index % count),
            };
            let key = key.map(|key| format!("user-{key}").into_bytes());
            let elapsed_ms = match self.times {
                Times::Rising(count) => index / count,
                Times::Jittered(late_ms) => index + random.below(late_ms + 1),
            };
            let value = self.value(index, random);
            bytes += 7 + key.as_ref().map_or(0, Vec::len) + value.len();
            let timestamp = NOW_MS - 200_000 + to_u64(elapsed_ms);
            records.push(SampleRecord { timestamp, key, value: Some(value), headers: Vec::new() });
        }
        records
    }

    fn value(&self, index: usize, random: &mut Random) -> Vec<u8> {
        const BASE64: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
        const WORDS: [&str; 8] =
            ["the ", "order ", "was ", "shipped ", "to ", "a ", "customer ", "yesterday. "];
        let length = self.value_bytes;
        let noise = |seed: usize| {
            let mut bytes = vec![0; length];
            blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut bytes);
            bytes
        };
        match self.values {
            Values::Json => {
                let item = |_| format!(r#"{{"sku":{},"state":"paid"}}"#, random.below(5000));
                let items: Vec<String> = (0..=length / 30).map(item).collect();
                format!(r#"{{"order":{index},"items":[{}]}}"#, items.join(",")).into_bytes()
            }
            Values::Text => (0..length / 5).flat_map(|_| random.pick(&WORDS).bytes()).collect(),
            Values::Hexadecimal => random.text(b"0123456789abcdef", length).into_bytes(),
            Values::Base64InJson => {
                let fields = r#""type":"attachment","encoding":"base64","#.repeat(1 + length / 100);
                format!(r#"{{{fields}"data":"{}"}}"#, random.text(BASE64, length)).into_bytes()
            }
            Values::Pairs => noise(index / 2),
            Values::Pool(count) => noise(random.below(count)),
            Values::Cycle(count) => noise(index % count),
            Values::Counter => format!("{index:0length$}").into_bytes(),
            Values::Empty => Vec::new(),
        }
    }
}

/// Clears the flags of some records, as an erasure, a trim or a cleaning by key would.
fn kill_some(records: &[SampleRecord], stays: &mut [bool], random: &mut Random) {
    let one = random.below(records.len());
    let pattern = random.below(6);
    for (index, stays) in stays.iter_mut().enumerate() {
        let dies = match pattern {
            0 => index < one / 2,
            1 => records[index].key.is_some() && records[index].key == records[one].key,
            2 => random.below(2) == 0,
            3 => random.below(10) == 0,
            4 => random.below(200) == 0,
            _ => false,
        };
        *stays &= !dies && index != one;
    }
}

/// BUNDLE-4. A bundle has to fit into its own length, without the free space of a batch.
#[test]
fn an_erasure_fits_for_ordinary_data() {
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let first_seed = number("CAIRNLOG_SEED").unwrap_or(0);
    let case_count = number("CAIRNLOG_CASES").unwrap_or(300);
    let mut bundle_count = 0;
    let mut failures = Vec::new();
    for seed in first_seed..first_seed + case_count {
        let random = &mut Random(seed);
        let batch_bytes = match seed % 500 {
            499 => 3 << 20,
            399 | 449 => 1 << 20,
            _ => random.pick(&[9, 9, 16, 16, 16, 16, 100]) << 10,
        };
        let shape = Shape::random(random, batch_bytes);
        let records = shape.records(random);
        let codec = random.pick(&[BundleCodec::Lz4, BundleCodec::Zstd, BundleCodec::Zstd]);
        let Ok(new) = bundle_of(&records, codec) else { continue };
        bundle_count += 1;

        let wanted = of_level_9(&records, StreamTime::ARRIVAL);
        let mut stored = stored(&new, StreamTime::ARRIVAL);
        let mut stays = vec![true; records.len()];
        for round in 0..4 {
            kill_some(&records, &mut stays, random);
            let shorter = remove(&stored, &stays, &wanted);
            if shorter.len() > stored.len() {
                let lengths = format!("{} to {} bytes", stored.len(), shorter.len());
                failures
                    .push(format!("seed {seed}, round {round}, {codec:?} {shape:?}: {lengths}"));
            }
            stored = shorter;
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
    assert!(bundle_count >= case_count / 2, "only {bundle_count} batches have made a bundle");
}
