//! Finds the commit that is built, for `--version` and the status of a server.
//!
//! The first of these counts: the variable `CAIRNLOG_BUILD_COMMIT`, the note that `cargo package`
//! puts into a crate, and the git repository of the workspace. Without any, the build succeeds and
//! has no commit. Changes that are not committed do not show.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const VARIABLE: &str = "CAIRNLOG_BUILD_COMMIT";
/// Digits of a hash that are shown.
const HASH_DIGITS: usize = 8;
/// Longest value of [`VARIABLE`].
const NAME_BYTES_MAX: usize = 64;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-env-changed={VARIABLE}");
    let package = PathBuf::from(env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default());
    let commit = match env::var(VARIABLE) {
        Ok(name) if is_one_word(&name) => name,
        Ok(name) => {
            println!(
                "cargo::error={VARIABLE} is {name:?}: use at most {NAME_BYTES_MAX} of A-Z a-z 0-9 . _ -"
            );
            return;
        }
        Err(_) => commit_of(&package).unwrap_or_default(),
    };
    let version = env::var("CARGO_PKG_VERSION").unwrap_or_default();
    let version = if commit.is_empty() { version } else { format!("{version} ({commit})") };
    println!("cargo::rustc-env=BUILD_COMMIT={commit}");
    println!("cargo::rustc-env=BUILD_VERSION={version}");
}

/// The commit is a cell in the table of `status`, which scripts split at spaces.
fn is_one_word(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    name.len() <= NAME_BYTES_MAX && name.chars().all(is_allowed)
}

/// The commit of the package in this directory.
pub(crate) fn commit_of(package: &Path) -> Option<String> {
    let hash = from_packaged_crate(package).or_else(|| from_git(package.parent()?))?;
    let short = hash.get(..HASH_DIGITS)?;
    short.chars().all(|c| c.is_ascii_hexdigit()).then(|| short.to_owned())
}

/// The file is `{"git": {"sha1": "..."}, ...}`.
fn from_packaged_crate(package: &Path) -> Option<String> {
    let note = fs::read_to_string(package.join(".cargo_vcs_info.json")).ok()?;
    let (_, rest) = note.split_once("\"sha1\"")?;
    rest.split('"').nth(1).map(str::to_owned)
}

fn from_git(workspace: &Path) -> Option<String> {
    // A copy of the sources inside of another repository must not report the commit of that one.
    if !workspace.join(".git").exists() || !workspace.join("engine/Cargo.toml").exists() {
        return None;
    }
    // A commit changes one of these. Cargo would build each time if it watched a missing file.
    for name in ["HEAD", "refs/heads", "packed-refs", "reftable"] {
        let path = workspace.join(rev_parse(workspace, &["--git-path", name])?);
        if path.exists() {
            println!("cargo::rerun-if-changed={}", path.display());
        }
    }
    rev_parse(workspace, &["--verify", "HEAD"])
}

fn rev_parse(workspace: &Path, arguments: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    let output = git.current_dir(workspace).arg("rev-parse").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
