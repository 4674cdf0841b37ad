//! The commands as people and scripts use them: input, output, messages and exit codes.

mod bench;
mod buffer;
mod by_time;
mod can_stop;
mod closed_output;
mod confirmation;
mod connecting;
mod credentials;
mod dates_ahead;
mod demo;
mod directory;
mod du;
mod init;
mod new_limits;
mod previews;
mod profiles;
mod streams;
mod terminal;
mod tokens;
mod whole_records;
mod written_files;
