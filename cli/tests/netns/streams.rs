//! Clients that append to the streams of a log until a test stops them, and one that follows a
//! stream meanwhile.
//!
//! Afterwards every acknowledged record is in its stream at its number. None is there twice, and a
//! record that went to two streams is in both or in neither. No stream is in two logs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use cairnlog_replication::{
    AppendOptions, Client, ClientConfig, ClientError, StreamAppend, StreamReadOptions,
    StreamSettings,
};

use crate::common::replicas::Cluster;
use crate::common::serving::{TIMEOUT, within};
use crate::netns::network::{Host, Network};
use crate::netns::producer::DEADLINE;

/// Every record begins with it.
pub(crate) const MARK: &str = "in a stream ";
/// The folder of each log. The last one is that of log 1, which has all other names.
pub(crate) const FOLDERS: [&str; 3] = ["two/", "three/", "chaos/"];
const PAUSE: Duration = Duration::from_millis(5);
/// So many appends come for each new stream.
const APPENDS_FOR_ONE: usize = 25;
/// More than a test makes.
const STREAMS_MAX: usize = 10_000;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RecordId {
    stream: String,
    sequence: u64,
}

/// The texts of the acknowledged records.
type Acknowledged = BTreeMap<RecordId, String>;

/// The number of the log with this folder.
fn log_of(folder: &str) -> u32 {
    FOLDERS.iter().zip([2, 3, 1]).find_map(|(own, log)| (*own == folder).then_some(log)).unwrap()
}

/// The three streams that get most records.
fn streams_of(folder: &str) -> [String; 3] {
    [0, 1, 2].map(|number| format!("{folder}{number}"))
}

/// Both clients, while they run.
pub(crate) struct StreamLoad {
    folder: &'static str,
    stop: Arc<AtomicBool>,
    config: ClientConfig,
    /// Why the last append failed.
    failure: Arc<Mutex<String>>,
    appending: JoinHandle<Acknowledged>,
    following: JoinHandle<Vec<String>>,
}

fn in_thread<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(work)
    })
}

async fn connect(config: &ClientConfig) -> Client {
    loop {
        match Client::connect(config.clone()).await {
            Ok(client) => return client,
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}

async fn append_all(
    folder: &'static str,
    config: ClientConfig,
    stop: Arc<AtomicBool>,
    failure: Arc<Mutex<String>>,
) -> Acknowledged {
    let client = connect(&config).await;
    let streams = streams_of(folder);
    for stream in &streams {
        let create = StreamAppend::to(stream).creating(StreamSettings::default());
        // The first stream is refused until all nodes are connected.
        while let Err(error) =
            client.append_to_streams(std::slice::from_ref(&create), AppendOptions::default()).await
        {
            assert!(!matches!(error, ClientError::Stream(_)), "{error}");
            *failure.lock().unwrap() = format!("{stream}: {error}");
            tokio::time::sleep(PAUSE).await;
        }
    }
    let mut acknowledged = Acknowledged::new();
    for number in 0.. {
        if stop.load(Ordering::SeqCst) {
            break;
        }
        let text = format!("{MARK}{number}");
        let first = number % 3;
        let new = format!("{folder}new-{number}");
        let is_new = number % APPENDS_FOR_ONE == 1;
        let names = if is_new {
            vec![&new]
        } else if number.is_multiple_of(5) {
            vec![&streams[first], &streams[(first + 1) % 3]]
        } else {
            vec![&streams[first]]
        };
        let parts = names.iter().map(|name| match StreamAppend::to(name).record(&text) {
            // The log asks the older ones first.
            append if is_new => append.creating(StreamSettings::default()),
            append => append,
        });
        let parts: Vec<_> = parts.collect();
        match client.append_to_streams(&parts, AppendOptions::default()).await {
            Ok(appended) => {
                for (name, place) in names.iter().zip(appended.places) {
                    let id = RecordId { stream: (*name).clone(), sequence: place.sequences.start };
                    acknowledged.insert(id, text.clone());
                }
            }
            Err(error) => *failure.lock().unwrap() = format!("{number}: {error}"),
        }
        tokio::time::sleep(PAUSE).await;
    }
    client.close().await;
    acknowledged
}

/// Follows the first stream until it is closed.
async fn follow(folder: &str, config: ClientConfig) -> Vec<String> {
    let client = connect(&config).await;
    let [first, ..] = streams_of(folder);
    let options = StreamReadOptions::default().with_from(0).with_follow(true);
    let mut all = Vec::new();
    let mut reader = loop {
        match client.read_stream(&first, options.clone()).await {
            Ok(reader) => break reader,
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    };
    loop {
        match reader.next_record().await {
            Ok(Some(record)) => {
                assert_eq!(record.sequence, all.len() as u64, "no gap, and nothing twice");
                all.push(String::from_utf8(record.to_vec()).unwrap());
            }
            Ok(None) => return all,
            // There is no stream yet, or no server for a while.
            Err(error) => {
                assert!(!matches!(error, ClientError::Stream(_)) || all.is_empty(), "{error}");
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}

async fn read_all(client: &Client, stream: &str) -> Result<Vec<String>, ClientError> {
    let mut reader = client.read_stream(stream, StreamReadOptions::default()).await?;
    let mut all = Vec::new();
    while let Some(record) = reader.next_record().await? {
        all.push(String::from_utf8(record.to_vec()).unwrap());
    }
    Ok(all)
}

fn config_of(cluster: &Cluster<Network>, folder: &str) -> ClientConfig {
    let mut config = ClientConfig::new(&cluster.addresses);
    config.tls_folder = Some(cluster.certificates("client"));
    config.with_deadline(DEADLINE).with_log(log_of(folder))
}

impl StreamLoad {
    pub(crate) fn start(cluster: &Cluster<Network>, folder: &'static str) -> StreamLoad {
        let config = config_of(cluster, folder);
        let stop = Arc::new(AtomicBool::new(false));
        let failure = Arc::new(Mutex::new(String::new()));
        let appends = append_all(folder, config.clone(), Arc::clone(&stop), Arc::clone(&failure));
        let reads = follow(folder, config.clone());
        // The threads inherit the namespace of the host.
        let (appending, following) =
            cluster.placement.at(Host::Client, || (in_thread(appends), in_thread(reads)));
        StreamLoad { folder, stop, config, failure, appending, following }
    }

    /// Stops both clients, and checks the streams. The cluster has no faults any more.
    pub(crate) fn end(self, cluster: &Cluster<Network>) {
        self.stop.store(true, Ordering::SeqCst);
        within(TIMEOUT, "the end of the appends", || {
            if self.appending.is_finished() {
                Ok(())
            } else {
                Err(self.failure.lock().unwrap().clone())
            }
        });
        let acknowledged = self.appending.join().unwrap();
        let config = self.config.with_deadline(TIMEOUT);
        let folder = self.folder;
        let streams = streams_of(folder);
        let all = cluster.placement.at(Host::Client, || {
            in_thread(async move {
                let client = connect(&config).await;
                for stream in streams_of(folder) {
                    let close = StreamAppend::to(&stream).closing();
                    client.append_to_streams(&[close], AppendOptions::default()).await.unwrap();
                }
                let mut all = BTreeMap::new();
                for stream in client.list_streams("", None, STREAMS_MAX).await.unwrap() {
                    // The client of log 1 lists the streams of all logs.
                    if stream.log != log_of(folder) {
                        continue;
                    }
                    assert!(stream.name.starts_with(folder), "{} is in two logs", stream.name);
                    let records = read_all(&client, &stream.name).await.unwrap();
                    all.insert(stream.name, records);
                }
                client.close().await;
                all
            })
        });
        let all = all.join().unwrap();
        println!("{folder}: {} records were acknowledged", acknowledged.len());
        assert!(!acknowledged.is_empty());
        for (RecordId { stream, sequence }, text) in &acknowledged {
            let found = usize::try_from(*sequence).ok().and_then(|at| all[stream].get(at));
            assert_eq!(found, Some(text), "{stream}, record {sequence}");
        }
        let sets = all.iter().map(|(stream, records)| {
            let set: BTreeSet<&String> = records.iter().collect();
            assert_eq!(set.len(), records.len(), "{stream} has a record twice");
            (stream, set)
        });
        let sets: BTreeMap<_, _> = sets.collect();
        for (stream, set) in &sets {
            for text in set {
                let number: usize = text.strip_prefix(MARK).unwrap().parse().unwrap();
                if number.is_multiple_of(5) {
                    let both = [&streams[number % 3], &streams[(number + 1) % 3]];
                    assert!(
                        both.iter().all(|other| sets[*other].contains(text)),
                        "{stream}: {text}"
                    );
                }
            }
        }
        within(TIMEOUT, "the end of the reader", || {
            if self.following.is_finished() { Ok(()) } else { Err("it runs".to_owned()) }
        });
        assert_eq!(self.following.join().unwrap(), all[&streams[0]]);
    }
}
