//! `man`: writes the manual pages, generated from the clap definitions.

use std::path::Path;
use std::{fs, io};

use clap::{Command, CommandFactory};
use clap_mangen::Man;

use crate::args::Args;
use crate::exit::{Context, Failure};

pub(crate) fn run(directory: &Path) -> Result<(), Failure> {
    fs::create_dir_all(directory).context(directory.display())?;
    let mut command = Args::command().disable_help_subcommand(true);
    command.build();
    write_pages(&command, directory).context(directory.display())
}

/// Writes the page of `command`, and those of its visible subcommands.
fn write_pages(command: &Command, directory: &Path) -> io::Result<()> {
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        write_pages(subcommand, directory)?;
    }
    let man = Man::new(command.clone());
    let mut page = Vec::new();
    man.render(&mut page)?;
    fs::write(directory.join(man.get_filename()), space_synopsis(&String::from_utf8_lossy(&page)))
}

/// Puts spaces between alternative flags in the synopsis. Otherwise groff cannot wrap a long list.
fn space_synopsis(page: &str) -> String {
    match page.lines().skip_while(|line| *line != ".SH SYNOPSIS").nth(1) {
        Some(synopsis) => page.replacen(synopsis, &synopsis.replace('|', " | "), 1),
        None => page.to_owned(),
    }
}
