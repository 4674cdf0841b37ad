//! The program on real disks: killed while it writes, with damaged files, and without free space.

mod damage;
mod defaults;
mod each_file;
mod filesystems;
mod kill;
mod reserve;
