//! `--profile` and `CAIRNLOG_PROFILE`.

use std::fs;

use crate::common::serving::serve;
use crate::common::{Scratch, append, assert_code, bare, cairnlog, complaint};

/// No certificate exists, so each error shows which one the command has chosen.
#[test]
fn a_profile_names_the_cluster() {
    let scratch = Scratch::new();
    let folder = scratch.path().join("cairnlog");
    fs::create_dir(&folder).unwrap();
    let shop = "\u{feff}server = '127.0.0.1:9'\r\ntls_dir = 'tls-of-shop'\r\n";
    fs::write(folder.join("shop.toml"), shop).unwrap();
    let node = "dir = 'log'\npeer = ['1=127.0.0.1:9']\ntls_dir = 'tls-of-node'\n";
    fs::write(scratch.path().join("serve.toml"), node).unwrap();

    let profile = ("CAIRNLOG_PROFILE", "shop");
    let server = ("CAIRNLOG_SERVER", "127.0.0.1:9");
    for (line, variables, expected) in [
        ("status --profile shop", &[][..], "cairnlog/tls-of-shop"),
        ("read --profile=serve.toml", &[profile], "tls-of-node"),
        ("topic list --profile shop", &[server], "tls-of-shop"),
        ("group list", &[profile], "tls-of-shop"),
        ("read --tls-dir tls-of-flag", &[profile], "tls-of-flag"),
        ("read --server 127.0.0.1:9", &[profile], "tls-of-variable"),
        ("stream trim a --before 1 --profile shop", &[], "using the profile shop (127.0.0.1:9)"),
        ("stream delete a", &[profile], "using the profile shop"),
        ("log tier 1", &[profile], "using the profile shop"),
        ("read", &[profile, server], "both CAIRNLOG_PROFILE and CAIRNLOG_SERVER"),
        ("read --profile shop --dir log", &[], "both --profile and --dir"),
        ("topic delete a --profile=", &[server], "--profile is empty"),
        ("read", &[("CAIRNLOG_PROFILE", ""), server], "tls-of-variable"),
        ("read --profile absent", &[], "cairnlog/absent.toml"),
        ("restore --from none --dir new", &[profile, server], "there is no backup"),
        ("restore --from none --dir new --topic t", &[profile], "using the profile shop"),
    ] {
        let mut words = line.split(' ');
        let mut command = bare(words.next().unwrap());
        command.args(words).current_dir(scratch.path()).envs(variables.iter().copied());
        command.env("XDG_CONFIG_HOME", scratch.path()).env("CAIRNLOG_TLS_DIR", "tls-of-variable");
        let output = command.output().unwrap();
        assert_code(&output, 2);
        assert!(String::from_utf8_lossy(&output.stderr).contains(expected), "{line}: {output:?}");
    }

    append(&scratch.log(), "one\n");
    let output = cairnlog("read", &scratch.log()).env("CAIRNLOG_PROFILE", "absent").output();
    assert_eq!(output.unwrap().stdout, b"one\n");
}

#[test]
fn ready_checks_the_node_of_the_profile() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let file = scratch.path().join("serve.toml");
    let ready = |settings: &str| {
        fs::write(&file, settings).unwrap();
        let mut command = bare("ready");
        command.env("CAIRNLOG_PROFILE", &file);
        command
    };
    let on_all_addresses = node.http.replace("127.0.0.1", "0.0.0.0");
    assert_code(&ready(&format!("dir = 'log'\nhttp = '{on_all_addresses}'")).output().unwrap(), 0);

    let mut of_client = ready(&format!("server = '{}'", node.quic));
    assert!(complaint(&of_client.output().unwrap()).contains("use --http ADDR"));
    assert_code(&of_client.env("CAIRNLOG_HTTP", &node.http).output().unwrap(), 0);
}
