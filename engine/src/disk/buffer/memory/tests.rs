//! Tests of maps and their cache. Each test of the cache has its own, because other tests use the
//! cache of the process at the same time.

use super::*;

const MIB: usize = 1 << 20;

fn shape(bytes: usize) -> Shape {
    Shape::for_buffer(bytes, Pages::Huge).unwrap()
}

/// Adds a new map to the cache, and returns its address.
fn add_map(cache: &MapCache, bytes: usize, now: Instant) -> NonNull<u8> {
    let map = Map::new(shape(bytes)).unwrap();
    let start = map.start();
    cache.put(map, now);
    start
}

fn cached_addresses(cache: &MapCache) -> Vec<NonNull<u8>> {
    cache.0.lock().iter().map(|unused| unused.map.start()).collect()
}

#[test]
fn only_large_buffers_are_maps() {
    assert!(matches!(Memory::zeroed(MAP_BYTES_MIN - 1).source, Some(Source::Heap(_))));
    assert!(matches!(Memory::zeroed(MAP_BYTES_MIN).source, Some(Source::Map(_))));
}

#[test]
fn rounding_wastes_little() {
    for bytes in (MAP_BYTES_MIN..20 * MIB).step_by(4095) {
        let surplus = shape(bytes).bytes - bytes;
        assert!(surplus < bytes / 4 && surplus < ROUNDING_BYTES_MAX, "{bytes}");
    }
}

#[test]
fn a_map_for_huge_pages_starts_at_one() {
    let map = Map::new(shape(3 * MIB)).unwrap();
    assert!(map.start().addr().get().is_multiple_of(HUGE_PAGE_BYTES));
    assert!(map.offset + 3 * MIB <= map.raw.len());
}

/// MAPS-1.
#[test]
fn a_dropped_map_is_reused() {
    // No other test uses this length. An attempt fails if another test holds the lock of the cache.
    let bytes = 3 * MIB + 5 * ROUNDING_BYTES_MAX;
    let is_reused = (0..1000).any(|_| {
        let first = Memory::uncleared(bytes, Pages::Huge);
        // SAFETY: no other code has the memory.
        unsafe { first.slice_mut(0..1) }.fill(7);
        drop(first);

        let second = Memory::uncleared(bytes - ALIGNMENT, Pages::Huge);
        // SAFETY: no other code has the memory.
        unsafe { second.slice(0..1) == [7] }
    });
    assert!(is_reused);
}

/// MAPS-2.
#[test]
fn the_cache_evicts_the_oldest_maps() {
    let cache = MapCache::new();
    let now = Instant::now();
    let added: Vec<_> = (0..20).map(|_| add_map(&cache, MIB, now)).collect();
    add_map(&cache, CACHE_BYTES_MAX, now);
    assert_eq!(cached_addresses(&cache), added[20 - CACHE_BYTES_MAX / MIB..]);
    assert_eq!(cache.take(shape(MIB)).unwrap().start(), added[19]);
}

#[test]
fn only_a_well_filled_cache_resizes_a_map() {
    let cache = MapCache::new();
    let now = Instant::now();
    add_map(&cache, MIB / 2, now);
    assert!(cache.take(shape(MIB / 4)).is_none());

    let others: Vec<_> = (0..10).map(|_| add_map(&cache, MIB, now)).collect();
    assert!(cache.take(shape(HUGE_PAGE_BYTES)).is_none());
    assert_eq!(cache.take(shape(MIB / 4)).unwrap().raw.len(), MIB / 4);
    assert_eq!(cached_addresses(&cache), others);

    let grown = Memory::in_map(cache.take(shape(3 * MIB / 2)).unwrap(), 3 * MIB / 2);
    // SAFETY: no other code has the memory.
    unsafe { grown.slice_mut(0..grown.len()) }.fill(7);
}

#[test]
fn maps_that_were_used_recently_are_not_released() {
    let cache = MapCache::new();
    let start = Instant::now();
    let second = Duration::from_secs(1);
    add_map(&cache, MIB, start);
    let recent = add_map(&cache, MIB, start + 2 * second);

    cache.release_unused_for(5 * second, start + 6 * second);
    assert_eq!(cached_addresses(&cache), [recent]);
    cache.release_unused_for(5 * second, start + 7 * second);
    assert_eq!(cached_addresses(&cache), []);
}

/// The child of a fork may inherit the lock in this state.
#[test]
fn a_locked_cache_blocks_no_thread() {
    let cache = MapCache::new();
    let now = Instant::now();
    let _guard = cache.0.lock();
    add_map(&cache, MIB, now);
    assert!(cache.take(shape(MIB)).is_none());
    cache.release_unused_for(Duration::ZERO, now);
}
