//! Basins beside a node of release 0.1.0, which has none.

use super::lead;
use crate::common::http::exchange;
use crate::common::releases::release_of_format_4;
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually};

/// The body of the response, followed by its status.
fn request(node: &Node, method: &str, path: &str, body: &str) -> String {
    let request = format!("{method} /v1/{path}");
    let response = exchange(&node.http, &request, "s2-basin: web-shop\r\n", body).unwrap();
    format!("{}{}", response.body, response.status)
}

#[test]
#[ignore = "deep: needs release 0.1.0"]
fn a_basin_works_without_creation_beside_an_old_node() {
    let released = release_of_format_4();
    let mut cluster = Cluster::prepared(Loopback, &[]);
    cluster.programs.insert(3, released);
    cluster.start_all();
    cluster.nodes.values().for_each(Node::wait_until_ready);
    let expect = |method: &str, path: &str, body: &str, status: &str| {
        eventually(path, || {
            let response = request(&cluster.nodes[&2], method, path, body);
            if response.ends_with(status) { Ok(response) } else { Err(response) }
        })
    };

    let batch = r#"{"records": [{"body": "a pear"}]}"#;
    let config = r#"{"storage_class": "express", "timestamping": {"mode": "arrival"}}"#;
    for leader in [3, 1] {
        lead(&cluster, leader);
        let stream = format!("streams/cart-{leader}");
        let records = format!("{stream}/records");
        expect("POST", &records, batch, "404");
        expect("PUT", &stream, config, "201");
        expect("PATCH", &stream, config, "200");
        expect("POST", &records, batch, "200");
        assert!(expect("GET", "basins", "", "200").contains(r#""basins":[]"#));
        // An election causes the same status.
        eventually("a refusal that asks for the upgrade", || {
            let refused = expect("PUT", "basins/web-shop", "", "503");
            if refused.contains("upgrade") {
                Ok(())
            } else {
                Err(format!("leader {leader}: {refused}"))
            }
        });
    }
}
