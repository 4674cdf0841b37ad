//! A store with the S3 interface for one test: `moto_server` on the loopback interface, behind a
//! relay that the test can close, because the server keeps its objects in memory only. The relay
//! can refuse and change requests, as other stores do.
//!
//! The program is on `PATH`, or the variable `MOTO_SERVER` has its path. With `TEST_MINIO`,
//! the relay leads to the MinIO at that address instead: see `.ci/deep buckets`.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};

use crate::common::serving::eventually;

/// The only bucket.
pub(crate) const BUCKET: &str = "logs";

pub(crate) struct Moto {
    /// `None` with MinIO.
    server: Option<Child>,
    relay: Relay,
}

impl Moto {
    pub(crate) fn start() -> Moto {
        if let Ok(minio) = std::env::var("TEST_MINIO") {
            let address: SocketAddr = minio.parse().unwrap();
            assert!(address.ip().is_loopback(), "{address}");
            return Moto { server: None, relay: Relay::start(address) };
        }
        let program = std::env::var_os("MOTO_SERVER").unwrap_or_else(|| "moto_server".into());
        let address = free_address();
        let port = address.port().to_string();
        let mut command = Command::new(program);
        command.args(["-H", "127.0.0.1", "-p", &port]).envs(variables(address));
        let spawned = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let server = spawned.expect("this test needs moto_server: pip install 'moto[server]'");
        let moto = Moto { server: Some(server), relay: Relay::start(address) };
        eventually("a bucket", || make_bucket(address).map_err(|error| error.to_string()));
        moto
    }

    /// Sets the address of the store and its keys. Without keys, a command could ask for those of
    /// its machine.
    pub(crate) fn reached_by<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        command.envs(variables(self.relay.address))
    }

    /// Decides about each request by its head, which it may change: with a code, the request is
    /// refused.
    pub(crate) fn decide(
        &self,
        rule: impl FnMut(&mut String) -> Option<&'static str> + Send + 'static,
    ) {
        *self.relay.rule.lock().unwrap() = Box::new(rule);
    }

    /// Closes all connections to the store, and accepts no more.
    pub(crate) fn close(&self) {
        let open = self.relay.connections.lock().unwrap().take();
        for connection in open.into_iter().flatten() {
            // The other side may have closed it.
            let _ = connection.shutdown(Shutdown::Both);
        }
    }

    /// Accepts connections again.
    pub(crate) fn open(&self) {
        *self.relay.connections.lock().unwrap() = Some(Vec::new());
    }
}

impl Drop for Moto {
    fn drop(&mut self) {
        let Some(server) = &mut self.server else { return };
        // It has ended already if it did not start.
        let _ = server.kill();
        let _ = server.wait();
    }
}

fn free_address() -> SocketAddr {
    TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap()
}

fn variables(store: SocketAddr) -> [(&'static str, String); 5] {
    [
        ("AWS_ACCESS_KEY_ID", "a-key".to_owned()),
        ("AWS_SECRET_ACCESS_KEY", "a-secret".to_owned()),
        ("AWS_REGION", "us-east-1".to_owned()),
        ("AWS_ENDPOINT_URL", format!("http://{store}")),
        ("AWS_EC2_METADATA_DISABLED", "true".to_owned()),
    ]
}

fn make_bucket(store: SocketAddr) -> std::io::Result<()> {
    let mut stream = TcpStream::connect(store)?;
    let headers = format!("Host: {store}\r\nContent-Length: 0\r\nConnection: close");
    write!(stream, "PUT /{BUCKET} HTTP/1.1\r\n{headers}\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    if response.contains(" 200 ") { Ok(()) } else { Err(std::io::Error::other(response)) }
}

type Rule = Box<dyn FnMut(&mut String) -> Option<&'static str> + Send>;

/// Forwards requests, each on a connection of its own. It ends with the process.
struct Relay {
    address: SocketAddr,
    /// The connections of clients; `None` while it is closed.
    connections: Arc<Mutex<Option<Vec<TcpStream>>>>,
    rule: Arc<Mutex<Rule>>,
}

impl Relay {
    fn start(target: SocketAddr) -> Relay {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = listener.local_addr().unwrap();
        let connections = Arc::new(Mutex::new(Some(Vec::new())));
        let rule: Arc<Mutex<Rule>> = Arc::new(Mutex::new(Box::new(|_: &mut String| None)));
        let known = Arc::clone(&connections);
        let rules = Arc::clone(&rule);
        std::thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                if let Some(open) = &mut *known.lock().unwrap() {
                    open.push(client.try_clone().unwrap());
                    let rules = Arc::clone(&rules);
                    // An error ends the connection, as for the client.
                    std::thread::spawn(move || forward(client, target, &rules).is_ok());
                }
            }
        });
        Relay { address, connections, rule }
    }
}

/// Forwards a request and its response, unless the rule refuses it.
fn forward(mut client: TcpStream, target: SocketAddr, rule: &Mutex<Rule>) -> std::io::Result<()> {
    let mut reader = BufReader::new(client.try_clone()?);
    let mut head = String::new();
    while reader.read_line(&mut head)? > "\r\n".len() {}
    let length = head.lines().find_map(|line| {
        let (name, value) = line.split_once(':')?;
        name.eq_ignore_ascii_case("content-length").then(|| value.trim().parse().ok())?
    });
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body)?;
    if let Some(code) = rule.lock().unwrap()(&mut head) {
        let text = format!("<Error><Code>{code}</Code><Message>refused</Message></Error>");
        let headers = format!("Content-Length: {}\r\nConnection: close", text.len());
        write!(client, "HTTP/1.1 403 Forbidden\r\n{headers}\r\n\r\n")?;
        return if head.starts_with("HEAD") { Ok(()) } else { client.write_all(text.as_bytes()) };
    }
    let mut server = TcpStream::connect(target)?;
    server.write_all(head.trim_end().as_bytes())?;
    server.write_all(b"\r\nConnection: close\r\n\r\n")?;
    server.write_all(&body)?;
    std::io::copy(&mut server, &mut client)?;
    client.shutdown(Shutdown::Both)
}
