//! `completions`: prints the completion script for a shell, generated from the clap definitions.

use clap::CommandFactory;
use clap_complete::Shell;

use crate::args::Args;
use crate::exit::Failure;
use crate::output;

pub(crate) fn run(shell: Shell) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Args::command(), "cairnlog", &mut script);
    output::print(&String::from_utf8_lossy(&script))
}
