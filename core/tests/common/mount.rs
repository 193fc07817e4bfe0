//! File systems of a test's own.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

/// A tmpfs; needs root.
pub struct Mount(pub PathBuf);

impl Mount {
    pub fn new(at: &Path, options: &str) -> Self {
        std::fs::create_dir_all(at).unwrap();
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", options, "none"]).arg(at);
        assert!(mount.status().unwrap().success(), "mounting a tmpfs needs root");
        Self(at.into())
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}
