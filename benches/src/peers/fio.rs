//! The bandwidth of the disk for durable writes, measured by the program `fio`.
//!
//! `fio` overwrites the pre-written file of `direct` with `O_DIRECT` and `O_DSYNC`. It keeps four
//! writes of 1 MiB in flight, through io_uring.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use super::direct::{Direct, FILE_NAME};
use crate::Result;

/// Writes in `dir` for `duration` after `warm_up`. Returns bytes per second.
pub fn bytes_per_second(dir: &Path, warm_up: Duration, duration: Duration) -> Result<f64> {
    let _prewritten = Direct::open(dir)?;

    let mut fio = Command::new("fio");
    fio.current_dir(dir).args(["--name=durable", "--output-format=json", "--filename", FILE_NAME]);
    fio.args(["--rw=write", "--bs=1M", "--direct=1", "--sync=dsync"]);
    fio.args(["--ioengine=io_uring", "--iodepth=4", "--time_based"]);
    fio.arg(format!("--ramp_time={}ms", warm_up.as_millis()));
    fio.arg(format!("--runtime={}ms", duration.as_millis()));
    let output = fio.output().map_err(|error| format!("cannot run fio: {error}"))?;
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr);
        return Err(format!("fio ended with {}: {}", output.status, errors.trim()).into());
    }

    let report: Value = serde_json::from_slice(&output.stdout)?;
    Ok(report["jobs"][0]["write"]["bw_bytes"].as_f64().ok_or("fio reports no bandwidth")?)
}
