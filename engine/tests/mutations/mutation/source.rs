//! Applies mutations to source text.
//!
//! To put many mutations into one build, the body of each mutated function becomes a `match` on the
//! number of the selected mutation, with one arm for each changed body and one for the original.
//! Functions are found by their indentation, so the source must be formatted with rustfmt.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::ops::Range;
use std::path::PathBuf;

use super::Mutation;
use super::copy::read;

/// The variable that selects a mutation by its number, from 1 on. Its name does not begin with
/// `CAIRNLOG_`, because tests do not pass such variables on to the program.
pub(super) const NUMBER_VARIABLE: &str = "TEST_PLANTED_BUG";

/// New contents of files, by their paths from the folder of the sources.
pub(super) type ChangedFiles = BTreeMap<&'static str, String>;

/// The folder with the sources of a subject.
pub(super) struct Sources {
    folder: PathBuf,
}

/// An edit whose text was found.
struct Replacement {
    range: Range<usize>,
    text: String,
}

/// For each function of a file, by the start of its body: the mutations that change it.
type MutatedFunctions = BTreeMap<usize, MutatedFunction>;

struct MutatedFunction {
    body: Range<usize>,
    /// By the number of the mutation. The ranges count from the start of the body.
    replacements: BTreeMap<usize, Vec<Replacement>>,
}

impl Sources {
    pub(super) fn new(folder: PathBuf) -> Sources {
        Sources { folder }
    }

    fn read(&self, file: &str) -> String {
        read(&self.folder.join(file))
    }

    /// How often a text occurs in a file.
    pub(super) fn count(&self, file: &str, text: &str) -> usize {
        find_all(&self.read(file), text).len()
    }

    /// Whether [`Sources::with_switches`] can take a mutation.
    pub(super) fn is_switchable(&self, mutation: &Mutation) -> bool {
        mutation.edits.iter().all(|(file, text, _)| {
            let source = self.read(file);
            switchable_body(&source, &find(&source, text)).is_some()
        })
    }

    /// The source with one mutation, which is always on.
    pub(super) fn with(&self, mutation: &Mutation) -> ChangedFiles {
        let mut files = ChangedFiles::new();
        for (file, text, replacement) in mutation.edits {
            let source = files.entry(file).or_insert_with(|| self.read(file));
            source.replace_range(find(source, text), replacement);
        }
        files
    }

    /// The source with all these mutations, numbered from 1 on. [`NUMBER_VARIABLE`] selects one.
    pub(super) fn with_switches(&self, mutations: &[&'static Mutation]) -> ChangedFiles {
        let mut by_file: BTreeMap<&'static str, MutatedFunctions> = BTreeMap::new();
        for (number, mutation) in (1..).zip(mutations) {
            for (file, text, replacement) in mutation.edits {
                let source = self.read(file);
                let found = find(&source, text);
                let body = switchable_body(&source, &found).expect("the mutation is switchable");
                let range = found.start - body.start..found.end - body.start;
                let function = by_file.entry(file).or_default().entry(body.start);
                let function =
                    function.or_insert(MutatedFunction { body, replacements: BTreeMap::new() });
                let replacement = Replacement { range, text: (*replacement).to_owned() };
                function.replacements.entry(number).or_default().push(replacement);
            }
        }

        let mut files = ChangedFiles::new();
        for (file, functions) in by_file {
            let source = self.read(file);
            let switches = functions.into_values().map(|function| function.into_switch(&source));
            files.insert(file, replace_all(&source, switches.collect()));
        }
        files
    }
}

impl MutatedFunction {
    fn into_switch(self, source: &str) -> Replacement {
        let original = &source[self.body.clone()];
        let mut text = format!("{{ match {} {{\n", selector());
        for (number, replacements) in self.replacements {
            let body = replace_all(original, replacements);
            writeln!(text, "{number} => {body}").expect("a string accepts text");
        }
        writeln!(text, "_ => {original} }} }}").expect("a string accepts text");
        Replacement { range: self.body, text }
    }
}

/// The expression for the number of the selected mutation. It needs nothing from its crate.
fn selector() -> String {
    format!(
        "{{
    static NUMBER: std::sync::OnceLock<usize> = std::sync::OnceLock::new();
    *NUMBER.get_or_init(|| std::env::var({NUMBER_VARIABLE:?}).unwrap().parse().unwrap())
}}"
    )
}

/// Applies replacements that do not overlap.
fn replace_all(source: &str, mut replacements: Vec<Replacement>) -> String {
    replacements.sort_by_key(|replacement| replacement.range.start);
    let mut result = String::new();
    let mut copied = 0;
    for Replacement { range, text } in replacements {
        result.push_str(&source[copied..range.start]);
        result.push_str(&text);
        copied = range.end;
    }
    result + &source[copied..]
}

/// The only occurrence of a text.
fn find(source: &str, text: &str) -> Range<usize> {
    let mut found = find_all(source, text);
    assert_eq!(found.len(), 1, "{text}");
    found.remove(0)
}

/// All occurrences of a text, ignoring white space.
fn find_all(source: &str, text: &str) -> Vec<Range<usize>> {
    let mut dense_source = Vec::new();
    let mut offsets = Vec::new();
    for (offset, byte) in source.bytes().enumerate() {
        if !byte.is_ascii_whitespace() {
            dense_source.push(byte);
            offsets.push(offset);
        }
    }
    let dense_source = String::from_utf8(dense_source).expect("only ASCII was removed");
    let dense_text: String = text.split_ascii_whitespace().collect();
    dense_source
        .match_indices(&dense_text)
        .map(|(start, _)| offsets[start]..offsets[start + dense_text.len() - 1] + 1)
        .collect()
}

/// The body, with its braces, of the outermost function that contains a range. `None` if there is
/// none, or if its body cannot be a `match` on a value that is known only at run time.
fn switchable_body(source: &str, range: &Range<usize>) -> Option<Range<usize>> {
    let mut line_start = 0;
    for line in source[..range.start].split_inclusive('\n') {
        if let Some(body) = body_of_function(source, line_start)
            && body.start < range.start
            && range.end <= body.end
        {
            let signature = &source[line_start..body.start];
            let return_type = signature.rsplit_once("->").map_or("", |(_, rest)| rest);
            // Two closures never have the same type, so they cannot be the result of two arms.
            let is_switchable = !signature.contains("const fn") && !return_type.contains("impl ");
            return is_switchable.then_some(body);
        }
        line_start += line.len();
    }
    None
}

/// The body of the function that starts in a line, if one does.
fn body_of_function(source: &str, line_start: usize) -> Option<Range<usize>> {
    let rest = &source[line_start..];
    let line = rest.lines().next()?;
    let code = line.trim_start();
    let is_function = !code.starts_with("//") && (code.starts_with("fn ") || code.contains(" fn "));
    if !is_function {
        return None;
    }
    let opening = rest.find("{\n")?;
    if rest[..opening].contains(";\n") || rest[..opening].contains("{}\n") {
        // The function is only declared, or is empty.
        return None;
    }
    let indentation = &line[..line.len() - code.len()];
    let closing_line = format!("\n{indentation}}}\n");
    let closing = opening + rest[opening..].find(&closing_line)? + closing_line.len() - 1;
    Some(line_start + opening..line_start + closing)
}
