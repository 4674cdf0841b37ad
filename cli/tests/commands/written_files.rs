//! Lines, JSON Lines, settings, tokens and credentials as people and their editors write them: each
//! is read as a clean file is, or refused with its cause.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::Output;

use serde_json::Value;

use crate::common::serving::Node;
use crate::common::{Scratch, assert_code, bare, cairnlog, complaint, feed, stdout_of};

/// Runs `config check` with a file of this content as the value of `flag`.
fn check(flag: &str, content: impl AsRef<[u8]>) -> Output {
    let scratch = Scratch::new();
    let file = scratch.path().join("file.toml");
    fs::write(&file, content).unwrap();
    cairnlog("config check", &scratch.log()).arg(flag).arg(file).output().unwrap()
}

/// The text in both byte orders of UTF-16.
fn in_utf16(text: &str) -> [Vec<u8>; 2] {
    [u16::to_le_bytes, u16::to_be_bytes].map(|order| text.encode_utf16().flat_map(order).collect())
}

/// The text with CRLF and a byte order mark, in each encoding that has one.
fn as_on_windows(text: &str) -> [Vec<u8>; 3] {
    let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let [little_endian, big_endian] = in_utf16(&text);
    [text.into_bytes(), little_endian, big_endian]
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
fn a_byte_order_mark_selects_the_encoding() {
    for content in as_on_windows("# M\u{fc}ller\nlog_level = 'warn'\n") {
        assert_code(&check("--config", content), 0);
    }
    for content in as_on_windows("# M\u{fc}ller\n") {
        assert_code(&check("--token-file", content), 0);
    }
    // In UTF-16, U+010A has the byte of a line feed.
    let lines = "M\u{fc}ller\n\n\u{10a} \u{1f600}\n";
    for content in as_on_windows(lines) {
        let scratch = Scratch::new();
        let output = feed(&mut cairnlog("append", &scratch.log()), &content);
        assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
        assert_eq!(stdout_of(&mut cairnlog("read", &scratch.log())), lines.as_bytes());
    }
    // Two files, joined.
    for content in as_on_windows("{\"data\":\"\u{fc}\"}\n\u{feff}{\"data\":\"b\"}\n") {
        let scratch = Scratch::new();
        assert_code(&append_json(&scratch, &content), 0);
        let stored = stdout_of(&mut cairnlog("read --stream jobs", &scratch.log()));
        assert_eq!(stored, "\u{fc}\nb\n".as_bytes());
    }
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
    let latin1 = append_json(&Scratch::new(), b"{\"data\":\"M\xfcller\"}\n");
    assert_reports(&latin1, 1, "line 1 is skipped: it is not valid UTF-8");

    let scratch = Scratch::new();
    let cut = feed(&mut cairnlog("append", &scratch.log()), b"\xff\xfea\0\n\0b\0c");
    assert_reports(&cut, 2, "standard input: line 2 is not valid UTF-16LE");
    assert_eq!(stdout_of(&mut cairnlog("read", &scratch.log())), b"a\n");
}

#[test]
fn lines_keep_their_bytes_without_a_mark_or_with_the_flag() {
    for (command, input, warning) in [
        ("append", &b"M\xfcller\n\xff\xfe\n"[..], ""),
        ("append", b"a\n1%\r2%\n3%\r4%\n", "line 2 has a carriage return"),
        ("append", b"a\0\n", "line 1 has a zero byte"),
        ("append --verbatim", b"\xff\xfea\0\r\n", ""),
        ("append --verbatim", b"\xef\xbb\xbfa\r\n", ""),
    ] {
        let scratch = Scratch::new();
        let output = feed(&mut cairnlog(command, &scratch.log()), input);
        assert_reports(&output, 0, warning);
        let messages = String::from_utf8_lossy(&output.stderr).lines().count();
        assert_eq!(messages, usize::from(!warning.is_empty()), "{output:?}");
        assert_eq!(stdout_of(&mut cairnlog("read", &scratch.log())), input);
    }
}

#[test]
fn a_buffer_removes_a_line_end_once() {
    let scratch = Scratch::new();
    let mut serve = cairnlog("serve --listen 127.0.0.1:0 --http 127.0.0.1:0", &scratch.log());
    let node = Node::start_ready(&mut serve);
    for command in ["append", "append --verbatim"] {
        let mut append = node.client(command);
        append.arg("--buffer").arg(scratch.path().join("buffer"));
        assert_code(&feed(&mut append, b"a\r\nb\r\r\n"), 0);
    }
    assert_eq!(stdout_of(&mut node.client("read")), b"a\nb\r\na\r\nb\r\r\n");
}

#[test]
fn a_timestamp_is_a_whole_number_in_any_form() {
    let line = |timestamp: &str| format!(r#"{{"data":"a", "timestamp": {timestamp} }}"#);
    for (written, stored) in [
        ("9000.0", 9000),
        ("1.767225600123e12", 1_767_225_600_123),
        (r#""9000""#, 9000),
        ("9007199254740993", 9_007_199_254_740_993_u64),
    ] {
        let scratch = Scratch::new();
        assert_code(&append_json(&scratch, line(written).as_bytes()), 0);
        let record = stdout_of(&mut cairnlog("read --stream jobs --format json", &scratch.log()));
        assert_eq!(serde_json::from_slice::<Value>(&record).unwrap()["timestamp"], stored);
    }
    for written in ["9000.5", "-1", "9007199254740993.0", r#""9.000""#, r#""""#, "true"] {
        let output = append_json(&Scratch::new(), line(written).as_bytes());
        assert_reports(&output, 1, "`timestamp` must be a whole number");
    }
}

/// S3KEYS-1. The store, which also stands for the service of the IAM role, gets no request.
#[test]
fn a_faulty_file_of_keys_is_an_error() {
    let scratch = Scratch::new();
    let file = scratch.path().join("credentials");
    let store = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", store.local_addr().unwrap());
    let assert_refused = |cause: &str| {
        let mut restore = cairnlog("restore --from s3://logs/orders", &scratch.log());
        restore.env_clear().env("AWS_SHARED_CREDENTIALS_FILE", &file).env("AWS_TIMEOUT", "1s");
        restore.env("AWS_ENDPOINT_URL", &endpoint).env("AWS_METADATA_ENDPOINT", &endpoint);
        assert_reports(&restore.output().unwrap(), 2, &format!("{}: {cause}", file.display()));
    };
    for (content, cause) in [
        (&b"[default]\n# M\xfcller\n"[..], "line 2 is not valid UTF-8"),
        (b"[default\n", "line 1"),
        (b"[default]\ntest]\naws_access_key_id = a\n", "a line is neither `[profile]` nor"),
        (
            b"[default]\naws_access_key_id = a\naws_secret_access_key = 'b'\n",
            "a value of the profile [default] is in quotes",
        ),
        (b"aws_access_key_id = a\n", "it does not begin with the name of a profile"),
        (b"[default]\naws_access_key_id = a\n", "the profile [default] has no aws_secret"),
    ] {
        fs::write(&file, content).unwrap();
        assert_refused(cause);
    }
    for content in as_on_windows("[default]\naws_secret_access_key = b\n") {
        fs::write(&file, content).unwrap();
        assert_refused("the profile [default] has no aws_access_key_id");
    }
    fs::remove_file(&file).unwrap();
    fs::create_dir(&file).unwrap();
    assert_refused("Is a directory");

    store.set_nonblocking(true).unwrap();
    assert!(store.accept().is_err());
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
