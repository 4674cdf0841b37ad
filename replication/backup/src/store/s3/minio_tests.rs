//! The requests of [`S3Store`], answered by a real store. `.ci/deep buckets` starts MinIO, and puts
//! its address into `TEST_MINIO`. No endpoint or key comes from the variables of AWS.

use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::Duration;

use object_store::aws::AmazonS3Builder;

use super::S3Store;
use crate::store::Store;

fn minio() -> SocketAddr {
    let text = std::env::var("TEST_MINIO").expect("this test needs MinIO: run `.ci/deep buckets`");
    let address: SocketAddr = text.parse().unwrap();
    assert!(address.ip().is_loopback(), "{address}");
    address
}

/// The bucket and the keys are those of cli/tests/programs/drill/bucket.py.
fn store_at(address: SocketAddr, prefix: &str) -> S3Store {
    let builder = AmazonS3Builder::new()
        .with_endpoint(format!("http://{address}"))
        .with_access_key_id("a-key")
        .with_secret_access_key("a-secret");
    S3Store::with_builder(builder, "logs", prefix, Duration::from_secs(30)).unwrap()
}

#[derive(Clone, Copy)]
enum Fault {
    None,
    /// The request gets the status 503, and does not reach the store.
    Busy,
    /// The store executes the request, and the connection ends without a response.
    LostResponse,
    HalfResponse,
}

/// A store whose first requests meet these faults, and the status of each of its requests.
fn store_with_faults(prefix: &str, faults: &[Fault]) -> (S3Store, Receiver<u16>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let store = store_at(listener.local_addr().unwrap(), prefix);
    let target = minio();
    let mut faults = VecDeque::from(faults.to_vec());
    let (sender, statuses) = channel();
    // It ends with the process.
    thread::spawn(move || {
        for mut client in listener.incoming().map(Result::unwrap) {
            let request = read_request(&client);
            let fault = faults.pop_front().unwrap_or(Fault::None);
            let response = match fault {
                Fault::Busy => BUSY.to_vec(),
                _ => exchange(target, &request),
            };
            let status = &response["HTTP/1.1 ".len()..][..3];
            sender.send(str::from_utf8(status).unwrap().parse::<u16>().unwrap()).unwrap();
            let length = match fault {
                Fault::None | Fault::Busy => response.len(),
                Fault::LostResponse => 0,
                Fault::HalfResponse => response.len() / 2,
            };
            client.write_all(&response[..length]).unwrap();
        }
    });
    (store, statuses)
}

const BUSY: &[u8] = b"HTTP/1.1 503 Slow Down\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";

/// Reads a request, and makes it the last one of its connection.
fn read_request(client: &TcpStream) -> Vec<u8> {
    let mut reader = BufReader::new(client);
    let mut head = String::new();
    while reader.read_line(&mut head).unwrap() > "\r\n".len() {}
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    let length = length.map_or(0, |length| length.parse::<u64>().unwrap());
    let mut request = format!("{}\r\nconnection: close\r\n\r\n", head.trim_end()).into_bytes();
    reader.take(length).read_to_end(&mut request).unwrap();
    request
}

fn exchange(target: SocketAddr, request: &[u8]) -> Vec<u8> {
    let mut server = TcpStream::connect(target).unwrap();
    server.write_all(request).unwrap();
    let mut response = Vec::new();
    server.read_to_end(&mut response).unwrap();
    response
}

/// STORE-2.
#[test]
#[ignore = "deep: needs MinIO"]
fn one_of_several_writers_creates_or_replaces_an_object() {
    let stores = [(); 8].map(|()| store_at(minio(), "racing"));
    let mut version = None;
    for round in 0..10_u8 {
        let expected = version.as_ref();
        let winners: Vec<_> = thread::scope(|scope| {
            let mut threads = Vec::new();
            for (writer, store) in (0_u8..).zip(&stores) {
                threads.push(scope.spawn(move || {
                    let bytes = vec![round, writer];
                    let written = store.replace("x", bytes.clone(), expected).unwrap();
                    written.map(|written| (bytes, written))
                }));
            }
            threads.into_iter().filter_map(|thread| thread.join().unwrap()).collect()
        });
        let stored = stores[0].get("x").unwrap().unwrap();
        assert_eq!(winners, std::slice::from_ref(&stored), "{round}");
        version = Some(stored.1);
    }
}

/// STORE-3.
#[test]
#[ignore = "deep: needs MinIO"]
fn a_deleted_object_is_not_replaced() {
    let store = store_at(minio(), "deleted");
    let version = store.replace("x", vec![1], None).unwrap().unwrap();
    for _ in 0..2 {
        store.delete("x").unwrap();
    }
    assert_eq!(store.replace("x", vec![2], Some(&version)).unwrap(), None);
    assert_eq!(store.get("x").unwrap(), None);
    assert_eq!(store.head("x").unwrap(), None);
}

#[test]
#[ignore = "deep: needs MinIO"]
fn a_check_reads_only_a_range() {
    store_at(minio(), "checked").put("x", vec![7; 100]).unwrap();
    let (store, statuses) = store_with_faults("checked", &[]);
    store.check_readable("x").unwrap();
    store.check_readable("missing").unwrap();
    assert_eq!(Vec::from_iter(statuses.try_iter()), [206, 404]);
}

#[test]
#[ignore = "deep: needs MinIO"]
fn a_listing_has_all_its_pages() {
    let store = store_at(minio(), "listed");
    // A page has 1,000 names.
    let names: Vec<String> = (0..2100).map(|number| format!("{number:04}")).collect();
    thread::scope(|scope| {
        for part in names.chunks(300) {
            let store = &store;
            scope.spawn(move || {
                for name in part {
                    store.put(&format!("folder/{name}"), Vec::new()).unwrap();
                }
            });
        }
    });
    for outside in ["folder/0500-below/x", "folder-beside/0500"] {
        store.put(outside, Vec::new()).unwrap();
    }

    let (store, statuses) = store_with_faults("listed", &[Fault::None, Fault::Busy]);
    assert_eq!(store.list("folder").unwrap(), names);
    assert_eq!(Vec::from_iter(statuses.try_iter()), [200, 503, 200, 200]);
    assert_eq!(store.list_range("folder", "", None).unwrap(), names);
    assert_eq!(statuses.try_iter().count(), 3);
    assert_eq!(store.list_range("folder", "0009", Some("1500")).unwrap(), names[10..1500]);
    assert_eq!(statuses.try_iter().count(), 2, "the listing stops at the end of the range");
    assert_eq!(store.list("missing").unwrap(), [""; 0]);
}

#[test]
#[ignore = "deep: needs MinIO"]
fn an_upload_is_repeated_and_a_download_continues() {
    let mut bytes = vec![0; 8 << 20];
    blake3::Hasher::new().finalize_xof().fill(&mut bytes);
    let (store, statuses) = store_with_faults("repeated", &[Fault::Busy, Fault::LostResponse]);
    store.put("x", bytes.clone()).unwrap();
    assert_eq!(Vec::from_iter(statuses.try_iter()), [503, 200, 200]);

    let (store, statuses) = store_with_faults("repeated", &[Fault::Busy, Fault::HalfResponse]);
    assert!(store.get_content("x").unwrap() == Some(bytes));
    assert_eq!(Vec::from_iter(statuses.try_iter()), [503, 200, 206]);
}

#[test]
#[ignore = "deep: needs MinIO"]
fn a_replacement_whose_response_is_lost_succeeds() {
    let direct = store_at(minio(), "lost");
    let version = direct.replace("x", vec![1], None).unwrap().unwrap();
    let (store, statuses) = store_with_faults("lost", &[Fault::None, Fault::LostResponse]);
    let written = store.replace("x", vec![2], Some(&version)).unwrap().unwrap();
    assert_eq!(direct.get("x").unwrap(), Some((vec![2], written)));
    // The check that the object exists, the write, its repetition, and the read of the result.
    assert_eq!(Vec::from_iter(statuses.try_iter()), [200, 200, 412, 200]);
}
