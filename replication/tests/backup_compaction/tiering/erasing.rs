//! The erasure of a key that is only in cold objects.

use cairnlog_backup::{MemoryStore, erase_copied};
use cairnlog_engine::cold::ColdAccess;
use cairnlog_engine::streams::server::{CleaningStep, KeySearch, KeyStep};
use cairnlog_engine::streams::{NewRecord, StreamAppend, StreamError};
use cairnlog_format::packed::{unpack_object, unpacked_bytes};

use super::node::{Node, creating, files_of, set_index};
use super::twins::{Twins, waiting};
use crate::backup_compaction::{MARKER, hooked, prune_all};

fn has_marker(bytes: &[u8]) -> bool {
    bytes.windows(MARKER.len()).any(|window| window == MARKER.as_bytes())
}

/// Also looks at the objects that no manifest lists.
fn objects_with_marker(store: &MemoryStore) -> Vec<String> {
    let mut objects = store.objects();
    objects.retain(|(_, stored)| {
        let unpacked = unpacked_bytes(stored).map(|bytes| unpack_object(stored, bytes).unwrap());
        has_marker(unpacked.as_ref().unwrap_or(stored))
    });
    objects.into_iter().map(|(name, _)| name).collect()
}

fn finish(node: &Node, mut search: KeySearch) -> Result<KeySearch, StreamError> {
    while !search.is_done() {
        match search.step(&node.streams, MARKER.as_bytes())? {
            KeyStep::Next(next) => search = next,
            KeyStep::NeedsMarker => node.append(search.marker()),
            KeyStep::Remove { mut removal, next } => loop {
                match removal.step(&node.streams)? {
                    CleaningStep::Done { .. } => {
                        search = next;
                        break;
                    }
                    step => node.carry_out(&step),
                }
            },
        }
    }
    Ok(search)
}

/// Three cold segments have the key, and a prune can compact each of them.
fn twins_with_cold_key() -> Twins {
    let twins = Twins::empty(1);
    for _ in 0..3 {
        for key in [MARKER, "another customer"] {
            twins.append(&creating("s/customers").whole(NewRecord::new("address").key(key)));
        }
        twins.each(|node| node.fill("dead", 1));
    }
    twins.append(&StreamAppend::to("dead").deleting());
    twins.drop_all();
    twins
}

#[test]
fn an_erased_key_is_in_no_cold_object() {
    for state in ["intact", "stale", "missing"] {
        println!("the index is {state}");
        let twins = twins_with_cold_key();
        let memory = &*twins.tiered.memory;
        let before_prune = files_of(memory, "index/");
        assert!(prune_all(memory).unwrap().compacted_objects > 0);
        let after_prune = files_of(memory, "index/");
        let index = match state {
            "intact" => after_prune,
            "stale" => before_prune,
            _ => Vec::new(),
        };
        set_index(memory, &index);
        assert!(objects_with_marker(memory).len() >= 3);

        twins.each(|node| {
            let found = waiting(|| finish(node, KeySearch::new("s/customers"))).unwrap();
            assert_eq!(found.found_records(), 3);
            waiting(|| finish(node, found.removing())).unwrap();
        });
        let end_lsn = twins.tiered.log().end_lsn();
        twins.append(&StreamAppend::to_log().erasing(end_lsn));
        twins.drop_all();
        set_index(memory, &index);
        let erasure = erase_copied(memory, end_lsn, &mut |_| Ok(())).unwrap();
        assert!(erasure.restorable_from_lsn().is_some(), "{erasure:?}");
        assert_eq!(objects_with_marker(memory), [""; 0]);

        assert_eq!(twins.tiered.info("s/customers").kept_records(), 3);
        twins.assert_same(&twins.queries(1), ColdAccess::Wait);
        twins.tiered.connect(twins.tiered.store());
        twins.assert_same(&twins.queries(1), ColdAccess::Wait);
    }
}

#[test]
fn a_search_for_a_key_fails_without_one_of_its_objects() {
    let node = twins_with_cold_key().tiered;
    let names = objects_with_marker(&node.memory);
    assert_eq!(names.len(), 3);
    for name in names {
        node.connect(hooked(&node.store(), move |_, requested, _| requested != name));
        let result = waiting(|| finish(&node, KeySearch::new("s/customers")));
        assert!(result.as_ref().is_err_and(StreamError::is_cold), "{result:?}");
    }
}
