//! Tests the JSON form of the register.

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::LeaderId;
use cairnlog_protocol::failover::EpochRequest;
use cairnlog_protocol::node_id::NodeId;

use super::*;

fn node(number: u64) -> NodeId {
    NodeId::new(number).expect("not 0")
}

#[test]
fn json_decodes_to_the_same_register() {
    let members: Members = [(node(1), 11), (node(2), 12), (node(3), u128::MAX)].into();
    let known = Members { lost: [node(2)].into(), ..members };
    let wanted = Some([(node(1), 11), (node(2), 12), (node(3), 5)].into());
    let claim = EpochRequest { above: Epoch::NONE, insists: true, members: known, wanted };
    let leader = LeaderId { node: 3, incarnation: u128::MAX, nonce: 6 };
    let register = Register::default().taken(u128::MAX - 1, leader, &claim);
    assert_eq!(register.sets.earlier.len(), 1);
    let text = register_to_json(&register);
    crate::golden_tests::assert_kept("register", [("Register", text.clone().into_bytes())]);
    assert_eq!(register_from_json(&text).expect("it is one"), register);
    for wrong in [
        String::new(),
        "{}".to_owned(),
        text.replace("\"version\":1", "\"version\":2"),
        text.replace("\"lost\":[2]", "\"lost\":[0]"),
        text.replace("\"lineage_id\":\"f", "\"lineage_id\":\"x"),
    ] {
        assert_ne!(wrong, text);
        register_from_json(&wrong).expect_err("it is none");
    }
}
