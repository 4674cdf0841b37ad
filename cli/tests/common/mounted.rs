//! A real file system in an image file, mounted through a loop device.
#![allow(dead_code, reason = "each test crate uses some of it")]

use std::path::{Path, PathBuf};
use std::process::Command;

const IMAGE_BYTES: u64 = 320 << 20;

fn runs(command: &mut Command) -> bool {
    command.status().is_ok_and(|status| status.success())
}

fn make_image(image: &Path) {
    std::fs::File::create(image).unwrap().set_len(IMAGE_BYTES).unwrap();
}

/// A mounted file system, unmounted when it is dropped.
pub(crate) struct Mounted(PathBuf);

impl Mounted {
    /// Makes and mounts it in this folder. Returns `None` with a message if that is not possible
    /// here.
    pub(crate) fn new(scratch: &Path, kind: &str) -> Option<Mounted> {
        Mounted::with_options(scratch, kind, "loop")
    }

    /// Like [`Mounted::new`], with options of mount(8).
    pub(crate) fn with_options(scratch: &Path, kind: &str, options: &str) -> Option<Mounted> {
        let image = scratch.join("image");
        let folder = scratch.join("mounted");
        make_image(&image);
        std::fs::create_dir(&folder).unwrap();
        let is_there = runs(Command::new(format!("mkfs.{kind}")).arg("-q").arg(&image))
            && runs(Command::new("mount").args(["-o", options]).arg(&image).arg(&folder));
        if !is_there {
            println!("skipped: {kind} cannot be made or mounted here");
        }
        is_there.then_some(Mounted(folder))
    }

    /// An ext4 on a device with sectors of this length. Lengths above 4 KiB need a recent kernel.
    pub(crate) fn with_sectors(scratch: &Path, sector_bytes: u32) -> Option<Mounted> {
        let image = scratch.join("image");
        let folder = scratch.join("mounted");
        make_image(&image);
        std::fs::create_dir(&folder).unwrap();
        let bytes = sector_bytes.to_string();
        let mut attach = Command::new("losetup");
        attach.args(["--find", "--show", "--sector-size", &bytes]).arg(&image);
        let attached = attach.output().ok().filter(|output| output.status.success());
        let is_there = attached.is_some_and(|output| {
            let device = String::from_utf8_lossy(&output.stdout).trim().to_owned();
            let is_mounted = runs(Command::new("mkfs.ext4").args(["-qF", "-b", &bytes, &device]))
                && runs(Command::new("mount").arg(&device).arg(&folder));
            // The kernel removes a mounted device when it is unmounted.
            runs(Command::new("losetup").args(["--detach", &device]));
            is_mounted
        });
        if !is_there {
            println!("skipped: there are no sectors of {bytes} bytes here");
        }
        is_there.then_some(Mounted(folder))
    }

    /// A file system in memory with exactly this size.
    pub(crate) fn in_memory(scratch: &Path, bytes: u64) -> Option<Mounted> {
        let folder = scratch.join("mounted");
        std::fs::create_dir(&folder).unwrap();
        let size = format!("size={bytes}");
        let is_there =
            runs(Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(&folder));
        if !is_there {
            println!("skipped: tmpfs cannot be mounted here");
        }
        is_there.then_some(Mounted(folder))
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
    devices: Vec<String>,
}

impl Mirrored {
    /// Makes it, without mounting it. Returns `None` with a message if that is not possible here.
    pub(crate) fn new(scratch: &Path) -> Option<Mirrored> {
        let images = [scratch.join("first"), scratch.join("second")];
        images.iter().for_each(|image| make_image(image));
        let folder = scratch.join("mounted");
        std::fs::create_dir(&folder).unwrap();
        let mut mirrored = Mirrored { folder, images, devices: Vec::new() };
        let is_made = mirrored.attach(2)
            && runs(
                Command::new("mkfs.btrfs")
                    .args(["-q", "-d", "raid1", "-m", "raid1"])
                    .args(&mirrored.devices),
            );
        if !is_made {
            println!("skipped: btrfs cannot be made here");
        }
        is_made.then_some(mirrored)
    }

    fn attach(&mut self, count: usize) -> bool {
        for image in &self.images[self.devices.len()..count] {
            let made = Command::new("losetup").args(["--find", "--show"]).arg(image).output();
            let Ok(made) = made else { return false };
            let device = String::from_utf8_lossy(&made.stdout).trim().to_owned();
            if !made.status.success() || device.is_empty() {
                return false;
            }
            self.devices.push(device);
        }
        true
    }

    fn detach(&mut self, count: usize) {
        for device in self.devices.drain(count..) {
            assert!(runs(Command::new("losetup").args(["--detach", &device])));
        }
    }

    /// Mounts it with the first `count` devices, and runs `work` in it.
    pub(crate) fn with_devices(&mut self, count: usize, work: impl FnOnce(&Path)) {
        self.detach(count.min(self.devices.len()));
        let _forgotten = Command::new("btrfs").args(["device", "scan", "--forget"]).status();
        assert!(self.attach(count), "the devices were there before");
        let devices: String =
            self.devices.iter().map(|device| format!("device={device},")).collect();
        let mut mount = Command::new("mount");
        mount.args(["-t", "btrfs", "-o", &format!("{devices}degraded")]);
        assert!(runs(mount.arg(&self.devices[0]).arg(&self.folder)));
        work(&self.folder);
        assert!(runs(Command::new("umount").arg(&self.folder)));
    }
}

impl Drop for Mirrored {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let _gone = Command::new("umount").arg("--lazy").arg(&self.folder).status();
        }
        for device in &self.devices {
            let _gone = Command::new("losetup").args(["--detach", device]).status();
        }
    }
}
