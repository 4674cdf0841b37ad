//! Ways from a client to a server: directly, and through nginx and HAProxy. Each proxy has the
//! plainest configuration that a person would write, and that of cli/docs/advanced/proxies.md.

use std::fs;
use std::net::TcpStream;
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicU8, Ordering};

use super::{examples, page};
use crate::common::serving::{Node, eventually};
use crate::common::{Scratch, assert_code, bare, cairnlog, feed, needs, stdout_of};

/// What Debian's `haproxy.cfg` has.
const HAPROXY_DEFAULTS: &str = "
defaults
    mode http
    timeout connect 5000
    timeout client 50000
    timeout server 50000
";

/// The last numbers of the addresses of the next deployment of this process.
static NEXT: AtomicU8 = AtomicU8::new(10);
const OPEN: u8 = 0;
const GUARDED: u8 = 1;
const NGINX: u8 = 2;
const HAPROXY: u8 = 4;

/// Two servers, one for programs of this machine and one with tokens and https, and proxies in
/// front of them.
pub(crate) struct Deployment {
    scratch: Scratch,
    /// No other process or test uses these addresses.
    addresses: [String; 6],
    token: String,
    servers: Vec<Node>,
    proxies: Vec<Proxy>,
    pub(crate) routes: Vec<Route>,
}

/// A way to a server.
#[derive(Clone, Debug)]
pub(crate) struct Route {
    pub(crate) name: String,
    /// Without a path.
    pub(crate) url: String,
    /// It leads to the server with tokens.
    pub(crate) is_guarded: bool,
}

/// It ends when this is dropped.
struct Proxy(Child);

impl Drop for Proxy {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Deployment {
    pub(crate) fn new() -> Deployment {
        let scratch = Scratch::new();
        let process = std::process::id();
        let high = (process >> 8) % 250 + 1;
        let low = process % 256;
        let first = NEXT.fetch_add(6, Ordering::Relaxed);
        let addresses = [0, 1, 2, 3, 4, 5].map(|host| format!("127.{high}.{low}.{}", first + host));
        let mut certificates = bare("cert");
        certificates.args(["create", "--nodes", "1", "--host", "logs.example.com", "--out", "tls"]);
        certificates.args(addresses.iter().flat_map(|address| ["--host", address]));
        stdout_of(certificates.current_dir(scratch.path()));
        let mut token = bare("token");
        token.args(["all", "--read", "", "--append", "", "--manage", "", "--file", "tokens.toml"]);
        let token = stdout_of(token.current_dir(scratch.path()));
        let token = String::from_utf8(token).unwrap().trim().to_owned();
        let servers = Vec::new();
        let proxies = Vec::new();
        let routes = Vec::new();
        let mut deployment = Deployment { scratch, addresses, token, servers, proxies, routes };
        deployment.start();
        deployment.add_route("direct", "http", OPEN);
        let plain = format!("{}:7480", deployment.address(OPEN));
        deployment.start_nginx(&plain);
        deployment.start_haproxy(&plain);
        deployment
    }

    fn address(&self, host: u8) -> &str {
        &self.addresses[usize::from(host)]
    }

    fn path(&self, name: &str) -> String {
        self.scratch.path().join(name).display().to_string()
    }

    /// The authority of the certificates.
    pub(crate) fn authority(&self) -> String {
        self.path("tls/ca/ca.pem")
    }

    /// Starts both servers. They have the same addresses each time.
    pub(crate) fn start(&mut self) {
        let guarded = ["--token-file", "tokens.toml", "--tls-dir", "tls/node-1"];
        for (host, flags) in [(OPEN, &[][..]), (GUARDED, &guarded)] {
            let mut serve = cairnlog("serve", &self.scratch.path().join(format!("log-{host}")));
            let address = |port| format!("{}:{port}", self.address(host));
            serve.args(["--listen", &address(7400), "--http", &address(7480)]).args(flags);
            self.servers.push(Node::start(serve.current_dir(self.scratch.path())));
        }
        self.servers.iter().for_each(Node::wait_until_ready);
    }

    pub(crate) fn stop(&mut self) {
        self.servers.drain(..).for_each(Node::stop);
    }

    /// Ends both servers in the middle of their responses.
    pub(crate) fn kill(&mut self) {
        self.servers.drain(..).for_each(Node::kill);
    }

    /// Asks both servers. Returns the bodies of the responses.
    pub(crate) fn ask(
        &self,
        method: &str,
        path: &str,
        headers: &[&str],
        body: &str,
    ) -> [Vec<u8>; 2] {
        [OPEN, GUARDED].map(|host| {
            let mut curl = needs::program("curl", "curl");
            curl.args(["-sS", "--fail-with-body", "--noproxy", "*", "-X", method, "-H"]);
            curl.arg(format!("Authorization: Bearer {}", self.token));
            curl.args(headers.iter().flat_map(|header| ["-H", header]));
            if !body.is_empty() {
                curl.args(["--data-binary", "@-"]);
            }
            curl.arg(format!("http://{}:7480/v1/stream/{path}", self.address(host)));
            let output = feed(curl.stdout(Stdio::piped()).stderr(Stdio::piped()), body.as_bytes());
            assert_code(&output, 0);
            output.stdout
        })
    }

    /// The configuration of cli/docs/advanced/proxies.md, as a person fills it in.
    fn of_the_manual(&self, language: &str, host: u8) -> String {
        let tls = self.path("tls/node-1");
        let address = self.address(host);
        let heading = if language == "nginx" { "Configure nginx" } else { "Configure HAProxy" };
        let text = examples(&page("advanced/proxies.md"), heading, language).concat();
        let one_node =
            text.lines().filter(|line| !line.contains("node-2.") && !line.contains("node-3."));
        let text = one_node.collect::<Vec<_>>().join("\n") + "\n";
        let changes = [
            ("node-1.example.com", self.address(GUARDED)),
            ("listen 443", &format!("listen {address}:8443")),
            ("bind :443", &format!("bind {address}:8443")),
            ("/etc/ssl/logs.example.com", &tls),
            ("/etc/ssl/cairnlog-ca.pem", &self.authority()),
            // For those who cannot send a token.
            ("# proxy_set_header", "proxy_set_header"),
            ("# http-request", "http-request"),
            ("cairnlog_TOKEN", &self.token),
        ];
        changes.iter().fold(text, |text, (from, to)| text.replace(from, to))
    }

    fn start_nginx(&mut self, plain: &str) {
        let folder = self.scratch.path().display();
        let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
        let config = format!(
            "daemon off; master_process off; pid {folder}/nginx.pid; events {{}}
            http {{
                access_log off; {}
                server {{ listen {}:8080; location / {{ proxy_pass http://{plain}; }} }}
                {}
            }}",
            temporary.map(|kind| format!("{kind}_temp_path {folder}/{kind};")).concat(),
            self.address(NGINX),
            self.of_the_manual("nginx", NGINX + 1)
        );
        let log = self.path("nginx.log");
        self.start_proxy("nginx", &["-e", &log, "-c"], &config, NGINX);
    }

    fn start_haproxy(&mut self, plain: &str) {
        let pair = ["cert", "key"]
            .map(|part| fs::read(self.path(&format!("tls/node-1/{part}.pem"))).unwrap());
        fs::write(self.path("tls/node-1/both.pem"), pair.concat()).unwrap();
        let config = format!(
            "{HAPROXY_DEFAULTS}
listen plain
    bind {}:8080
    server node {plain}
{}",
            self.address(HAPROXY),
            self.of_the_manual("haproxy", HAPROXY + 1)
        );
        self.start_proxy("haproxy", &["-f"], &config, HAPROXY);
    }

    /// Starts a proxy, which has its plainest configuration at this address, and that of the manual
    /// at the next one.
    fn start_proxy(&mut self, name: &str, flags: &[&str], config: &str, host: u8) {
        let file = self.path(&format!("{name}.conf"));
        fs::write(&file, config).unwrap();
        let child = needs::program(name, name).args(flags).arg(file).spawn().unwrap();
        self.proxies.push(Proxy(child));
        self.add_route(&format!("{name}, plain"), "http", host);
        self.add_route(&format!("{name}, as in the manual"), "https", host + 1);
    }

    fn add_route(&mut self, name: &str, scheme: &str, host: u8) {
        let port = if host == OPEN {
            7480
        } else if scheme == "https" {
            8443
        } else {
            8080
        };
        let address = format!("{}:{port}", self.address(host));
        eventually(name, || TcpStream::connect(&address).map_err(|error| error.to_string()));
        let name = name.to_owned();
        let url = format!("{scheme}://{address}");
        self.routes.push(Route { name, url, is_guarded: scheme == "https" });
    }
}
