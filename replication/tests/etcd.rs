//! The register in a real etcd, by itself and with servers that use it for elections.
//!
//! Needs the program `etcd`, and the feature `etcd`, which `cargo test` of the workspace enables.

use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::LeaderId;
use cairnlog_protocol::members::{Members, Sets};
use cairnlog_replication::Coordination;
use cairnlog_replication::coordination::{ConfigStore, EtcdStore, Outcome, Register, Versioned};
use cairnlog_replication::events::queue::queue;
use cairnlog_replication::events::{Entry, EventKind, Level};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};

use crate::common::clocked::{assert_in_time, clocked_tests};
use crate::common::etcd::Etcd;
use crate::common::{
    append_somewhere, cluster, during, leader, node, read_all, settled_leader, some_leader,
    start_again, start_cluster, until,
};

clocked_tests!(
    #[ignore = "needs etcd"]
    one_working_endpoint_is_enough,
    #[ignore = "needs etcd"]
    etcd_and_nodes_show_certificates,
    #[ignore = "needs etcd"]
    servers_elect_a_leader_with_etcd,
);

const KEY: &str = "/cairnlog/test";

fn store(urls: &[&str]) -> EtcdStore {
    let urls: Vec<String> = urls.iter().map(|&url| url.to_owned()).collect();
    EtcdStore::new(&urls, KEY, None).unwrap()
}

fn register(epoch: u64) -> Register {
    let leader = LeaderId { node: 2, incarnation: u128::MAX, nonce: 3 };
    let sets = Sets::of(Members::from([(node(1), 5), (node(2), u128::MAX)]));
    Register { lineage_id: 7, epoch: Epoch::new(epoch), leader, is_active: true, sets }
}

/// T1.
#[tokio::test]
#[ignore = "needs etcd"]
async fn a_key_in_etcd_holds_the_register() {
    let etcd = Etcd::start();
    let one = store(&[&etcd.url]);
    let other = store(&[&etcd.url]);
    assert_eq!(one.read().await.unwrap(), Versioned::default());
    // Both have read the same version.
    assert_eq!(one.compare_and_set(0, register(1)).await.unwrap(), Outcome::Set);
    assert_eq!(other.compare_and_set(0, register(2)).await.unwrap(), Outcome::Changed);
    let held = other.read().await.unwrap();
    assert_eq!(held.register, register(1));
    assert!(held.version > 0);
    let (a, b) = tokio::join!(
        one.compare_and_set(held.version, register(2)),
        other.compare_and_set(held.version, register(3)),
    );
    let a = a.unwrap();
    let b = b.unwrap();
    assert_ne!(a, b, "only one change is made");
    let newer = one.read().await.unwrap();
    assert_eq!(newer.register, register(if a == Outcome::Set { 2 } else { 3 }));
    assert!(newer.version > held.version);
    assert_eq!(one.compare_and_set(held.version, register(4)).await.unwrap(), Outcome::Changed);
    // A value that is no register: "nothing".
    let other = r#"{"key": "L2NhaXJubG9nL3Rlc3Q=", "value": "bm90aGluZw=="}"#;
    assert!(etcd.ask("POST", "/v3/kv/put", other).unwrap().contains("200 OK"));
    let error = one.read().await.unwrap_err();
    assert!(
        error.to_string().contains("cannot parse the stored election state as JSON"),
        "{error}"
    );
}

/// T2, T3.
async fn one_working_endpoint_is_enough() {
    let mut etcd = Etcd::start();
    // This endpoint accepts connections and never responds.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let silent = format!("http://{}", silent.local_addr().unwrap());
    let gone = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let store = store(&[&silent, &format!("http://{gone}"), &etcd.url]);
    // T2: the change may have been made, so it is not sent to a second endpoint.
    assert!(store.compare_and_set(0, register(9)).await.is_err());
    let began = Instant::now();
    let held = store.read().await.unwrap();
    assert_eq!(held, Versioned::default());
    assert_eq!(store.compare_and_set(held.version, register(1)).await.unwrap(), Outcome::Set);
    assert_eq!(store.read().await.unwrap().register, register(1));
    let three_calls = began.elapsed();
    // The silent endpoint determines how long the error takes.
    etcd.kill();
    let began = Instant::now();
    let error = store.read().await.unwrap_err().to_string();
    assert!(error.contains(&gone.to_string()), "{error}");
    assert_in_time("three calls", three_calls, Duration::from_secs(1));
    assert_in_time("the error", began.elapsed(), Duration::from_secs(4));
}

/// Writes a certificate for 127.0.0.1 and its authority, as `Security` reads them.
fn write_certificates(folder: &Path) {
    let mut authority = CertificateParams::new(Vec::new()).unwrap();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().unwrap();
    let authority = CertifiedIssuer::self_signed(authority, key).unwrap();
    let key = KeyPair::generate().unwrap();
    let own = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
    let own = own.signed_by(&key, &authority).unwrap();
    std::fs::write(folder.join("ca.pem"), authority.pem()).unwrap();
    std::fs::write(folder.join("cert.pem"), own.pem()).unwrap();
    std::fs::write(folder.join("key.pem"), key.serialize_pem()).unwrap();
}

async fn etcd_and_nodes_show_certificates() {
    let folder = tempfile::tempdir().unwrap();
    write_certificates(folder.path());
    let file = |name| folder.path().join(name).display().to_string();
    let ca = file("ca.pem");
    let certificate = file("cert.pem");
    let key = file("key.pem");
    let flags = ["--client-cert-auth", "--trusted-ca-file", &ca, "--cert-file", &certificate];
    let flags = [&flags[..], &["--key-file", &key]].concat();
    let etcd = Etcd::start_with("https", &flags);
    let urls = [etcd.url.clone()];
    let others = tempfile::tempdir().unwrap();
    write_certificates(others.path());
    let store = EtcdStore::new(&urls, KEY, Some(others.path())).unwrap();
    // etcd accepts connections before it responds.
    while !store.read().await.unwrap_err().to_string().contains("certificate") {}
    // The certificate is renewed, and now has the authority of etcd.
    for name in ["ca.pem", "cert.pem", "key.pem"] {
        std::fs::copy(folder.path().join(name), others.path().join(name)).unwrap();
    }
    store.compare_and_set(0, register(1)).await.unwrap();
    assert_eq!(store.read().await.unwrap().register, register(1));
    // While the files do not match, the store uses the last valid ones.
    write_certificates(others.path());
    std::fs::copy(folder.path().join("key.pem"), others.path().join("key.pem")).unwrap();
    assert_eq!(store.read().await.unwrap().register, register(1));
}

/// Changes the users of etcd.
fn change_users(etcd: &Etcd, path: &str, body: &str) {
    let response = etcd.ask("POST", &format!("/v3/auth/{path}"), body).unwrap();
    assert!(response.contains("200 OK"), "{path}: {response}");
}

/// T6.
#[tokio::test]
#[ignore = "alone: needs etcd, whose tokens end after 1 s here"]
async fn a_user_has_a_password() {
    let folder = tempfile::tempdir().unwrap();
    let password = folder.path().join("password");
    std::fs::write(&password, "\u{feff}secret\r\n").unwrap();
    // Tokens end after a second without requests.
    let mut etcd = Etcd::start_with("http", &["--auth-token-ttl", "1"]);
    let with_password = |etcd: &Etcd| store(&[&etcd.url]).with_user("cairnlog", &password);
    let user = with_password(&etcd).unwrap();
    assert_eq!(user.read().await.unwrap(), Versioned::default(), "authentication is off");
    for name in ["root", "cairnlog"] {
        let body = format!(r#"{{"name": "{name}", "password": "secret"}}"#);
        change_users(&etcd, "user/add", &body);
        change_users(&etcd, "role/add", &format!(r#"{{"name": "{name}"}}"#));
        let body = format!(r#"{{"user": "{name}", "role": "{name}"}}"#);
        change_users(&etcd, "user/grant", &body);
    }
    // The key is `KEY`.
    let grant =
        r#"{"name": "cairnlog", "perm": {"permType": "READWRITE", "key": "L2NhaXJubG9nL3Rlc3Q="}}"#;
    change_users(&etcd, "role/grant", grant);
    change_users(&etcd, "enable", "{}");
    let error = store(&[&etcd.url]).read().await.unwrap_err().to_string();
    assert!(error.contains("set `etcd_user` and `etcd_password_file`"), "{error}");
    assert_eq!(user.compare_and_set(0, register(1)).await.unwrap(), Outcome::Set);
    // etcd forgets its tokens.
    etcd.kill();
    etcd.start_again();
    let held = user.read().await.unwrap();
    assert_eq!(held.register, register(1));
    tokio::time::sleep(Duration::from_secs(3)).await;
    let set = user.compare_and_set(held.version, register(2)).await.unwrap();
    assert_eq!(set, Outcome::Set, "the token has ended");

    std::fs::write(&password, "wrong-one").unwrap();
    let error = with_password(&etcd).unwrap().read().await.unwrap_err().to_string();
    assert!(
        error.contains("invalid user ID or password") && !error.contains("wrong-one"),
        "{error}"
    );
    std::fs::write(&password, "\n").unwrap();
    assert!(with_password(&etcd).is_err());
}

fn is_silence(entry: &Entry) -> bool {
    entry.event.kind == EventKind::RegisterSilent
}

/// K1. Without etcd everything works but a change of leader.
async fn servers_elect_a_leader_with_etcd() {
    let mut etcd = Etcd::start();
    let folder = tempfile::tempdir().unwrap();
    let (sender, events) = queue(1024, Level::Warn);
    let is_said = || std::iter::from_fn(|| events.try_recv()).any(|entry| is_silence(&entry));
    let mut configs = cluster(folder.path(), 3);
    for config in &mut configs {
        // A busy machine must cause no election.
        config.heartbeat_interval = Duration::from_millis(200);
        // Each node has its own client for etcd.
        config.coordination = Coordination::Register(Arc::new(store(&[&etcd.url])));
        config.events = Some(sender.clone());
    }
    let mut servers = start_cluster(&configs).await;
    append_somewhere(folder.path(), &servers, "one").await;
    let gone = some_leader(&servers).await;
    servers.remove(gone).shutdown().await.unwrap();
    let began = Instant::now();
    append_somewhere(folder.path(), &servers, "two").await;
    println!("a new leader accepted a record after {:?}", began.elapsed());
    servers.insert(gone, start_again(&configs[gone]).await);
    until("the node has all records", || servers[gone].status().commit_lsn == 3).await;

    assert!(!is_said());
    let led = settled_leader(&servers).await;
    etcd.kill();
    let epoch = servers[led].status().epoch;
    for number in 0..50 {
        append_somewhere(folder.path(), &servers, &format!("record {number}")).await;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!((leader(&servers), servers[led].status().epoch), (Some(led), epoch));
    servers.remove(led).shutdown().await.unwrap();
    during(Duration::from_millis(2500), "no node leads", || leader(&servers).is_none()).await;
    until("an event reports it", is_said).await;
    etcd.start_again();
    append_somewhere(folder.path(), &servers, "with it").await;
    let led = some_leader(&servers).await;
    assert_eq!(read_all(folder.path(), &servers[led]).await.len(), 53);
    for server in servers {
        server.shutdown().await.unwrap();
    }
}
