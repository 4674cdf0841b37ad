//! Configuration files, token files and JSON Lines as people and their editors write them: each is
//! accepted, or refused with its cause.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::Output;

use crate::common::serving::Node;
use crate::common::{Scratch, assert_code, bare, cairnlog, complaint, feed, stdout_of};

/// Runs `config check` with a file of this content as the value of `flag`.
fn check(flag: &str, content: impl AsRef<[u8]>) -> Output {
    let scratch = Scratch::new();
    let file = scratch.path().join("file.toml");
    fs::write(&file, content).unwrap();
    cairnlog("config check", &scratch.log()).arg(flag).arg(file).output().unwrap()
}

/// The text in both byte orders of UTF-16, with and without a byte order mark.
fn in_utf16(text: &str) -> Vec<Vec<u8>> {
    let mut encoded = Vec::new();
    for text in [text.to_owned(), format!("\u{feff}{text}")] {
        encoded.push(text.encode_utf16().flat_map(u16::to_le_bytes).collect());
        encoded.push(text.encode_utf16().flat_map(u16::to_be_bytes).collect());
    }
    encoded
}

fn append_json(scratch: &Scratch, input: &[u8]) -> Output {
    feed(&mut cairnlog("append --stream jobs --create --input-format json", &scratch.log()), input)
}

#[track_caller]
fn assert_reports(output: &Output, code: i32, part: &str) {
    assert_code(output, code);
    assert!(String::from_utf8_lossy(&output.stderr).contains(part), "{part}: {output:?}");
}

#[test]
fn the_choices_of_settings_ignore_case() {
    let settings = "log_level = 'Warn'\nlog_format = 'JSON'\nparity = 'OFF'\nbackend = 'Auto'";
    assert_code(&check("--config", settings), 0);
}

#[test]
fn another_encoding_is_named() {
    for flag in ["--config", "--token-file"] {
        for content in in_utf16("# empty\r\n") {
            assert_reports(&check(flag, content), 2, "UTF-16");
        }
        assert_reports(&check(flag, b"\n# M\xfcller\n"), 2, "line 2 is not valid UTF-8");
    }
    for content in in_utf16("{\"data\":\"a\"}\r\n") {
        assert_reports(&append_json(&Scratch::new(), &content), 1, "UTF-16");
    }
}

#[test]
fn a_character_that_looks_like_another_is_named() {
    for flag in ["--config", "--token-file"] {
        for (line, cause) in [
            ("name\u{a0}= 'a'", "line 2: column 5 has a no-break space (U+00A0)"),
            ("\u{200b}name = 'a'", "line 2: column 1 has an invisible character (U+200B)"),
            ("name = \u{201c}a\u{201d}", "line 2: column 8 has a typographic quote (U+201C)"),
        ] {
            assert_reports(&check(flag, format!("# first\n{line}\n")), 2, cause);
        }
        assert!(!complaint(&check(flag, "name = '\u{a0}' b # \u{a0}")).contains("U+00A0"));
    }
}

#[test]
fn a_prefix_with_a_star_loads_with_a_warning() {
    let scratch = Scratch::new();
    let file = scratch.path().join("tokens.toml");
    let advice = "not a wildcard: the prefix \"fleet/\"";
    let mut token = bare("token vans --append fleet/* --file");
    assert_reports(&token.arg(&file).output().unwrap(), 0, advice);
    assert_reports(&check("--token-file", fs::read(&file).unwrap()), 0, advice);

    let mut serve = cairnlog("serve --listen 127.0.0.1:0 --http 127.0.0.1:0", &scratch.log());
    Node::start(serve.arg("--token-file").arg(&file)).wait_for_log(&[" warning: ", advice]);
}

#[test]
fn the_advice_on_a_star_fits_the_file_and_the_flag() {
    for flag in ["--group", "--transactions"] {
        let scratch = Scratch::new();
        let mut token = bare(&format!("token billing --read a {flag} bill* --file"));
        let output = token.arg(scratch.path().join("tokens.toml")).output().unwrap();
        assert_reports(&output, 0, "not a wildcard: the prefix \"__cairnlog/");
        assert_reports(&output, 0, &format!("{flag} \"bill\""));
    }
}

#[test]
fn a_new_token_keeps_the_link_to_its_file_and_the_mode() {
    let scratch = Scratch::new();
    let file = scratch.path().join("tokens.toml");
    let link = scratch.path().join("link.toml");
    fs::write(&file, "").unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o640)).unwrap();
    symlink(&file, &link).unwrap();

    stdout_of(bare("token vans --read fleet/ --file").arg(&link));
    assert!(link.is_symlink());
    assert!(fs::read_to_string(&file).unwrap().contains("vans"));
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o640);
}

#[test]
fn only_fences_and_trims_are_skipped_in_silence() {
    let scratch = Scratch::new();
    let valid = br#"{"command":{"fence":"w"},"data":""}
        {"command":{"trim":4},"data":""}
        {"command":null,"tombstone":null,"operation":null,"data":"kept"}"#;
    assert_code(&append_json(&scratch, valid), 0);
    for command in [r#""ls -l""#, "7", "false", "{}", r#"{"run":1}"#, r#"{"trim":"all"}"#] {
        let line = format!(r#"{{"command":{command},"data":"other"}}"#);
        assert_reports(&append_json(&scratch, line.as_bytes()), 1, "line 1 is skipped");
    }
    assert_eq!(stdout_of(&mut cairnlog("read --stream jobs", &scratch.log())), b"kept\n");
}
