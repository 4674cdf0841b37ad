//! A real file system in an image file, mounted through a loop device.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::serving::text;
use crate::common::{needs, take_lock};

const IMAGE_BYTES: u64 = 320 << 20;

/// Runs a command that must succeed. Returns its standard output.
fn run(command: &mut Command) -> String {
    text(command.output().unwrap())
}

/// Runs a command that takes a free loop device, while no other test does. Both would open the same
/// device, and one that is open while it is attached keeps its old block size.
fn run_attaching(command: &mut Command) -> String {
    let _lock = take_lock("loop-devices");
    run(command)
}

fn mkfs(kind: &str) -> Command {
    let package = match kind {
        "xfs" => "xfsprogs",
        "btrfs" => "btrfs-progs",
        _ => "e2fsprogs",
    };
    needs::program(&format!("mkfs.{kind}"), package)
}

fn make_mount_point(scratch: &Path) -> PathBuf {
    needs::root();
    let folder = scratch.join("mounted");
    std::fs::create_dir(&folder).unwrap();
    folder
}

/// The path of a loop device, which is detached when this is dropped. The kernel keeps a mounted
/// device until it is unmounted.
struct LoopDevice(String);

impl LoopDevice {
    fn attach(image: &Path, flags: &[&str]) -> LoopDevice {
        let mut losetup = needs::program("losetup", "mount");
        losetup.args(["--find", "--show"]).args(flags).arg(image);
        LoopDevice(run_attaching(&mut losetup).trim().to_owned())
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let status = needs::program("losetup", "mount").args(["--detach", &self.0]).status();
        let is_detached = status.is_ok_and(|status| status.success());
        assert!(is_detached || std::thread::panicking(), "{} stays attached", self.0);
    }
}

fn make_image(image: &Path) {
    File::create(image).unwrap().set_len(IMAGE_BYTES).unwrap();
}

/// A mounted file system, unmounted when it is dropped.
pub(crate) struct Mounted(PathBuf);

impl Mounted {
    /// Makes and mounts it in this folder.
    pub(crate) fn new(scratch: &Path, kind: &str) -> Mounted {
        Mounted::with_options(scratch, kind, "loop")
    }

    /// Like [`Mounted::new`], with options of mount(8).
    pub(crate) fn with_options(scratch: &Path, kind: &str, options: &str) -> Mounted {
        let folder = make_mount_point(scratch);
        let image = scratch.join("image");
        make_image(&image);
        run(mkfs(kind).arg("-q").arg(&image));
        run_attaching(Command::new("mount").args(["-o", options]).arg(&image).arg(&folder));
        Mounted(folder)
    }

    /// An XFS on a device with sectors of this length. Lengths above 4 KiB need a recent kernel.
    pub(crate) fn with_sectors(scratch: &Path, sector_bytes: u32) -> Mounted {
        let folder = make_mount_point(scratch);
        let image = scratch.join("image");
        make_image(&image);
        let bytes = sector_bytes.to_string();
        let device = LoopDevice::attach(&image, &["--sector-size", &bytes]);
        run(mkfs("xfs").args(["-qf", "-b", &format!("size={bytes}"), &device.0]));
        run(Command::new("mount").arg(&device.0).arg(&folder));
        Mounted(folder)
    }

    /// A file system in memory with exactly this size.
    pub(crate) fn in_memory(scratch: &Path, bytes: u64) -> Mounted {
        Mounted::tmpfs(scratch, &format!("size={bytes}"))
    }

    /// Like [`Mounted::in_memory`], for at most this many files and folders.
    pub(crate) fn with_inodes(scratch: &Path, bytes: u64, inodes: u64) -> Mounted {
        Mounted::tmpfs(scratch, &format!("size={bytes},nr_inodes={inodes}"))
    }

    fn tmpfs(scratch: &Path, options: &str) -> Mounted {
        let folder = make_mount_point(scratch);
        run(Command::new("mount").args(["-t", "tmpfs", "-o", options, "tmpfs"]).arg(&folder));
        Mounted(folder)
    }

    pub(crate) fn folder(&self) -> &Path {
        &self.0
    }
}

/// Free bytes for users other than root.
pub(crate) fn free_bytes(folder: &Path) -> u64 {
    let free = rustix::fs::statvfs(folder).unwrap();
    free.f_bavail * free.f_frsize
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _gone = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// A btrfs that keeps two copies of everything, on two loop devices.
pub(crate) struct Mirrored {
    folder: PathBuf,
    images: [PathBuf; 2],
    devices: Vec<LoopDevice>,
    /// `btrfs device scan --forget` affects the whole machine.
    _lock: File,
}

impl Mirrored {
    /// Makes it, without mounting it.
    pub(crate) fn new(scratch: &Path) -> Mirrored {
        let folder = make_mount_point(scratch);
        let images = [scratch.join("first"), scratch.join("second")];
        images.iter().for_each(|image| make_image(image));
        let lock = take_lock("btrfs-devices");
        let mut mirrored = Mirrored { folder, images, devices: Vec::new(), _lock: lock };
        mirrored.attach(2);
        let devices = mirrored.devices.iter().map(|device| &device.0);
        run(mkfs("btrfs").args(["-q", "-d", "raid1", "-m", "raid1"]).args(devices));
        mirrored
    }

    fn attach(&mut self, count: usize) {
        for image in &self.images[self.devices.len()..count] {
            self.devices.push(LoopDevice::attach(image, &[]));
        }
    }

    /// Mounts it with the first `count` devices, and runs `work` in it.
    pub(crate) fn with_devices(&mut self, count: usize, work: impl FnOnce(&Path)) {
        self.devices.truncate(count);
        let _forgotten = Command::new("btrfs").args(["device", "scan", "--forget"]).status();
        self.attach(count);
        let devices: String =
            self.devices.iter().map(|device| format!("device={},", device.0)).collect();
        let mut mount = Command::new("mount");
        mount.args(["-t", "btrfs", "-o", &format!("{devices}degraded")]);
        run(mount.arg(&self.devices[0].0).arg(&self.folder));
        work(&self.folder);
        run(Command::new("umount").arg(&self.folder));
    }
}

impl Drop for Mirrored {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let _gone = Command::new("umount").arg("--lazy").arg(&self.folder).status();
        }
    }
}
