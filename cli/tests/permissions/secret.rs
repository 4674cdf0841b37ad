//! A server with tokens and without certificates admits only clients that can read its secret.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::common::releases::released;
use crate::common::replicas::{Loopback, Placement};
use crate::common::serving::{Node, eventually, serve};
use crate::common::{
    Scratch, add_token, assert_code, bare, cairnlog, complaint, feed, needs, of_program, stdout_of,
};

/// The number of another user, and of its group.
const OTHER: u32 = 7403;
const READ: &str = "read --stream pay";

fn token_file(scratch: &Scratch) -> PathBuf {
    let file = scratch.path().join("tokens.toml");
    if !file.exists() {
        add_token(&file, &["shop", "--read", "pay"]);
    }
    file
}

fn serve_with_tokens(scratch: &Scratch) -> Node {
    let node = serve(scratch, &["--token-file", token_file(scratch).to_str().unwrap()]);
    assert_code(&feed(&mut node.client("append --create --stream pay"), b"salary\n"), 0);
    node
}

/// `command`, as another user in this group.
fn as_other_user(scratch: &Scratch, command: &Command, group: u32) -> Command {
    needs::root();
    // That user may be unable to reach the build's folder.
    let program = scratch.path().join("program");
    if !program.exists() {
        fs::set_permissions(scratch.path(), Permissions::from_mode(0o755)).unwrap();
        stdout_of(Command::new("install").arg(env!("CARGO_BIN_EXE_cairnlog")).arg(&program));
    }
    let mut other = of_program(&program, command);
    other.uid(OTHER).gid(group).stderr(Stdio::piped());
    other
}

fn refusal_of(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert_code(&output, 2);
    assert_eq!(output.stdout, b"");
    complaint(&output)
}

/// `serve` for a node of a cluster without certificates.
fn node_command(directory: &Path, number: usize, addresses: &[String]) -> Command {
    let mut command = cairnlog("serve", directory);
    command.args(["--http", "127.0.0.1:0", "--node-id", &number.to_string()]);
    for (index, address) in addresses.iter().enumerate() {
        command.arg("--peer").arg(format!("{}={address}", index + 1));
    }
    command
}

#[test]
fn a_profile_finds_the_secret() {
    let scratch = Scratch::new();
    let node = serve_with_tokens(&scratch);
    let file = scratch.path().join("profile.toml");
    let read = |profile: &str| {
        fs::write(&file, profile).unwrap();
        let mut command = bare(READ);
        command.arg("--profile").arg(&file);
        command
    };
    assert_eq!(stdout_of(&mut read(&format!("listen = '{}'", node.quic))), b"salary\n");

    let with_copy = format!("server = '{}'\nsecret_file = 'copy'", node.quic);
    let said = refusal_of(&mut read(&with_copy));
    assert!(said.contains("cannot read") && said.contains("--profile"), "{said}");
    assert!(!said.contains("--tls-dir"), "{said}");
    node.wait_for_log(&["handshake_failed", "secret"]);
    let secret = scratch.log().join("secret");
    fs::copy(&secret, scratch.path().join("copy")).unwrap();
    assert_eq!(stdout_of(&mut read(&with_copy)), b"salary\n");

    fs::remove_file(&secret).unwrap();
    assert!(refusal_of(&mut read(&with_copy)).contains("is not the secret of this server"));
    assert_eq!(stdout_of(&mut node.client(READ)), b"salary\n");

    node.stop();
    let verified = String::from_utf8(stdout_of(&mut cairnlog("verify", &scratch.log()))).unwrap();
    assert!(!verified.contains("secret"), "{verified}");
}

#[test]
fn without_tokens_there_is_no_secret() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    stdout_of(&mut node.client("stream list"));
    assert!(!scratch.log().join("secret").exists());
}

/// LOGIN-1.
#[test]
#[ignore = "needs root"]
fn another_user_gets_nothing() {
    let scratch = Scratch::new();
    let node = serve_with_tokens(&scratch);
    for words in [READ, "stream delete pay", "stream list"] {
        let said = refusal_of(&mut as_other_user(&scratch, &node.client(words), OTHER));
        assert!(said.contains("log/secret: Permission denied"), "{said}");
    }
    let group = scratch.log().join("secret").metadata().unwrap().gid();
    assert_eq!(stdout_of(&mut as_other_user(&scratch, &node.client(READ), group)), b"salary\n");
}

/// A full disk must not keep out the operator who wants to free it.
#[test]
#[ignore = "needs root"]
fn a_server_that_cannot_store_its_secret_admits_only_its_user() {
    let scratch = Scratch::new();
    let node = serve_with_tokens(&scratch);
    let secret = scratch.log().join("secret");
    fs::remove_file(&secret).unwrap();
    fs::create_dir(&secret).unwrap();
    assert_eq!(stdout_of(&mut node.client(READ)), b"salary\n");
    let said = refusal_of(&mut as_other_user(&scratch, &node.client(READ), OTHER));
    assert!(said.contains("cannot store its secret"), "{said}");
}

/// LOGIN-2.
#[test]
#[ignore = "needs root"]
fn a_node_of_another_user_gets_no_records() {
    let scratch = Scratch::new();
    let addresses = Loopback.addresses();
    let start = |number: usize| {
        let directory = scratch.path().join(format!("log-{number}"));
        let mut command = node_command(&directory, number, &addresses);
        Node::start(command.arg("--token-file").arg(token_file(&scratch)))
    };
    let mut nodes = Vec::from([1, 2, 3].map(start));
    nodes.iter().for_each(Node::wait_until_ready);
    assert_code(&feed(&mut nodes[0].client("append --create --stream pay"), b"salary\n"), 0);
    nodes.remove(1).stop();

    // Node 1 calls node 2, which calls node 3.
    let home = scratch.path().join("other");
    fs::create_dir(&home).unwrap();
    chown(&home, Some(OTHER), Some(OTHER)).unwrap();
    let command = node_command(&home.join("log"), 2, &addresses);
    let other = Node::start(&mut as_other_user(&scratch, &command, OTHER));
    nodes[0].wait_for_log(&["its own Unix user"]);
    other.wait_for_log(&["its own Unix user"]);
    assert!(!home.join("log/superblock").exists());
}

#[test]
#[ignore = "needs the last release"]
fn a_node_of_the_last_release_stays_in_the_cluster() {
    let scratch = Scratch::new();
    let addresses = Loopback.addresses();
    let start = |number: usize, program: &Path| {
        let directory = scratch.path().join(format!("log-{number}"));
        let mut command = of_program(program, &node_command(&directory, number, &addresses));
        Node::start(command.arg("--token-file").arg(token_file(&scratch)))
    };
    let own = Path::new(env!("CARGO_BIN_EXE_cairnlog"));
    let mut nodes = vec![start(1, own), start(2, &released()), start(3, own)];
    nodes.iter().for_each(Node::wait_until_ready);
    let mut append = nodes[1].client("append --create --stream pay --ack all");
    assert_code(&feed(&mut append, b"salary\n"), 0);
    let said = refusal_of(&mut of_program(&released(), &nodes[0].client(READ)));
    assert!(said.contains("use version 0.1.6"), "{said}");

    // Node 3 goes back, with a secret in its directory.
    nodes.remove(2).stop();
    nodes.push(start(3, &released()));
    for node in &nodes {
        eventually("the record", || match node.client(READ).output().unwrap() {
            output if output.stdout == b"salary\n" => Ok(()),
            output => Err(format!("{output:?}")),
        });
    }
}
