//! What takes space if the user leaves a flag out.

use std::process::Command;

use crate::common::serving::serve;
use crate::common::{Scratch, assert_code, cairnlog, feed};

#[test]
fn append_warns_if_it_bypasses_the_streams_of_a_log() {
    let check = |append: &dyn Fn() -> Command| {
        let warns = |flags: &[&str]| {
            let output = feed(append().args(flags), b"a line\n");
            assert_code(&output, 0);
            String::from_utf8(output.stderr).unwrap().contains("--stream is not set")
        };
        assert!(!warns(&[]));
        assert!(!warns(&["--stream", "a", "--create"]));
        assert!(!warns(&["--stream", "a"]));
        assert!(warns(&[]));
    };
    let scratch = Scratch::new();
    check(&|| cairnlog("append", &scratch.path().join("embedded")));
    let node = serve(&scratch, &[]);
    check(&|| node.client("append"));
}
