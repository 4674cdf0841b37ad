//! The durability of compaction and erasure in one directory. The *horizon* is the LSN of the
//! checkpoint by which dead records are removed.

mod checkpoints;
mod crashes;
mod erasure;
mod fixture;
mod full_disk;
mod offline;
mod rounds;
mod segments;
