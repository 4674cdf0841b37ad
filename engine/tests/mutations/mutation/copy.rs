//! A copy of a package in cargo's folder for temporary files, in which mutations are built.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::source::ChangedFiles;
use super::{INTERLEAVINGS, Kind, Subject, UNIT};

/// A workspace with a package, and the packages that it depends on.
pub(super) struct PackageCopy {
    subject: &'static Subject,
    folder: PathBuf,
}

impl PackageCopy {
    pub(super) fn make(subject: &'static Subject) -> PackageCopy {
        let name = format!("mutations-{}", subject.folder.replace('/', "-"));
        let copy =
            PackageCopy { subject, folder: Path::new(env!("CARGO_TARGET_TMPDIR")).join(name) };
        let packages = [&[subject.folder], subject.made_of].concat();
        for package in &packages {
            copy.copy_package(package);
        }
        for (file, line_starts) in subject.without {
            let text = read(&copy.folder.join(file));
            let is_kept = |line: &&str| !line_starts.iter().any(|start| line.starts_with(start));
            copy.write(file, &text.lines().filter(is_kept).collect::<Vec<_>>().join("\n"));
        }
        copy.write_manifest(&packages);
        copy
    }

    fn copy_package(&self, package: &str) {
        let original = self.subject.workspace().join(package);
        // The folder is missing before the first run.
        let _ = fs::remove_dir_all(self.folder.join(package));
        copy_folder(&original, &self.folder.join(package));
    }

    /// Copies the manifest of the workspace, with only these members.
    fn write_manifest(&self, packages: &[&str]) {
        let workspace = self.subject.workspace();
        let mut lines = Vec::new();
        for line in read(&workspace.join("Cargo.toml")).lines() {
            if line.starts_with("members") {
                lines.push(format!("members = {packages:?}"));
            } else if !line.starts_with("default-members") {
                lines.push(line.to_owned());
            }
        }
        self.write("Cargo.toml", &lines.join("\n"));
        self.write("Cargo.lock", &read(&workspace.join("Cargo.lock")));
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.folder.join(name);
        fs::create_dir_all(path.parent().expect("a file in a folder")).expect("a folder is made");
        fs::write(&path, text).expect("a file is written");
    }

    /// Builds test binaries from changed files, and saves them under a label. Returns their paths
    /// by name. The copy is unchanged afterwards.
    pub(super) fn build<'a>(
        &self,
        label: &str,
        files: &ChangedFiles,
        binaries: &BTreeSet<&'a str>,
    ) -> BTreeMap<&'a str, PathBuf> {
        let mut originals = Vec::new();
        for (file, text) in files {
            let name = format!("{}/{file}", self.subject.sources);
            originals.push((name.clone(), read(&self.folder.join(&name))));
            self.write(&name, text);
        }

        let mut paths = BTreeMap::new();
        for binary in binaries {
            let saved = self.folder.join(format!("{label}-{binary}"));
            fs::copy(self.build_binary(binary), &saved).expect("a binary is copied");
            paths.insert(*binary, saved);
        }

        for (name, text) in originals {
            self.write(&name, &text);
        }
        paths
    }

    fn build_binary(&self, binary: &str) -> PathBuf {
        let mut cargo = Command::new(env!("CARGO"));
        cargo.args(["test", "--no-run", "--offline", "--no-default-features"]);
        let is_internal_crate = self.subject.crates.contains(&binary);
        let package = self.subject.package;
        match self.subject.kind {
            _ if is_internal_crate => cargo.arg(format!("--package=cairnlog-{binary}")),
            Kind::Library => cargo.args(["-p", package, "--features", "sim"]),
            Kind::FrontEnd => cargo.args(["-p", package]),
            Kind::Program => cargo.args(["-p", package, "--features", "kafka"]),
        };
        match binary {
            _ if is_internal_crate => cargo.args(["--lib", "--target-dir", "target"]),
            INTERLEAVINGS => cargo
                .args(["--lib", "--target-dir", "target-shuttle"])
                .env("RUSTFLAGS", "--cfg shuttle"),
            UNIT if self.subject.kind == Kind::Program => {
                cargo.args(["--bins", "--target-dir", "target"])
            }
            UNIT => cargo.args(["--lib", "--target-dir", "target"]),
            _ => cargo.args(["--test", binary, "--target-dir", "target"]),
        };
        cargo.current_dir(&self.folder);
        cargo.env("CARGO_TERM_COLOR", "never");
        cargo.env("CARGO_INCREMENTAL", "1");
        cargo.env("CARGO_PROFILE_DEV_DEBUG", "0").env("CARGO_PROFILE_DEV_OPT_LEVEL", "1");

        let output = cargo.output().expect("cargo runs");
        let messages = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "a mutation does not compile:\n{messages}");
        // The line reads: Executable NAME (PATH)
        let line = messages.lines().find(|line| line.trim_start().starts_with("Executable"));
        let (_, path) = line.and_then(|line| line.split_once('(')).expect("cargo names the binary");
        self.folder.join(path.trim_end_matches(')'))
    }
}

pub(super) fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn copy_folder(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a folder is made");
    for entry in fs::read_dir(from).expect("a folder of the source") {
        let path = entry.expect("an entry of the source").path();
        let target = to.join(path.file_name().expect("an entry has a name"));
        if path.is_dir() {
            copy_folder(&path, &target);
        } else {
            fs::write(&target, fs::read(&path).expect("a file is read")).expect("it is written");
        }
    }
}
