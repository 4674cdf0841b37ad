//! The durability of compaction and erasure in one directory.

mod bundle_crashes;
mod bundles;
mod checkpoints;
mod crashes;
mod erased_keys;
mod erasure;
mod fixture;
mod footprint;
mod full_disk;
mod offline;
mod reading;
mod reserve;
mod rounds;
mod segments;
