//! `setters!`: see the engine.

pub(crate) use cairnlog_engine::setters;
