//! `man`: writes the manual pages, generated from the clap definitions.

use std::fs;
use std::path::Path;

use clap::CommandFactory;

use crate::args::Args;
use crate::exit::{Context, Failure};

pub(crate) fn run(directory: &Path) -> Result<(), Failure> {
    fs::create_dir_all(directory).context(directory.display())?;
    clap_mangen::generate_to(Args::command(), directory).context(directory.display())
}
