//! Tests of the packed set against plain ranges, and of what a change copies.

use std::iter::once;

use proptest::prelude::*;

use super::*;

const END: u64 = 30_000;

fn set_of(is_member: impl Fn(u64) -> bool) -> Holes {
    (0..END).filter(|number| is_member(*number)).map(|number| number..number + 1).collect()
}

fn encoded(holes: &Holes) -> Vec<u8> {
    let mut bytes = Vec::new();
    holes.encode(&mut bytes);
    bytes
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    /// HOLESET-1. Each step adds every n-th number of a range.
    #[test]
    fn a_set_does_not_depend_on_its_history(
        steps in prop::collection::vec((0..END, 0..9000_u64, 1..6_u64), 0..5),
        start in 0..END / 2,
        end in END / 2..END,
    ) {
        let adds = |&(first, length, n): &(u64, u64, u64), number: u64| {
            (first..first + length).contains(&number) && (number - first).is_multiple_of(n)
        };
        let steps = [vec![(0, END, 3)], steps].concat();
        let mut holes = Holes::default();
        for step in &steps {
            holes = holes.union(&set_of(|number| adds(step, number)));
        }
        let holes = holes.within(&(start..end));
        let is_member = |number: u64| {
            (start..end).contains(&number) && steps.iter().any(|step| adds(step, number))
        };

        let bytes = encoded(&set_of(is_member));
        prop_assert_eq!(holes.encoded_bytes(), to_u64(bytes.len()));
        prop_assert_eq!(Holes::decode(&bytes), Some(holes.clone()));
        prop_assert_eq!(encoded(&holes), bytes);
        let mut count = 0;
        for number in 0..END {
            if number.is_multiple_of(47) {
                prop_assert_eq!(holes.contains(number), is_member(number));
                prop_assert_eq!(holes.count_in(&(0..number)), count);
                prop_assert!(!is_member(holes.next_kept(number)));
            }
            count += u64::from(is_member(number));
        }
    }
}

#[test]
fn a_change_joins_ranges_across_chunks_and_shares_the_other_chunks() {
    let holes = set_of(|number| number.is_multiple_of(2));
    let edge = chunks_of(&holes).newer[0].chunk.span.end;
    let joined = holes.union(&set_of(|number| number == edge));
    assert_eq!(joined.next_kept(edge - 1), edge + 2);
    assert!(Arc::ptr_eq(&chunks_of(&holes).newer[4].chunk, &chunks_of(&joined).newer[4].chunk));
}

#[test]
fn malformed_bytes_are_refused() {
    assert_eq!(Holes::decode(&[0, 2, 0x80, 1, 1]), Some(Holes::from_iter([0..2, 130..131])));
    let overflow = [vec![0xff; 9], vec![1, 1]].concat();
    for bytes in [vec![1], vec![1, 0], vec![1, 1, 0, 1], vec![1, 1, 0x80], overflow] {
        assert_eq!(Holes::decode(&bytes), None, "{bytes:?}");
    }
}

/// The holes of `count` aborts of one record, which alternate with commits.
fn aborts(count: u64) -> impl Iterator<Item = Range<u64>> {
    (0..count).map(|number| 4 * number..4 * number + 1)
}

fn chunks_of(holes: &Holes) -> &Chunks {
    holes.0.as_deref().unwrap()
}

/// HOLESET-2.
#[test]
fn an_abort_after_a_million_others_copies_only_the_newest_chunks() {
    let mut holes: Holes = aborts(1_000_000).collect();
    let mut list_copies = 0;
    for hole in aborts(1_040_000).skip(1_000_000) {
        let changed = holes.union(&once(hole).collect());
        assert!(chunks_of(&changed).newer.len() <= 2 * NEWER_CHUNKS_MIN);
        let is_shared = std::ptr::eq(chunks_of(&holes).older(), chunks_of(&changed).older());
        list_copies += u32::from(!is_shared);
        holes = changed;
    }
    assert_eq!(list_copies, 1);
    assert!(holes.ranges_from(0).eq(aborts(1_040_000)));
    assert_eq!(holes.count_in(&(4..4 * 1_030_000)), 1_029_999);

    let memory_of = |PlacedChunk { chunk, .. }: &PlacedChunk| {
        let marks_bytes = chunk.marks.capacity() * size_of::<Mark>();
        size_of::<PlacedChunk>() + size_of::<Chunk>() + chunk.bytes.capacity() + marks_bytes
    };
    let memory_bytes = to_u64(holes.chunks().map(memory_of).sum::<usize>());
    assert_eq!(holes.encoded_bytes(), 2 * 1_040_000);
    assert!(memory_bytes <= holes.encoded_bytes() * 5 / 4, "{memory_bytes}");
}

/// HOLESET-1, at the ends of the shared list, of a chunk, and of the ranges before a mark.
#[test]
fn a_range_joins_its_neighbour_at_each_edge() {
    let holes: Holes = aborts(70_000).collect();
    let older_end = chunks_of(&holes).older().last().unwrap().chunk.span.end;
    let newer = &chunks_of(&holes).newer[0].chunk;
    for edge in [1, older_end, newer.span.end, newer.marks[3].previous_end] {
        for added in [edge..edge + 1, edge + 1..edge + 2, edge + 1..edge + 3] {
            let (before, after): (Vec<_>, Vec<_>) =
                aborts(70_000).partition(|hole| hole.start < added.start);
            let expected: Holes = before.into_iter().chain([added.clone()]).chain(after).collect();
            let changed = holes.union(&once(added.clone()).collect());
            assert!(encoded(&changed) == encoded(&expected), "{added:?}");
            assert_eq!(changed.encoded_bytes(), expected.encoded_bytes());
            for end in [edge, edge + 3, edge + 400, u64::MAX] {
                assert_eq!(changed.count_in(&(0..end)), expected.count_in(&(0..end)));
                assert_eq!(changed.next_kept(end), expected.next_kept(end));
            }
        }
    }
}
