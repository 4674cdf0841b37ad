//! Finds the HTTP routes that a server serves.
//!
//! The server routes with `match`, so it has no list. Its source gives the candidates: each string
//! that looks like a path, continued by a name or by any word that the source compares with. The
//! running server then shows which of them exist.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use crate::common::http::Response;

/// Stands for any name in a path.
const ANY: &str = "*";
/// A path exists if it serves one of these.
const METHODS: [&str; 5] = ["GET", "POST", "PUT", "PATCH", "DELETE"];
/// Without `OPTIONS`, to which the server responds before it routes.
const OTHER_METHODS: [&str; 2] = ["HEAD", "TRACE"];

#[derive(Debug)]
pub(super) struct Route {
    pub(super) method: &'static str,
    pub(super) path: String,
}

/// Whether `path` is `pattern`, with a name in the place of each `*`.
pub(super) fn is_match(pattern: &str, path: &str) -> bool {
    let mut pairs = pattern.split('/').zip(path.split('/'));
    pattern.split('/').count() == path.split('/').count()
        && pairs.all(|(wanted, segment)| wanted == ANY || wanted == segment)
}

#[derive(Default)]
struct Candidates {
    paths: BTreeSet<String>,
    segments: BTreeSet<String>,
}

impl Candidates {
    fn add_folder(&mut self, folder: &Path) {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_name().unwrap().to_str().unwrap();
            // These see no requests, and their many strings would only take time.
            if ["health", "metrics", "tests.rs"].contains(&name) {
                continue;
            }
            if path.is_dir() {
                self.add_folder(&path);
            } else if name.ends_with(".rs") {
                let source = fs::read_to_string(&path).unwrap();
                let lines = source.lines().take_while(|line| *line != "mod tests {");
                lines.for_each(|line| self.add_line(line));
            } else {
                self.paths.insert(format!("/page/{name}"));
            }
        }
    }

    fn add_line(&mut self, line: &str) {
        for path in strings_in(line).filter(|text| text.starts_with('/')) {
            self.paths.insert(format!("/{}", path.trim_matches('/')));
            if !path.starts_with("/v1/") && !path.starts_with("/page/") {
                self.segments.insert(path.trim_matches('/').to_owned());
            }
        }
        let pattern = line.split_once("=>").map(|(pattern, _)| pattern);
        let operand = line.split_once("==").map(|(_, operand)| operand);
        for compared in pattern.into_iter().chain(operand) {
            let words: Vec<&str> = strings_in(compared).filter(|one| !one.contains('/')).collect();
            if compared.contains('[') {
                self.segments.insert(words.join("/"));
            }
            self.segments.extend(words.into_iter().map(str::to_owned));
        }
    }
}

/// The string literals that could be a part of a path.
fn strings_in(code: &str) -> impl Iterator<Item = &str> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "/._-".contains(c);
    code.split('"').skip(1).step_by(2).filter(move |text| text.chars().all(is_allowed))
}

/// `send` sends a request such as `GET /status` with a valid token.
pub(super) fn find(send: impl Fn(&str) -> Response) -> Vec<Route> {
    let serves = |method: &str, path: &str| {
        let response = send(&format!("{method} {path}"));
        match response.status {
            404 => !response.body.contains("unknown path"),
            405 | 501 => false,
            _ => true,
        }
    };
    let exists = |path: &String| METHODS.iter().any(|method| serves(method, path));

    let mut candidates = Candidates::default();
    candidates.add_folder(&Path::new(env!("CARGO_MANIFEST_DIR")).join("http/src"));
    candidates.segments.remove("");
    let mut paths = candidates.paths.clone();
    paths.retain(exists);
    let mut parents = Vec::from_iter(candidates.paths);
    while let Some(parent) = parents.pop() {
        let named = format!("{parent}/{ANY}");
        let mut children = Vec::new();
        if exists(&named) {
            // Otherwise the name itself contains the slash.
            if !parent.ends_with(ANY) {
                children.push(named);
            }
        } else if parent.starts_with("/v1/") && paths.contains(&parent) {
            let longer = candidates.segments.iter().map(|segment| format!("{parent}/{segment}"));
            children.extend(longer.filter(exists));
        }
        parents.extend(children.into_iter().filter(|child| paths.insert(child.clone())));
    }

    let mut routes = Vec::new();
    for path in paths {
        let methods = METHODS.into_iter().chain(OTHER_METHODS);
        let served = methods.filter(|method| serves(method, &path));
        routes.extend(served.map(|method| Route { method, path: path.clone() }));
    }
    routes
}
