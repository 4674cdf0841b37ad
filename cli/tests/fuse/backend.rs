//! The disk drivers that the tests run with.

use cairnlog_engine::Config;
use cairnlog_engine::disk::BackendChoice;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Backend {
    Blocking,
    Uring,
    Portable,
}

impl Backend {
    /// The drivers of Linux, or only the portable driver if `CAIRNLOG_BACKEND` selects it.
    pub(crate) fn selected() -> Vec<Backend> {
        if std::env::var_os("CAIRNLOG_BACKEND").is_some_and(|name| name == "portable") {
            vec![Backend::Portable]
        } else {
            vec![Backend::Blocking, Backend::Uring]
        }
    }

    /// The value for `--backend`.
    pub(crate) fn flag(self) -> &'static str {
        match self {
            Backend::Blocking => "blocking",
            Backend::Uring => "uring",
            Backend::Portable => "portable",
        }
    }

    pub(crate) fn apply_to(self, config: &mut Config) {
        match self {
            Backend::Blocking => config.backend = BackendChoice::Blocking,
            Backend::Uring => config.backend = BackendChoice::Uring,
            Backend::Portable => config.portable_driver = true,
        }
    }
}
