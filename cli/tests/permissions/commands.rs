//! The everyday commands, with a token in place of the rights of an administrator.

use std::fs;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use super::native::{token, write_tokens};
use crate::common::http::exchange;
use crate::common::serving::{Node, eventually, serve, text};
use crate::common::{Running, Scratch, assert_code, bare, feed, stdout_of};

/// A server whose tokens are named after their letters in `native`, and have them for the one topic
/// `shop.orders` and the group `mailer`.
struct Shop {
    node: Node,
    scratch: Scratch,
}

impl Shop {
    fn start() -> Shop {
        let scratch = Scratch::new();
        let file = scratch.path().join("tokens.toml");
        let mut tokens = Vec::new();
        for letters in ["r", "a", "m", "rg", "o"] {
            tokens.push(token(letters, letters, "shop/orders", "mailer"));
        }
        tokens[3].append_exact.push("mails".to_owned());
        tokens.push(token("team", "ramp", "team/", ""));
        let names: Vec<String> = tokens.iter().map(|token| token.name.clone()).collect();
        for (name, secret) in names.iter().zip(write_tokens(&file, tokens)) {
            fs::write(scratch.path().join(name), secret + "\n").unwrap();
        }
        let node = serve(&scratch, &["--token-file", file.to_str().unwrap()]);
        let shop = Shop { node, scratch };
        let mut other = shop.node.client("append --create --stream shop/orders-cards");
        assert_code(&feed(&mut other, b"4111\n"), 0);
        shop.run("m", "topic create shop.orders --partitions 2");
        shop
    }

    fn command(&self, token: &str, words: &str) -> Command {
        let mut command = self.node.client(words);
        let file = format!("@{}", self.scratch.path().join(token).display());
        command.env("CAIRNLOG_TOKEN", file);
        command
    }

    fn run(&self, token: &str, words: &str) -> String {
        text(self.command(token, words).output().unwrap())
    }

    fn append(&self, token: &str, flags: &str, lines: &str) -> Output {
        feed(&mut self.command(token, &format!("append {flags}")), lines.as_bytes())
    }

    fn work(&self, token: &str, flags: &str) -> Output {
        let mut command = self.command(token, &format!("work --once --consumer mailer {flags}"));
        command.args(["--", "cat"]).output().unwrap()
    }
}

fn assert_refused(output: &Output, reason: &str) {
    assert_code(output, 2);
    assert!(String::from_utf8_lossy(&output.stderr).contains(reason), "{output:?}");
}

#[test]
fn the_everyday_commands_need_only_their_permissions() {
    let shop = Shop::start();
    assert_code(&shop.append("a", "--topic shop.orders --key k", "pear\n"), 0);
    assert_code(&shop.append("a", "--stream shop/orders~0", "plum\n"), 0);
    assert_eq!(shop.run("r", "read --topic shop.orders"), "pear\nplum\n");
    assert_eq!(shop.run("r", "read --prefix shop/"), "pear\nplum\n");
    assert!(shop.run("r", "read --stream shop/orders~0").ends_with("plum\n"));
    for words in ["stream list", "topic list", "topic describe shop.orders"] {
        let shown = shop.run("r", words);
        assert!(shown.contains("orders") && !shown.contains("cards"), "{words}: {shown}");
    }
    assert!(!shop.run("r", "status --format json").contains("cards"));

    // Without its stream, the worker stops, and the records stay.
    let work = || shop.work("rg", "--topic shop.orders --results mails");
    assert_refused(&work(), "needs --manage");
    stdout_of(&mut shop.node.client("stream create mails"));
    assert_code(&work(), 0);
    let mails = text(shop.node.client("read --stream mails").output().unwrap());
    assert!(mails.contains("pear") && mails.contains("plum"), "{mails}");
    assert!(shop.run("rg", "group list").contains("mailer"));
    assert!(shop.run("rg", "group describe mailer").contains("orders"));
    shop.run("rg", "stream commit shop/orders~0 --consumer mailer --next 0");
    shop.run("rg", "group delete mailer");

    shop.run("m", "stream trim shop/orders~0 --before 1");
    shop.run("m", "topic delete shop.orders");
    assert_code(&shop.append("team", "--create --stream team/a", "fig\n"), 0);
    shop.run("team", "stream create team/b");
    shop.run("team", "stream info team/a");
    shop.run("team", "stream commit team/a --consumer reader --next 1");
    shop.run("team", "stream delete team/a");
}

#[test]
fn a_token_that_may_only_manage_gets_true_counts() {
    let shop = Shop::start();
    assert_code(&shop.append("a", "--stream shop/orders~0", "pear\nplum\nfig\n"), 0);
    shop.run("rg", "stream commit shop/orders~0 --consumer mailer --next 0");
    let (set, trim, delete) = (
        "topic set shop.orders --keep-for 1d",
        "topic trim shop.orders --partition 0 --before 1",
        "topic delete shop.orders",
    );
    for (words, count) in [(set, 0), (trim, 1), (delete, 3)] {
        let output = shop.command("m", &format!("{words} --dry-run")).output().unwrap();
        assert!(!String::from_utf8_lossy(&output.stderr).contains("mailer"), "{output:?}");
        let shown = text(output);
        assert!(shown.contains(&format!("{count} of 3 records")), "{words}: {shown}");
    }
    assert!(shop.run("m", &format!("{trim} --format json")).contains("\"records\":2"));
    let shown = shop.run("m", delete);
    assert!(shown.contains("with 2 records"), "{shown}");
}

#[test]
fn the_preview_of_growth_needs_the_permission_of_the_change() {
    let shop = Shop::start();
    for count in ["--add 1", "--partitions 3"] {
        let shown = shop.run("m", &format!("topic grow shop.orders {count} --dry-run"));
        assert!(shown.contains("from 2 to 3 partitions"), "{shown}");
    }
    for (token, count, reason) in [
        ("m", "--add 999", "1000"),
        ("m", "--partitions 2", "only get more"),
        ("r", "--add 1", "no permission"),
    ] {
        let words = format!("topic grow shop.orders {count} --dry-run");
        assert_refused(&shop.command(token, &words).output().unwrap(), reason);
    }
    let grown = shop.run("m", "topic grow shop.orders --add 1 --confirm --format json");
    assert!(grown.contains("\"partitions\":3"), "{grown}");
}

#[test]
fn a_monitor_sees_what_an_administrator_sees() {
    let shop = Shop::start();
    assert_code(&shop.append("a", "--stream shop/orders~0", "plum\n"), 0);
    shop.run("rg", "stream commit shop/orders~0 --consumer mailer --next 0");
    for words in ["topic list", "topic describe shop.orders", "group list", "group describe mailer"]
    {
        let words = format!("{words} --format json");
        let shown = shop.run("o", &words);
        assert_eq!(shown, text(shop.node.client(&words).output().unwrap()), "{words}");
        assert!(shown.contains("orders") || shown.contains("mailer"), "{words}: {shown}");
    }
    shop.run("o", "clients");
    shop.run("o", "transaction list");
}

#[test]
fn a_token_sees_its_own_usage_and_quotas() {
    let shop = Shop::start();
    assert_code(&shop.append("team", "--create --stream team/a", "fig\n"), 0);
    for prefix in ["shop/", "team/"] {
        stdout_of(&mut shop.node.client(&format!("quota set --prefix {prefix} --bytes 1MiB")));
    }
    for words in ["du --format json", "quota list --format json"] {
        let (own, all) = (shop.run("team", words), shop.run("o", words));
        assert!(own.contains("team/") && !own.contains("shop"), "{words}: {own}");
        assert!(all.contains("team/") && all.contains("shop/"), "{words}: {all}");
    }
    // The quota of `shop/` binds this token, but also counts the streams of others.
    assert_refused(&shop.command("a", "quota list").output().unwrap(), "whole prefix");
}

#[test]
fn only_a_token_that_may_append_sees_the_fencing_token() {
    let shop = Shop::start();
    assert_code(&shop.append("team", "--create --stream team/a", "fig\n"), 0);
    let secret = fs::read_to_string(shop.scratch.path().join("team")).unwrap();
    let headers = format!("Authorization: Bearer {}\r\n", secret.trim());
    let fence = r#"{"records":[{"headers":[["","fence"]],"body":"baton"}]}"#;
    let request = "POST /v1/streams/team%2Fa/records";
    assert_eq!(exchange(&shop.node.http, request, &headers, fence).unwrap().status, 200);

    assert!(shop.run("team", "stream info team/a").contains("baton"));
    for words in ["stream info team/a", "stream list --format json"] {
        let shown = shop.run("o", words);
        assert!(shown.contains("team/a") && !shown.contains("baton"), "{words}: {shown}");
    }
}

#[test]
fn other_commands_are_refused_at_once() {
    let shop = Shop::start();
    for (token, words, reason) in [
        ("r", "read --follow", "log as a whole"),
        ("r", "read --follow --stream shop/orders-cards", "no permission"),
        ("a", "read --follow --topic shop.orders", "no permission"),
        ("r", "topic delete shop.orders", "to create or delete the topic \"shop.orders\""),
        ("r", "stream delete shop/orders~1", "no permission"),
        ("a", "topic list", "no permission"),
        ("a", "group list", "no permission"),
        ("a", "group describe mailer", "no permission"),
        ("a", "du", "no permission"),
        ("r", "transaction list", "no permission"),
        ("r", "clients", "--monitor"),
        ("o", "read --follow --stream shop/orders-cards", "no permission"),
        ("o", "topic delete shop.orders", "no permission"),
        ("team", "stream accept-loss", "log as a whole"),
        ("missing", "stream list", "missing"),
    ] {
        assert_refused(&shop.command(token, words).output().unwrap(), reason);
    }
    assert_refused(&shop.append("r", "--topic shop.orders", "pear\n"), "no permission");
    assert_refused(&shop.append("a", "--create --stream shop/orders~9", "x\n"), "needs --manage");
    assert_refused(&shop.work("r", "--topic shop.orders"), "--group");

    // This user can read the server's secret, which a token must not fall back on.
    for (secret, reason) in [("cairnlog_wrong", "unknown"), (" ", "empty")] {
        let mut work = shop.node.client("work --consumer mailer --stream mails");
        assert_refused(&work.args(["--token", secret, "--", "cat"]).output().unwrap(), reason);
    }
}

#[test]
fn a_server_without_tokens_takes_none() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let output = node.client("stream list --token cairnlog_any").output().unwrap();
    assert_refused(&output, "takes no tokens");
}

#[test]
fn the_rates_of_a_token_slow_its_commands_down() {
    let shop = Shop::start();
    let create = "token create slow --read a --append a --rate-in 200KiB --rate-out 200KiB";
    let secret = stdout_of(&mut shop.node.client(create));
    fs::write(shop.scratch.path().join("slow"), secret).unwrap();
    stdout_of(&mut shop.node.client("stream create a"));
    // The rate takes about two seconds for what exceeds the burst.
    let lines = format!("{}\n", "x".repeat(1000)).repeat(600);
    let time_min = Duration::from_millis(1500);

    // One request passes whatever its size, and the next one waits.
    let began = Instant::now();
    for input in [lines.as_str(), "last\n"] {
        assert_code(&shop.append("slow", "--stream a", input), 0);
    }
    assert!(began.elapsed() >= time_min, "{:?}", began.elapsed());

    let began = Instant::now();
    let read = shop.run("slow", "read --stream a");
    assert!(began.elapsed() >= time_min, "{:?}", began.elapsed());
    assert!(read == lines + "last\n", "{} bytes", read.len());
}

#[test]
fn a_slow_read_of_many_streams_prints_early() {
    let shop = Shop::start();
    let secret = stdout_of(&mut shop.node.client("token create slow --read a --rate-out 20KiB"));
    fs::write(shop.scratch.path().join("slow"), secret).unwrap();
    let secret = stdout_of(&mut shop.node.client("token create fast --append a"));
    fs::write(shop.scratch.path().join("fast"), secret).unwrap();
    stdout_of(&mut shop.node.client("stream create a"));
    // The rate takes 100 s for these.
    let line = format!("{}\n", "x".repeat(1000));
    assert_code(&shop.append("fast", "--stream a", &line.repeat(2000)), 0);

    let began = Instant::now();
    assert_eq!(shop.run("slow", "read --prefix a --count 1"), line);
    assert_eq!(Running::start(&mut shop.command("slow", "read --prefix a")).read_line(), line);
    assert!(began.elapsed() < Duration::from_secs(20), "{:?}", began.elapsed());
}

/// SERVER-READ-3.
#[test]
fn a_revocation_ends_the_commands() {
    let shop = Shop::start();
    let mut writer = Running::start(&mut shop.command("a", "append --stream shop/orders~1"));
    writer.write("pear\n");
    let mut running = Vec::new();
    for words in ["read --follow --stream shop/orders~1", "read --follow --topic shop.orders"] {
        let mut reader = Running::start(&mut shop.command("r", words));
        assert_eq!(reader.read_line(), "pear\n");
        running.push(reader);
    }
    let mut work = shop.command("rg", "work --consumer mailer --topic shop.orders");
    let mut worker = Running::start(work.args(["--", "cat"]));
    assert_eq!(worker.read_line(), "pear\n");
    running.push(worker);

    fs::write(shop.scratch.path().join("tokens.toml"), "").unwrap();
    let assert_fails = |command: &mut Running| {
        let ended = || command.child.try_wait().unwrap().ok_or_else(|| "it runs".to_owned());
        assert_eq!(eventually("the end of a command", ended).code(), Some(2));
    };
    running.iter_mut().for_each(assert_fails);
    writer.write("plum\n");
    assert_fails(&mut writer);
    assert_eq!(stdout_of(&mut shop.node.client("read --topic shop.orders")), b"pear\n");
}

/// LOGIN-5.
#[test]
fn a_token_goes_only_to_a_verified_server() {
    let scratch = Scratch::new();
    let path = |name: &str| scratch.path().join(name);
    for name in ["own", "other"] {
        stdout_of(bare("cert create --nodes 1 --out").arg(path(name)));
    }
    let secrets = write_tokens(&path("tokens.toml"), vec![token("team", "ramp", "team/", "")]);
    fs::write(path("team.token"), &secrets[0]).unwrap();
    let (tls, file) = (path("own/node-1"), path("tokens.toml"));
    let flags = ["--tls-dir", tls.to_str().unwrap(), "--token-file", file.to_str().unwrap()];
    let node = serve(&scratch, &flags);

    fs::create_dir(path("keyless")).unwrap();
    fs::copy(path("own/client/ca.pem"), path("keyless/ca.pem")).unwrap();
    let with_profile = |keys: &str, words: &str| {
        fs::write(path("profile.toml"), format!("server = '{}'\n{keys}", node.quic)).unwrap();
        bare(words).arg("--profile").arg(path("profile.toml")).output().unwrap()
    };
    let team = "tls_dir = 'keyless'\ntoken = '@team.token'";
    assert_code(&with_profile(team, "stream create team/a"), 0);
    assert_refused(&with_profile("tls_dir = 'keyless'", "stream list"), "add --token");

    // A token overrides the certificate of an administrator.
    let both = "tls_dir = 'own/client'\ntoken = '@team.token'";
    assert_refused(&with_profile(both, "stream create vault"), "no permission");
    assert_code(&with_profile("tls_dir = 'own/client'", "stream create vault"), 0);

    // The client ends the handshake, which precedes the login.
    let mut distrusting = node.client("stream list");
    distrusting.arg("--tls-dir").arg(path("other/client")).args(["--token", &secrets[0]]);
    let _running = Running::start(&mut distrusting);
    node.wait_for_log(&["handshake_failed", "server_not_trusted"]);
}
