//! One table of failures of real servers, against each display of the verdict: `status`, `/readyz`,
//! the metrics, the alerts in `promtool`, and the web UI in a browser.

use std::fmt::Debug;
use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use serde_json::{Value, json};

use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually, serve};
use crate::common::{Scratch, assert_code, feed, needs, stdout_of, without_variables};
use crate::node;

/// A failure, and what the displays must say.
struct Row {
    name: &'static str,
    /// Brings the failure about, after that of the previous row.
    prepare: fn(&mut Stage),
    level: &'static str,
    /// The kind of the only cause.
    cause: Option<&'static str>,
    /// The state of the backup.
    backup: &'static str,
    /// The alerts that fire after 20 minutes, without the prefix `Cairnlog`.
    alerts: &'static [&'static str],
}

const TABLE: [Row; 7] = [
    Row {
        name: "a healthy cluster",
        prepare: Stage::start_cluster,
        level: "ok",
        cause: None,
        backup: "restorable",
        alerts: &[],
    },
    Row {
        name: "one node of three is down",
        prepare: |stage| stage.cluster.kill(3),
        level: "at_risk",
        cause: Some("unreachable"),
        backup: "restorable",
        alerts: &["HealthAtRisk", "Down", "NoFailover", "Fragile", "Problem"],
    },
    Row {
        name: "the quorum is lost",
        prepare: Stage::kill_leader,
        level: "down",
        cause: Some("no_quorum"),
        backup: "restorable",
        alerts: &["HealthDown", "Down", "NotReady"],
    },
    Row {
        name: "one zone holds the quorum",
        prepare: |stage| stage.restart_in(["east", "west", "east"]),
        level: "at_risk",
        cause: Some("zone"),
        backup: "restorable",
        alerts: &["HealthAtRisk", "Problem"],
    },
    Row {
        name: "the backup is unreachable",
        prepare: |stage| {
            stage.restart_in(ZONES);
            stage.link_backup_to("file");
            stage.append();
        },
        level: "attention",
        cause: Some("backup_fails"),
        backup: "unreachable",
        alerts: &["HealthAttention", "BackupFails"],
    },
    Row {
        name: "the backup is emptied",
        prepare: |stage| stage.link_backup_to("empty"),
        level: "at_risk",
        cause: Some("backup_broken"),
        backup: "broken",
        alerts: &["HealthAtRisk", "BackupFails", "Problem"],
    },
    Row {
        name: "a healthy single server",
        prepare: Stage::start_single_server,
        level: "ok",
        cause: None,
        backup: "none",
        alerts: &[],
    },
];

const ZONES: [&str; 3] = ["east", "west", "north"];
/// From best to worst.
const LEVELS: [&str; 4] = ["ok", "attention", "at_risk", "down"];

/// The servers that fail.
struct Stage {
    cluster: Cluster<Loopback>,
    /// It replaces the cluster.
    single: Option<Node>,
    scratch: Scratch,
}

impl Stage {
    fn new() -> Stage {
        let scratch = Scratch::new();
        fs::create_dir(scratch.path().join("disk")).unwrap();
        fs::create_dir(scratch.path().join("empty")).unwrap();
        fs::write(scratch.path().join("file"), "").unwrap();
        let backup = scratch.path().join("backup");
        // The interval also shortens the pause between two probes of the backup.
        let flags = ["--backup-to", backup.to_str().unwrap(), "--backup-interval-seconds", "1"];
        Stage { cluster: Cluster::prepared(Loopback, &flags), single: None, scratch }
    }

    fn start_cluster(&mut self) {
        self.link_backup_to("disk");
        self.restart_in(ZONES);
    }

    /// Starts or restarts each node that does not run in its zone, and waits for a current backup.
    fn restart_in(&mut self, zones: [&str; 3]) {
        for (number, zone) in (1..).zip(zones) {
            if self.cluster.nodes.contains_key(&number) {
                if self.cluster.status(number)["zone"] == zone {
                    continue;
                }
                self.cluster.kill(number);
            }
            self.cluster.start_with(number, &["--zone", zone]);
        }
        self.cluster.nodes.values().for_each(Node::wait_until_ready);
        self.append();
        eventually("a current backup", || {
            let status = self.cluster.status(self.cluster.leader());
            expect(&status["backup"]["restorable"]["end_lsn"], &status["end_lsn"], &status)
        });
    }

    fn kill_leader(&mut self) {
        self.cluster.kill(self.cluster.leader());
    }

    /// A link changes in one step, so the backup is never just missing.
    fn link_backup_to(&self, target: &str) {
        let link = self.scratch.path().join("link");
        symlink(target, &link).unwrap();
        fs::rename(link, self.scratch.path().join("backup")).unwrap();
    }

    fn append(&self) {
        let mut append = self.cluster.client("append --stream orders --create", &[1, 2, 3]);
        assert_code(&feed(&mut append, b"an apple\n"), 0);
    }

    fn start_single_server(&mut self) {
        self.cluster.nodes.clear();
        self.single = Some(serve(&self.scratch, &[]));
    }

    /// The servers that Prometheus scrapes. `None` is one that is down.
    fn targets(&self) -> Vec<Option<&Node>> {
        match &self.single {
            Some(single) => vec![Some(single)],
            None => (1..=3).map(|number| self.cluster.nodes.get(&number)).collect(),
        }
    }

    /// The server that the operator asks. A follower knows least, so it is preferred.
    fn asked(&self) -> &Node {
        let running = self.targets().into_iter().flatten();
        running.min_by_key(|server| status_of(server)["role"] == "leader").unwrap()
    }

    /// `cairnlog COMMAND`, with only the address of the asked server.
    fn client(&self, command: &str) -> Command {
        let mut client = self.asked().client(command);
        if self.single.is_none() {
            client.arg("--tls-dir").arg(self.cluster.certificates("client"));
        }
        client
    }
}

fn status_of(server: &Node) -> Value {
    serde_json::from_str(&server.status()).unwrap()
}

fn expect<T: PartialEq + Debug>(found: T, expected: T, output: &impl Debug) -> Result<(), String> {
    if found == expected { Ok(()) } else { Err(format!("{found:?}, not {expected:?}: {output:?}")) }
}

fn check_json(stage: &Stage, row: &Row) -> Result<(), String> {
    let status: Value =
        serde_json::from_slice(&stdout_of(&mut stage.client("status --format json"))).unwrap();
    let verdict = &status["verdict"];
    expect(verdict["level"].as_str(), Some(row.level), verdict)?;
    let causes = verdict["causes"].as_array().unwrap().iter();
    for cause in causes.clone() {
        let command = cause["next"].as_str().unwrap();
        expect(cause["text"].as_str().unwrap().contains(command), false, cause)?;
    }
    let kinds: Vec<&str> = causes.map(|cause| cause["kind"].as_str().unwrap()).collect();
    expect(kinds, Vec::from_iter(row.cause), verdict)
}

/// The text begins with the level, and has the cause and its command once.
fn check_text(bytes: &[u8], row: &Row) -> Result<(), String> {
    let text = String::from_utf8_lossy(bytes);
    // Messages about servers that do not respond may come first.
    let mut lines = text.lines().map(|line| line.trim_start_matches("cairnlog: "));
    let level =
        lines.find(|line| !line.starts_with("127.")).and_then(|line| line.split(':').next());
    expect(level, Some(row.level), &text)?;
    let counts = ["\n- ", "\n  Next"].map(|start| text.matches(start).count());
    expect(counts, [usize::from(row.cause.is_some()); 2], &text)
}

fn check_terminal(stage: &Stage, row: &Row) -> Result<(), String> {
    let status = stage.client("status");
    let words = std::iter::once(status.get_program()).chain(status.get_args());
    let words: Vec<String> = words.map(|word| format!("'{}'", word.to_str().unwrap())).collect();
    let mut script = without_variables("script");
    check_text(&stdout_of(script.args(["-qec", &words.join(" "), "/dev/null"])), row)
}

fn check_pipe(stage: &Stage, row: &Row) -> Result<(), String> {
    let output = stage.client("status").output().unwrap();
    assert!(output.status.success() && output.stdout.starts_with(b"node "), "{output:?}");
    match row.cause {
        Some(_) => check_text(&output.stderr, row),
        None => expect(output.stderr.is_empty(), true, &output),
    }
}

fn check_exit_code(stage: &Stage, row: &Row) -> Result<(), String> {
    let output = stage.client("status --check").output().unwrap();
    let code = i32::from(matches!(row.level, "at_risk" | "down"));
    expect(output.status.code(), Some(code), &output)?;
    check_text(&output.stdout, row)
}

/// Only an outage takes a running node out of service.
fn check_readiness(stage: &Stage, row: &Row) -> Result<(), String> {
    for server in stage.targets().into_iter().flatten() {
        let (code, reason) = server.get("/readyz")?;
        expect(code, if row.level == "down" { 503 } else { 200 }, &reason)?;
    }
    Ok(())
}

/// Each node exports the level of its `/status`. The worst is that of the cluster, and no node says
/// `ok` of a cluster that is not.
fn check_metrics(stage: &Stage, row: &Row) -> Result<(), String> {
    let mut exported: Vec<&str> = Vec::new();
    for server in stage.targets().into_iter().flatten() {
        let (_, metrics) = server.get("/metrics")?;
        let mut levels = LEVELS.to_vec();
        levels.retain(|level| metrics.contains(&format!("_health{{level=\"{level}\"}} 1\n")));
        let verdict = status_of(server)["verdict"].take();
        expect(&levels, &Vec::from_iter(verdict["level"].as_str()), &verdict)?;
        exported.extend(levels);
    }
    expect(exported.contains(&"ok"), row.level == "ok", &exported)?;
    let worst = LEVELS.into_iter().rfind(|level| exported.contains(level));
    expect(worst, Some(row.level), &exported)
}

/// Evaluates all rules as if the present metrics had lasted for 20 minutes.
fn check_alerts(stage: &Stage, row: &Row) -> Result<(), String> {
    let mut series = Vec::new();
    for (index, target) in stage.targets().into_iter().enumerate() {
        let metrics = match target {
            Some(server) => server.get("/metrics")?.1 + "up 1\n",
            None => "up 0\n".to_owned(),
        };
        for line in metrics.lines().filter(|line| !line.starts_with('#')) {
            let (sample, value) = line.rsplit_once(' ').unwrap();
            let (name, labels) = sample.split_once('{').unwrap_or((sample, "}"));
            let sample = format!("{name}{{job=\"cairnlog\",instance=\"{index}\",{labels}");
            series.push(json!({"series": sample, "values": format!("{value}+0x20")}));
        }
    }
    let firing = row.alerts.iter().map(|name| format!("{{alertname=\"Cairnlog{name}\"}}"));
    let firing: Value = firing.map(|labels| json!({"labels": labels, "value": 1})).collect();
    // The free space of the machine is not part of the table.
    let query = r#"group by(alertname) (ALERTS{alertstate="firing",alertname!="CairnlogDiskLow"})"#;
    let test = json!({"interval": "1m", "input_series": series,
        "promql_expr_test": [{"expr": query, "eval_time": "20m", "exp_samples": firing}]});
    let rules = concat!(env!("CARGO_MANIFEST_DIR"), "/packaging/alerts.yaml");
    let file = stage.scratch.path().join("alerts-test.yaml");
    fs::write(&file, json!({"rule_files": [rules], "tests": [test]}).to_string()).unwrap();
    let mut promtool = needs::program("promtool", "prometheus");
    let output = promtool.args(["test", "rules"]).arg(file).output().unwrap();
    expect(output.status.code(), Some(0), &output)
}

/// The script waits for the page by itself.
fn check_web_ui(stage: &Stage, row: &Row) {
    let packages = Scratch::new();
    let script =
        concat!(env!("CARGO_MANIFEST_DIR"), "/tests/programs/web_ui/page-verdict.test.mjs");
    let mut test = node(&packages, &needs::clients(), script);
    test.env("SERVER_URL", format!("http://{}", stage.asked().http));
    test.env("LEVEL", row.level).env("CAUSE", row.cause.unwrap_or_default());
    stdout_of(test.env("BACKUP", row.backup));
}

#[test]
#[ignore = "needs outside clients, promtool and script"]
fn all_displays_agree_on_each_failure() {
    needs::browser();
    needs::program("script", "bsdutils");
    let mut stage = Stage::new();
    for row in &TABLE {
        eprintln!("== {}", row.name);
        (row.prepare)(&mut stage);
        let wait_for = |display: &str, check: fn(&Stage, &Row) -> Result<(), String>| {
            eventually(&format!("{}, {display}", row.name), || check(&stage, row));
        };
        wait_for("status as JSON", check_json);
        wait_for("status on a terminal", check_terminal);
        wait_for("status in a pipe", check_pipe);
        wait_for("status --check", check_exit_code);
        wait_for("/readyz", check_readiness);
        wait_for("the metrics", check_metrics);
        wait_for("the alerts", check_alerts);
        check_web_ui(&stage, row);
    }
}
