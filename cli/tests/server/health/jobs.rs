//! The status, the metrics and the events report the background jobs of each log on each node.

use std::os::unix::fs::FileExt;

use cairnlog_format::segment::file_name;

use super::*;

fn job(status: &Value, name: &str) -> Value {
    let mut jobs = status["jobs"].as_array().into_iter().flatten();
    jobs.find(|job| job["name"] == name).cloned().unwrap_or_default()
}

#[test]
#[ignore = "slow"]
fn only_the_leader_reports_the_retention_of_streams() {
    let cluster = Cluster::automatic(Loopback, &[]);
    let mut append = cluster.client("append", &[1, 2, 3]);
    assert_code(&feed(append.args(["--stream", "visits", "--create"]), b"one\n"), 0);
    let wait_for_rounds = || {
        for node in 1..=3 {
            eventually("a round of each job", || {
                let status = cluster.status(node);
                let has_run = |name: &str| job(&status, name)["rounds"].as_u64() > Some(0);
                let fits_role = if status["role"] == "leader" {
                    has_run("stream_retention")
                } else {
                    job(&status, "stream_retention").is_null()
                };
                let have_run = ["log_retention", "index", "checkpoint", "parity"].map(has_run);
                if fits_role && have_run == [true; 4] { Ok(()) } else { Err(status.to_string()) }
            });
        }
    };
    wait_for_rounds();
    cluster.nodes.values().for_each(Node::wait_until_ready);
    cluster.lead(1, cluster.leader() % 3 + 1);
    wait_for_rounds();
}

#[test]
#[ignore = "slow"]
fn a_scrub_that_fails_at_one_segment_is_a_problem_and_checks_the_others() {
    // The test damages two sealed segments, whose files compression would replace.
    let flags = ["--segment-bytes", "1MiB", "--scrub-interval-seconds", "1", "--pack", "off"];
    // With compaction on, the scrub has the normal priority, which a loaded machine needs.
    let cluster = Cluster::automatic(Loopback, &[&flags[..], &["--compact", "on"]].concat());
    cluster.add_log(2, "scans/");
    let lines = format!("{}\n", "s".repeat(999)).repeat(3000);
    let mut append = cluster.client("append", &[1, 2, 3]);
    assert_code(&feed(append.args(["--stream", "scans/1", "--create"]), lines.as_bytes()), 0);
    let directory = cluster.directory(3).join("logs/2");
    let segments = [1, 2].map(|number| directory.join(file_name(number)));
    // The repair cannot create its temporary file.
    let obstacle = segments[0].with_extension("seg.mend.tmp");
    for segment in &segments {
        let parity = segment.with_extension("parity");
        eventually("parity", || fs::metadata(&parity).map_err(|error| error.to_string()));
        fs::create_dir_all(&obstacle).unwrap();
        let file = fs::OpenOptions::new().write(true).open(segment).unwrap();
        file.write_all_at(b"decay", 20_000).unwrap();
    }

    let node = &cluster.nodes[&3];
    let metrics = || node.get("/metrics").unwrap().1;
    let text = "the background job scrub is failing: segment 1: ";
    node.wait_for_log(&["warning", text]);
    let failing = [
        "cairnlog_problem{kind=\"job_fails\",log=\"2\"} 1\n",
        "cairnlog_problem{kind=\"job_fails\"} 0\n",
        "cairnlog_job_failing{name=\"scrub\",log=\"2\"} 1\n",
        "cairnlog_units_mended_total{log=\"2\"} 1\n",
    ];
    wait_for_text(&failing, metrics);
    wait_for_text(&[text], || {
        String::from_utf8(cluster.client("status", &[1]).output().unwrap().stdout).unwrap()
    });

    fs::remove_dir(&obstacle).unwrap();
    wait_for_text(&["cairnlog_problem{kind=\"job_fails\",log=\"2\"} 0\n"], metrics);
    assert_eq!(node.log_lines().iter().filter(|line| line.contains(text)).count(), 1);
}
