//! What ignored tests need of the machine. Each function panics if its need is not met.

use std::path::PathBuf;
use std::process::Command;

#[track_caller]
pub(crate) fn root() {
    assert!(rustix::process::geteuid().is_root(), "this test needs root: run it with sudo");
}

/// A command for an outside program, which Debian has in `package`.
#[track_caller]
pub(crate) fn program(name: &str, package: &str) -> Command {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = std::env::split_paths(&path).chain([PathBuf::from("/usr/sbin")]);
    let Some(file) = folders.map(|folder| folder.join(name)).find(|file| file.is_file()) else {
        panic!("this test needs the program {name}: install the package {package}");
    };
    Command::new(file)
}

/// The folder with the client libraries for Python and JavaScript.
#[track_caller]
pub(crate) fn clients() -> PathBuf {
    let Some(folder) = std::env::var_os("TEST_CLIENTS") else {
        panic!("this test needs outside clients: run `.ci/clients DIR`, and set TEST_CLIENTS=DIR");
    };
    PathBuf::from(folder)
}

/// Chromium without its user interface. The full program can crash in fontconfig while it starts.
pub(crate) fn browser() {
    program("chromium-headless-shell", "chromium-headless-shell");
}
