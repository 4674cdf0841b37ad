//! The commands, and their shared helpers.

pub(crate) mod append;
pub(crate) mod backup;
pub(crate) mod bench;
pub(crate) mod cert;
pub(crate) mod compact;
pub(crate) mod completions;
pub(crate) mod config;
pub(crate) mod demo;
pub(crate) mod digest;
pub(crate) mod doctor;
pub(crate) mod du;
pub(crate) mod fork;
pub(crate) mod inspect;
pub(crate) mod leading;
pub(crate) mod log;
pub(crate) mod man;
pub(crate) mod read;
pub(crate) mod repair;
pub(crate) mod restore;
pub(crate) mod rollback;
pub(crate) mod serve;
pub(crate) mod status;
pub(crate) mod stream;
pub(crate) mod token;
pub(crate) mod trim;
pub(crate) mod unpack;
pub(crate) mod verify;
pub(crate) mod work;

mod connecting;
mod erase;
mod facts;
mod location;
mod open;
mod ownership;
mod server_logs;
mod streams;
