//! The durability of compaction and erasure in one directory.

mod checkpoints;
mod crashes;
mod erasure;
mod fixture;
mod full_disk;
mod offline;
mod rounds;
mod segments;
