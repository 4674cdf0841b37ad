//! Tests with network faults. Three `cairnlog serve` processes and their clients run in network
//! namespaces of their own, while packets between them are dropped (also in one direction only),
//! damaged, duplicated or delayed.
//!
//! The name of a test starts with its row in `FAULTS.md`. The tests need root, `ip`, `tc`, `nft`
//! and `unshare`.
//!
//! Every test checks that no record acknowledged at `quorum` is missing on any node; that the log
//! has no foreign records, and duplicates only where a client was told that the outcome is unknown;
//! that everything works again [`HEALED`](network::HEALED) after the end of the fault, without an
//! operator; and that no call exceeds its deadline by much.
//!
//! Tests that end by comparing the files of the nodes have short segments, because only sealed ones
//! are compared.

mod cases_chaos;
mod cases_clients;
mod cases_distance;
mod cases_links;
mod cases_partitions;
mod cases_restarts;
mod cases_storms;
mod cases_survival;
mod network;
mod producer;
mod router;
mod streams;
mod trusted;
