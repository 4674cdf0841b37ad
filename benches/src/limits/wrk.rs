//! Appends over HTTP/1.1, from `wrk -t1 -c128` with `http.lua`.

use std::fs;
use std::process::Command;
use std::time::Duration;

use cairnlog_benches::Result;
use cairnlog_benches::process::Supervisor;

use crate::row::IN_FLIGHT;

const SCRIPT: &str = include_str!("../../http.lua");
/// The shortest time that wrk accepts.
pub(crate) const WARM_UP: Duration = Duration::from_secs(1);

/// The result of one run of wrk.
#[derive(Debug, PartialEq)]
pub(crate) struct WrkResult {
    pub(crate) appends: f64,
    pub(crate) appends_per_second: f64,
}

/// Runs the load on a port of 127.0.0.1. `arguments` are those of `http.lua`.
pub(crate) fn run(
    supervisor: &Supervisor,
    port: u16,
    arguments: &[&str],
    duration: Duration,
) -> Result<WrkResult> {
    let script = supervisor.dir().join("http.lua");
    fs::write(&script, SCRIPT)?;

    let mut wrk = Command::new("wrk");
    wrk.arg("-t1").arg(format!("-c{IN_FLIGHT}")).arg(format!("-d{}s", duration.as_secs()));
    wrk.arg("-s").arg(script).arg(format!("http://127.0.0.1:{port}"));
    wrk.arg("--").args(arguments);
    parse(&supervisor.run(&mut wrk)?)
}

/// Parses the line of `http.lua` in the output of wrk. A failed request is an error.
fn parse(output: &str) -> Result<WrkResult> {
    let line = output.lines().find(|line| line.starts_with("rate "));
    let line = line.ok_or("wrk printed no rate")?;
    let figure = |name: &str| -> Result<f64> {
        let value = line.split(' ').skip_while(|word| *word != name).nth(1);
        Ok(value.ok_or_else(|| format!("wrk printed no figure `{name}`"))?.parse()?)
    };

    let failed = figure("failed")?;
    if failed > 0.0 {
        return Err(format!("{failed} requests failed").into());
    }
    Ok(WrkResult { appends: figure("appends")?, appends_per_second: figure("rate")? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_requests_do_not_count_as_appends() {
        let output = "Running 2s test\nrate 500 p50_ms 1.00 p99_ms 2.00 failed 0 appends 1000\n";
        let expected = WrkResult { appends: 1000.0, appends_per_second: 500.0 };
        assert_eq!(parse(output).expect("no request failed"), expected);
        assert!(parse(&output.replace("failed 0", "failed 3")).is_err());
        assert!(parse("Running 2s test\n").is_err());
    }
}
