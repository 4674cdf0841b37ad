//! The clients that people use, and what they run: programs of the manual, and a program that reads
//! long responses.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use super::routes::{Deployment, Route};
use super::{examples, page};
use crate::common::serving::{eventually, within};
use crate::common::{Scratch, needs};

/// What runs the programs of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Language {
    Shell,
    Python,
    Node,
    Browser,
}

/// A client that people use.
pub(crate) struct Client {
    pub(crate) name: &'static str,
    /// The heading of its programs in cli/docs/advanced/durable-streams.md, if it has any.
    pub(crate) section: Option<&'static str>,
    pub(crate) language: Language,
    /// How it reads `url` as text, and as JSON.
    reads: [&'static str; 2],
}

const FETCH: [&str; 2] = ["await (await fetch(url)).text()", "await (await fetch(url)).json()"];

const CLIENTS: [Client; 7] = [
    Client {
        name: "curl",
        section: Some("Use curl"),
        language: Language::Shell,
        reads: ["curl -s --compressed $url"; 2],
    },
    Client {
        name: "requests",
        section: None,
        language: Language::Python,
        reads: ["requests.get(url).text", "requests.get(url).json()"],
    },
    Client {
        name: "httpx",
        section: None,
        language: Language::Python,
        reads: ["httpx.get(url).text", "httpx.get(url).json()"],
    },
    Client {
        name: "pypi",
        section: Some("Use Python"),
        language: Language::Python,
        reads: ["stream(url, live=False).read_text()", "stream(url, live=False).read_json()"],
    },
    Client { name: "fetch", section: None, language: Language::Node, reads: FETCH },
    Client {
        name: "npm",
        section: Some("Use JavaScript"),
        language: Language::Node,
        reads: [
            "await (await stream({ url, live: false })).text()",
            "await (await stream({ url, live: false })).json()",
        ],
    },
    Client {
        name: "chromium",
        section: Some("Use a browser"),
        language: Language::Browser,
        reads: FETCH,
    },
];

/// Each language prints the SHA-256 of what its clients return.
const PYTHON: &str = r#"
import hashlib, json, httpx, requests
from durable_streams import stream
def say(content):
    text = content if isinstance(content, str) else json.dumps(content, ensure_ascii=False, separators=(",", ":"))
    print(hashlib.sha256(text.encode()).hexdigest())
"#;
const NODE: &str = r#"
import { createHash } from "node:crypto";
import { stream } from "@durable-streams/client";
const say = (content) => {
    const text = typeof content === "string" ? content : JSON.stringify(content);
    console.log(createHash("sha256").update(text).digest("hex"));
};
"#;
const BROWSER: &str = r#"
const say = async (content) => {
    const text = typeof content === "string" ? content : JSON.stringify(content);
    const digest = new Uint8Array(await crypto.subtle.digest("SHA-256", new TextEncoder().encode(text)));
    console.log(Array.from(digest, (byte) => byte.toString(16).padStart(2, "0")).join(""));
};
"#;

/// A client with a folder of its own, on one of the ways to a server.
pub(crate) struct Visit {
    pub(crate) client: &'static Client,
    pub(crate) route: Route,
    pub(crate) folder: PathBuf,
}

impl Visit {
    /// Writes the examples of cli/docs/advanced/durable-streams.md, for this server.
    pub(crate) fn write_examples(&self) {
        let language = match self.client.language {
            Language::Shell => "sh",
            Language::Python => "python",
            Language::Node | Language::Browser => "js",
        };
        let guide = page("advanced/durable-streams.md");
        for example in examples(&guide, self.client.section.unwrap(), language) {
            let name = example.lines().next().and_then(|line| line.split(' ').nth(1)).unwrap();
            let text = example.replace("http://127.0.0.1:7480", &self.route.url);
            fs::write(self.folder.join(name.trim_end_matches(':')), text).unwrap();
        }
    }

    /// Writes a program for this server.
    pub(crate) fn write(&self, name: &str, text: &str) {
        let text = text.replace("http://127.0.0.1:7480", &self.route.url);
        fs::write(self.folder.join(self.program(name)), text).unwrap();
    }

    /// Writes a program that reads these streams, each as one response.
    pub(crate) fn write_reader(&self, streams: &[usize]) {
        let mut text = match self.client.language {
            Language::Shell => "",
            Language::Python => PYTHON,
            Language::Node => NODE,
            Language::Browser => BROWSER,
        }
        .to_owned();
        for stream in streams {
            let read = self.client.reads[*stream];
            let url = format!("{}/v1/stream/{}", self.route.url, ["text", "json"][*stream]);
            text += &match self.client.language {
                Language::Shell => format!("url={url}; {read} | sha256sum | cut -c-64\n"),
                Language::Python => format!("url = '{url}'\nsay({read})\n"),
                Language::Node | Language::Browser => {
                    format!("{{ const url = '{url}'; await say({read}); }}\n")
                }
            };
        }
        fs::write(self.folder.join(self.program("read")), text).unwrap();
    }

    /// The file of a program.
    fn program(&self, name: &str) -> String {
        let end = match self.client.language {
            Language::Shell => "sh",
            Language::Python => "py",
            Language::Node => "mjs",
            Language::Browser => "js",
        };
        format!("{name}.{end}")
    }

    /// Starts a program, which writes to a file.
    pub(crate) fn start(&self, name: &str, programs: &Path, authority: &str) -> Running<'_> {
        let mut command = match self.client.language {
            Language::Shell => Command::new("bash"),
            Language::Python => Command::new(programs.join("venv/bin/python")),
            Language::Node | Language::Browser => needs::program("node", "nodejs"),
        };
        if self.client.language == Language::Browser {
            let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/programs/durable/browser.mjs");
            command.arg(script);
        }
        for name in ["CURL_CA_BUNDLE", "REQUESTS_CA_BUNDLE", "SSL_CERT_FILE", "NODE_EXTRA_CA_CERTS"]
        {
            command.env(name, authority);
        }
        let output = self.folder.join(format!("{name}.out"));
        command.stdout(fs::File::create(&output).unwrap()).env("NO_PROXY", "*");
        let child = command.arg(self.program(name)).current_dir(&self.folder).spawn().unwrap();
        Running { visit: self, child, output }
    }
}

impl std::fmt::Display for Visit {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{} by {}", self.client.name, self.route.name)
    }
}

/// A program of a client. It is killed when this is dropped.
pub(crate) struct Running<'a> {
    pub(crate) visit: &'a Visit,
    child: Child,
    output: PathBuf,
}

impl Running<'_> {
    fn lines(&self) -> Vec<String> {
        fs::read_to_string(&self.output).unwrap().lines().map(str::to_owned).collect()
    }

    /// Waits until it has printed this many lines.
    pub(crate) fn wait_for_lines(&self, count: usize) {
        eventually(&self.visit.to_string(), || match self.lines() {
            lines if lines.len() >= count => Ok(()),
            lines => Err(format!("{lines:?}")),
        });
    }

    /// Waits for its end. Returns what it printed.
    pub(crate) fn end(mut self) -> Vec<String> {
        let name = self.visit.to_string();
        // All clients read 20 MB at once, on a machine that may be busy.
        let most = std::time::Duration::from_secs(300);
        let status = within(most, &name, || match self.child.try_wait().unwrap() {
            Some(status) => Ok(status),
            None => Err(format!("it still runs, and printed {:?}", self.lines())),
        });
        assert!(status.success(), "{name}: {status}, {:?}", self.lines());
        self.lines()
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        // It has ended already, unless the test failed.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Every client on every way to a server.
pub(crate) fn visits(deployment: &Deployment, scratch: &Scratch, programs: &Path) -> Vec<Visit> {
    needs::program("jq", "jq");
    needs::program("node", "nodejs");
    needs::browser();
    let pairs = CLIENTS
        .iter()
        .flat_map(|client| deployment.routes.iter().map(move |route| (client, route)));
    let visits = pairs.map(|(client, route)| {
        let folder = scratch.path().join(format!("{} by {}", client.name, route.name));
        fs::create_dir(&folder).unwrap();
        symlink(programs.join("node_modules"), folder.join("node_modules")).unwrap();
        Visit { client, route: route.clone(), folder }
    });
    visits.collect()
}
