//! The error type of the whole crate, and its conversion to `io::Error`.

use std::io::{self, ErrorKind};

use cairnlog_engine::errors::AppendError;
use cairnlog_engine::sim::{OperationKind, SimDisk};
use cairnlog_engine::{EngineError, Lsn};

use super::open;

fn kind<T>(result: Result<T, impl Into<io::Error>>) -> Option<ErrorKind> {
    result.err().map(|error| error.into().kind())
}

#[test]
fn errors_become_io_errors_of_a_fitting_kind() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    assert_eq!(kind(log.append(&vec![0; 1 << 20])), Some(ErrorKind::InvalidInput));
    assert_eq!(kind(log.read(Lsn::new(9))), Some(ErrorKind::NotFound));
    assert_eq!(kind(log.trim(Lsn::new(9))), Some(ErrorKind::InvalidInput));
    let _mailer = log.consumer("mailer").unwrap();
    assert_eq!(kind(log.consumer("mailer")), Some(ErrorKind::ResourceBusy));

    disk.set_free_bytes(Some(0));
    let first_failure = (0..100).find_map(|_| kind(log.append(&[0; 8000])));
    assert_eq!(first_failure, Some(ErrorKind::StorageFull));

    log.clone().close().unwrap();
    assert_eq!(kind(log.append(b"late")), Some(ErrorKind::BrokenPipe));
}

#[test]
fn a_poisoned_log_invites_no_retry() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    log.append(b"first").unwrap();
    disk.fail_nth(OperationKind::Write, 1, ErrorKind::TimedOut);
    let original = log.append(b"second").unwrap_err();

    let converted = io::Error::from(original.clone());
    assert_eq!(converted.kind(), ErrorKind::Other);
    assert_eq!(converted.to_string(), original.to_string());
    assert!(matches!(converted.downcast(), Ok(EngineError::Append(AppendError::Poisoned(_)))));
}
