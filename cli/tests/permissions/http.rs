//! Every HTTP route without permission.

use std::io::{BufRead, BufReader};

use serde_json::{Value, json};

use super::Permission::{Append, Group, Issue, Manage, Read};
use super::routes::{self, Route, is_match};
use super::{Permission, Server, assert_reveals_nothing, bearer};
use crate::common::Scratch;
use crate::common::http::{Response, exchange, open};
use crate::common::serving::Node;

/// The paths that anybody may `GET`, with the reason. `OPTIONS` is open too, because a browser
/// sends its preflight request without a token.
const OPEN: [(&str, &str); 7] = [
    ("/livez", "a supervisor has no token"),
    ("/readyz", "a load balancer has no token"),
    ("/status", "for monitoring; it hides the names of streams"),
    ("/metrics", "for monitoring; it hides the names of streams"),
    ("/openapi.yaml", "the same text on every server"),
    ("/", "the web UI must load before it can ask for a token"),
    ("/page/*", "the static files of the web UI"),
];

const TEXT: &str = "content-type: text/plain\r\n";
const JSON: &str = "content-type: application/json\r\n";
const EVENTS: &str = "accept: text/event-stream\r\n";
const SESSION: &str = "content-type: s2s/proto\r\n";
const PROTOBUF: &str = "content-type: application/protobuf\r\n";
/// Stands for the owner's claim in a body.
const CLAIM: &str = "CLAIM";

/// The owner's requests before the test.
const SETUP: &[Case] = &[
    case("PUT /v1/stream/treasury%2Fledger").headers(TEXT).body("doubloon"),
    case("POST /v1/stream/treasury%2Fledger").headers(TEXT).body("doubloon"),
    case("POST /v1/log/append")
        .body(r#"[{"stream":"treasury/ledger","consumer":"billing","from":0,"to":1}]"#),
    case("PUT /v1/streams/treasury%2Fold"),
    case("POST /page/api/change-topic")
        .headers(JSON)
        .body(r#"{"topic":"treasury.coins","change":{"create":{"partitions":2,"settings":{}}}}"#),
    case("POST /v1/access-tokens").body(r#"{"id":"courier","scope":{"ops":["list-basins"]}}"#),
];

/// In an order in which all succeed for the owner.
const CASES: &[Case] = &[
    case("GET /page/api/cluster").filtered().shown_to_monitor(),
    case("GET /page/api/disk").filtered().shown_to_monitor(),
    case("GET /page/api/disk?prefix=treasury/").filtered().shown_to_monitor(),
    case("GET /page/api/lag").filtered().refused_to_monitor(),
    case("GET /page/api/tree").filtered().refused_to_monitor(),
    case("GET /page/api/tree?prefix=treasury/").filtered().refused_to_monitor(),
    case("GET /page/api/consumers?stream=treasury/ledger").needs(&[Read]),
    case("GET /page/api/tree?sort=-bytes").filtered().refused_to_monitor(),
    case("GET /page/api/clients").needs(&[Manage]).by_prefix().shown_to_monitor(),
    case("GET /page/api/topics").filtered().refused_to_monitor(),
    case("GET /page/api/tokens").needs(&[Read]).by_prefix().shown_to_monitor(),
    case("GET /page/api/topic?topic=treasury.coins").needs(&[Read]),
    case("POST /page/api/search").needs(&[Read]).headers(JSON).body(r#"{"source":{"topic":"treasury.coins"}}"#),
    case("POST /page/api/search").needs(&[Read]).headers(JSON).body(r#"{"source":{"stream":"treasury/ledger"},"text":"o"}"#),
    case("POST /page/api/choose-partition").needs(&[Append]).headers(JSON).body(r#"{"topic":"treasury.coins","key":"a"}"#),
    case("GET /page/api/groups").filtered().refused_to_monitor(),
    case("GET /page/api/group?group=billing").outsider_gets(Some(404)),
    case("GET /page/api/lag?topic=treasury.coins").needs(&[Read]),
    case("POST /page/api/preview-topic").needs(&[Manage]).headers(JSON).body(r#"{"topic":"treasury.coins","change":"delete"}"#),
    case("POST /page/api/preview-stream").needs(&[Read, Manage]).headers(JSON).body(r#"{"stream":"treasury/ledger","change":"delete"}"#),
    case("POST /page/api/preview-delete-group").needs(&[Read, Group]).headers(JSON).body(r#"{"group":"billing","streams":["treasury/ledger"]}"#),
    case("POST /page/api/seek-group").needs(&[Read, Group]).headers(JSON).body(r#"{"group":"billing","to":"end","topics":["treasury.coins"]}"#),
    case("POST /page/api/delete-group").needs(&[Read, Group]).headers(JSON).body(r#"{"group":"billing","topics":["treasury.coins"]}"#),
    case("POST /page/api/change-topic").needs(&[Manage]).headers(JSON).body(r#"{"topic":"treasury.coins","change":{"force":{"retention.ms":"9000"}}}"#),
    case("POST /page/api/change-topic").needs(&[Manage]).headers(JSON).body(r#"{"topic":"treasury.coins","change":"delete"}"#),
    case("GET /v1/stream/treasury%2Fledger").needs(&[Read]),
    case("GET /v1/stream/treasury%2Fledger?offset=-1&live=long-poll").needs(&[Read]),
    case("GET /v1/stream/treasury%2Fledger?offset=-1&live=sse").needs(&[Read]),
    case("POST /v1/stream/treasury%2Fledger").needs(&[Append]).headers(TEXT).body("x"),
    case("POST /v1/stream/treasury%2Fold").needs(&[Append]).headers("stream-closed: true\r\n"),
    case("PUT /v1/stream/treasury%2Fledger").needs(&[Manage]).headers(TEXT),
    case("PUT /v1/stream/treasury%2Fa").needs(&[Manage, Append]).headers(TEXT).body("x"),
    case("PUT /v1/stream/elsewhere%2Ffork").headers("stream-forked-from: /v1/stream/treasury/ledger\r\n"),
    case("DELETE /v1/stream/treasury%2Fold").needs(&[Manage]),
    case("GET /v1/log/records?prefix=").needs(&[Read]).by_prefix(),
    case("GET /v1/log/records?prefix=treasury/").needs(&[Read]).by_prefix().headers(EVENTS),
    case("POST /v1/log/claim").needs(&[Read, Append]).body(r#"{"renew":CLAIM,"seconds":0}"#),
    case("POST /v1/log/claim").needs(&[Read, Append]).body(r#"{"consumer":"a","stream":"treasury/ledger"}"#),
    case("POST /v1/log/claim").needs(&[Read, Append]).body(r#"{"consumer":"b","prefix":"treasury/"}"#).by_prefix(),
    case("POST /v1/log/append").needs(&[Append]).body(r#"[{"stream":"treasury/ledger","records":[{"body":"x"}]}]"#),
    case("POST /v1/log/append").needs(&[Read, Append]).body(r#"[{"stream":"treasury/ledger","consumer":"billing","from":1,"to":2}]"#),
    case("POST /v1/log/append").needs(&[Manage]).body(r#"[{"stream":"treasury/b","create":true}]"#),
    case("POST /v1/log/append").body(r#"[{"stream":"elsewhere/c","create":true},{"stream":"treasury/c","create":true}]"#),
    case("GET /v1/streams").filtered(),
    case("GET /v1/streams").filtered().headers("s2-basin: treasury\r\n"),
    case("POST /v1/streams").needs(&[Manage]).body(r#"{"stream":"treasury/d"}"#),
    case("GET /v1/streams/treasury%2Fledger").needs(&[Read]),
    case("PUT /v1/streams/treasury%2Fledger").needs(&[Manage]),
    case("PATCH /v1/streams/treasury%2Fledger").needs(&[Manage]).body(r#"{"retention_policy":{"age":9999}}"#),
    case("GET /v1/streams/treasury%2Fledger/records?seq_num=0").needs(&[Read]),
    case("GET /v1/streams/treasury%2Fledger/records?seq_num=0&count=1").needs(&[Read]).headers(EVENTS),
    case("GET /v1/streams/treasury%2Fledger/records?seq_num=0&count=1").needs(&[Read]).headers(SESSION),
    case("GET /v1/streams/treasury%2Fledger/records/tail").needs(&[Read]),
    case("POST /v1/streams/treasury%2Fledger/records").needs(&[Append]).body(r#"{"records":[{"body":"x"}]}"#),
    case("POST /v1/streams/treasury%2Fledger/records").needs(&[Append]).headers(PROTOBUF).body("\x0a\x03\x1a\x01x"),
    case("POST /v1/streams/treasury%2Fledger/records").needs(&[Append]).headers(SESSION).body("\0\0\x06\0\x0a\x03\x1a\x01x"),
    case("POST /v1/streams/treasury%2Fledger/records").needs(&[Append]).body(r#"{"records":[{"headers":[["","fence"]],"body":"x"}]}"#),
    // The command `trim`, to sequence number 1.
    case("POST /v1/streams/treasury%2Fledger/records").needs(&[Manage]).headers("s2-format: base64\r\n").body(r#"{"records":[{"headers":[["","dHJpbQ=="]],"body":"AAAAAAAAAAE="}]}"#),
    case("DELETE /v1/streams/treasury%2Fledger").needs(&[Manage]),
    case("GET /v1/access-tokens").filtered(),
    // An issuer may name any scope, because its own permissions limit the token too.
    case("POST /v1/access-tokens").needs(&[Issue]).outsider_gets(None).body(r#"{"id":"a","scope":{"basins":{"exact":"treasury"},"streams":{"prefix":""},"ops":["read"]}}"#),
    case("DELETE /v1/access-tokens/courier").needs(&[Issue]).outsider_gets(Some(404)).exact_gets(404),
    case("GET /v1/basins").filtered(),
    case("POST /v1/basins").needs(&[Manage]).by_prefix().body(r#"{"basin":"treasury-new"}"#),
    case("GET /v1/basins/treasury").needs(&[Read]).by_prefix(),
    case("PUT /v1/basins/treasury").needs(&[Manage]).by_prefix(),
    case("PATCH /v1/basins/treasury").needs(&[Manage]).by_prefix().body(r#"{"create_stream_on_read":true}"#),
    case("DELETE /v1/basins/treasury").needs(&[Manage]).by_prefix(),
];

#[derive(Clone, Copy, Debug)]
struct Case {
    /// The method and the target.
    request: &'static str,
    headers: &'static str,
    body: &'static str,
    /// A token is refused if it lacks only one of these.
    needs: &'static [Permission],
    /// `None` if the outsider has the permission.
    outsider_status: Option<u16>,
    /// `None` if the exact names of the owner's streams suffice.
    exact_status: Option<u16>,
    /// Otherwise a monitor is an outsider.
    is_shown_to_monitor: bool,
    /// Whether a monitor is refused, although an outsider is not.
    is_refused_to_monitor: bool,
}

const fn case(request: &'static str) -> Case {
    Case {
        request,
        headers: "",
        body: "",
        needs: &[],
        outsider_status: Some(403),
        exact_status: None,
        is_shown_to_monitor: false,
        is_refused_to_monitor: false,
    }
}

impl Case {
    const fn headers(self, headers: &'static str) -> Case {
        Case { headers, ..self }
    }

    const fn body(self, body: &'static str) -> Case {
        Case { body, ..self }
    }

    const fn needs(self, needs: &'static [Permission]) -> Case {
        Case { needs, ..self }
    }

    /// Each valid token gets a response, with only what it may see.
    const fn filtered(self) -> Case {
        self.outsider_gets(Some(200))
    }

    const fn outsider_gets(self, outsider_status: Option<u16>) -> Case {
        Case { outsider_status, ..self }
    }

    /// It is about all names with a prefix, so exact names do not suffice.
    const fn by_prefix(self) -> Case {
        self.exact_gets(403)
    }

    const fn exact_gets(self, status: u16) -> Case {
        Case { exact_status: Some(status), ..self }
    }

    const fn shown_to_monitor(self) -> Case {
        Case { is_shown_to_monitor: true, ..self }
    }

    const fn refused_to_monitor(self) -> Case {
        Case { is_refused_to_monitor: true, ..self }
    }

    /// Each `GET` is also sent as `HEAD`.
    fn requests(&self) -> Vec<String> {
        let head = self.request.strip_prefix("GET").map(|target| format!("HEAD{target}"));
        head.into_iter().chain([self.request.to_owned()]).collect()
    }

    fn covers(&self, route: &Route) -> bool {
        let pattern = format!("{} {}", route.method, route.path);
        self.requests().iter().any(|request| is_match(&pattern, request.split('?').next().unwrap()))
    }
}

fn send(node: &Node, request: &str, headers: &str, body: &str) -> Response {
    exchange(&node.http, request, headers, body).expect(request)
}

/// Sends a request whose response must reveal nothing. Returns the status.
fn attempt(node: &Node, request: &str, headers: &str, body: &str) -> u16 {
    let response = send(node, request, headers, body);
    assert_reveals_nothing(&format!("{request} {headers} {body}"), &format!("{response:?}"));
    response.status
}

fn json_of(server: &Server, secret: &str, request: &str, body: &str) -> Value {
    let response = send(&server.node, request, &bearer(secret), body);
    assert!(response.status < 300, "{request}: {response:?}");
    serde_json::from_str(&response.body).unwrap()
}

fn assert_succeeds(node: &Node, secret: &str, case: &Case, body: &str) {
    let headers = bearer(secret) + case.headers;
    let response = open(&node.http, case.request, &headers, body).unwrap();
    // Only the first line, because events do not end.
    let line = BufReader::new(response).lines().next().unwrap().unwrap();
    assert!(line.starts_with("HTTP/1.1 20"), "{case:?}: {line}");
}

fn start(scratch: &Scratch) -> Server {
    let server = Server::start(scratch, &[]);
    set_up(&server);
    server
}

fn set_up(server: &Server) {
    for case in SETUP {
        assert_succeeds(&server.node, &server.owner, case, case.body);
    }
}

/// Claims a record for the owner. Returns what replaces [`CLAIM`].
fn claim(server: &Server) -> String {
    let wanted = r#"{"consumer":"billing","stream":"treasury/ledger","seconds":3600}"#;
    json_of(server, &server.owner, "POST /v1/log/claim", wanted)["commit"].to_string()
}

/// Issues a token with all operations on the streams and basins that begin with `prefix`.
fn issue(server: &Server, issuer: &str, prefix: &str) -> String {
    let all = json!({"read": true, "write": true});
    let scope = json!({"basins": {"prefix": prefix}, "streams": {"prefix": ""},
        "op_groups": {"basin": all, "stream": all},
        "ops": ["list-basins", "create-basin", "delete-basin"]});
    let body = json!({"id": format!("guest{prefix}"), "scope": scope}).to_string();
    let issued = json_of(server, issuer, "POST /v1/access-tokens", &body);
    issued["access_token"].as_str().unwrap().to_owned()
}

#[test]
fn each_route_has_a_case_or_is_open() {
    let scratch = Scratch::new();
    let server = start(&scratch);
    let state_before = server.state();
    let routes = routes::find(|request| send(&server.node, request, &bearer(&server.outsider), ""));
    for route @ Route { method, path } in &routes {
        let request = format!("{method} {path}");
        match OPEN.iter().find(|(pattern, _)| is_match(pattern, path)) {
            Some((_, reason)) if ["GET", "HEAD"].contains(method) => {
                for headers in [String::new(), bearer(&server.outsider)] {
                    assert_eq!(
                        attempt(&server.node, &request, &headers, ""),
                        200,
                        "{path}: {reason}"
                    );
                }
            }
            _ => assert!(CASES.iter().any(|case| case.covers(route)), "{request} has no case"),
        }
    }
    for case in CASES {
        assert!(routes.iter().any(|route| case.covers(route)), "no route was found for {case:?}");
    }
    for (pattern, _) in OPEN {
        assert!(routes.iter().any(|route| is_match(pattern, &route.path)), "{pattern} is missing");
    }
    assert_eq!(server.state(), state_before);
}

#[test]
fn each_route_refuses_a_client_without_permission() {
    let scratch = Scratch::new();
    let server = start(&scratch);
    let claim = claim(&server);
    check_refusals(&server, &[&server.node], "cairnlog_unknown", &claim);
    for case in CASES {
        assert_succeeds(&server.node, &server.owner, case, &case.body.replace(CLAIM, &claim));
    }
}

#[test]
fn exact_names_suffice_for_each_route_that_names_no_prefix() {
    let scratch = Scratch::new();
    let server = start(&scratch);
    check_exact_names(&server, &server.node, &claim(&server));
}

#[test]
#[ignore = "slow"]
fn each_route_refuses_a_revoked_or_lacking_token_at_leader_and_follower() {
    let scratch = Scratch::new();
    let (cluster, server) = Server::start_with_followers(&scratch, &[]);
    set_up(&server);
    let follower = &cluster.nodes[&2];
    let nodes = [&server.node, follower];
    server.entries.revoke(&nodes);
    let claim = claim(&server);
    check_refusals(&server, &nodes, &server.entries.revocable, &claim);
    check_exact_names(&server, follower, &claim);
}

fn check_exact_names(server: &Server, node: &Node, claim: &str) {
    let exact = &server.entries.exact;
    for case in CASES {
        let body = case.body.replace(CLAIM, claim);
        if let Some(expected) = case.exact_status {
            let status = attempt(node, case.request, &(bearer(exact) + case.headers), &body);
            assert_eq!(status, expected, "{case:?}");
        } else {
            assert_succeeds(node, exact, case, &body);
        }
    }
}

/// `invalid` is a secret that the token file lacks.
fn check_refusals(server: &Server, nodes: &[&Node], invalid: &str, claim: &str) {
    // Its scope limits the first, and its issuer the others.
    let issued = [
        issue(server, &server.owner, "elsewhere"),
        issue(server, &server.outsider, ""),
        issue(server, &server.entries.neighbour, "t"),
        issue(server, &server.entries.monitor, "tr"),
    ];
    let state_before = server.state();
    for case in CASES {
        let body = case.body.replace(CLAIM, claim);
        for node in nodes {
            for request in case.requests() {
                let status =
                    |token: String| attempt(node, &request, &(token + case.headers), &body);
                assert_eq!(status(String::new()), 401, "{case:?}");
                assert_eq!(status(bearer(invalid)), 401, "{case:?}");
                if let Some(expected) = case.outsider_status {
                    assert_eq!(status(bearer(&server.outsider)), expected, "{case:?}");
                    assert_eq!(status(bearer(&server.entries.neighbour)), expected, "{case:?}");
                }
                let monitor = bearer(&server.entries.monitor);
                if case.is_shown_to_monitor {
                    let response = send(node, &request, &monitor, &body);
                    assert_eq!(response.status, 200, "{case:?}");
                    assert!(!response.body.contains("doubloon"), "{case:?} shows a record");
                } else if case.is_refused_to_monitor {
                    assert_eq!(status(monitor), 403, "{case:?}");
                } else if let Some(expected) = case.outsider_status {
                    assert_eq!(status(monitor), expected, "{case:?}");
                }
                for secret in &issued {
                    let status = status(bearer(secret));
                    assert!(
                        status == 403 || Some(status) == case.outsider_status,
                        "{status}: {case:?}"
                    );
                }
                for needed in case.needs {
                    for secret in server.all_lacking(*needed) {
                        assert_eq!(status(bearer(secret)), 403, "{needed:?}: {case:?}");
                    }
                }
            }
            let (_, target) = case.request.split_once(' ').unwrap();
            let preflight = attempt(node, &format!("OPTIONS {target}"), case.headers, &body);
            assert!(matches!(preflight, 204 | 401), "{preflight}: {case:?}");
        }
        assert_eq!(server.state(), state_before, "{case:?}");
    }
}
