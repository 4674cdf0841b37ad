//! The HTTP side of a server: probes, status and metrics, streams, and the page for people.
//!
//! `site` leads each request to its answer. `connections` carries them, `access` decides who may do
//! what.

mod access;
mod common;
mod connections;
mod durable;
mod exposition;
mod history;
mod metrics;
mod page;
mod request_body;
mod router;
mod s2;
mod site;
pub(crate) mod tokens;

pub(crate) use connections::raise_open_files;
pub(crate) use router::Observed;
pub(crate) use site::Site;
