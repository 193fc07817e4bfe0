//! The setting `selinux_type`: the SELinux type of the agent's directories.
//!
//! A trainer gets open files from the agent. On a host with SELinux, the kernel passes them on only if the
//! trainer's container may use files of that type. A new file has the type of its directory.
//!
//! # Invariants
//!
//! - A directory gets the type after everything in it has it. An agent that was killed in between starts
//!   again.
//! - Without SELinux nothing changes, and links are not followed.

use std::{fs, io, path::Path};

use rustix::{
    fs::{XattrFlags, lgetxattr, lsetxattr},
    io::Errno,
};

const LABEL: &str = "security.selinux";

/// Gives `dir` and everything in it this type. If that fails, the agent goes on, and its log says what to do.
pub(super) fn relabel(dir: &Path, wanted: &str) {
    match relabel_tree(dir, wanted) {
        Ok(0) => {}
        Ok(count) => tracing::info!("{}: SELinux type {wanted} for {count} files", dir.display()),
        Err(e) => tracing::warn!(
            "could not give {} the SELinux type {wanted} ({e}), so trainers in containers may be \
             unable to save: run `chcon -R -t {wanted} {}` on this node",
            dir.display(),
            tierkeep::util::text::shell_word(dir)
        ),
    }
}

/// Returns how many labels have changed.
fn relabel_tree(path: &Path, wanted: &str) -> io::Result<usize> {
    let Some(label) = label(path)? else { return Ok(0) };
    let Some(label) = with_type(&label, wanted) else { return Ok(0) };
    let mut count = 1;
    if fs::symlink_metadata(path)?.is_dir() {
        for entry in fs::read_dir(path)? {
            match relabel_tree(&entry?.path(), wanted) {
                Err(e) if e.kind() == io::ErrorKind::NotFound => {} // Deleted meanwhile.
                other => count += other?,
            }
        }
    }
    lsetxattr(path, LABEL, label.as_bytes(), XattrFlags::REPLACE)?;
    Ok(count)
}

/// The label of a file. `None`: this host has no SELinux.
fn label(path: &Path) -> io::Result<Option<String>> {
    let mut bytes = vec![0; 4096];
    match lgetxattr(path, LABEL, &mut bytes) {
        Ok(len) => bytes.truncate(len),
        Err(Errno::NODATA | Errno::OPNOTSUPP) => return Ok(None),
        Err(e) => return Err(e.into()),
    }
    Ok(Some(String::from_utf8_lossy(&bytes).trim_end_matches('\0').to_owned()))
}

/// The label `user:role:type:level` with another type. `None`: it has that type. The new label has no
/// categories, because each pod has its own, and all of them use these files.
fn with_type(label: &str, wanted: &str) -> Option<String> {
    let mut parts = label.split(':');
    let user = parts.next()?;
    let role = parts.next()?;
    let old = parts.next()?;
    (old != wanted).then(|| format!("{user}:{role}:{wanted}:s0\0"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn selinux_label_keeps_its_user_and_drops_pod_categories() {
        let old = "system_u:object_r:container_runtime_tmpfs_t:s0:c12,c345";
        let new = "system_u:object_r:container_file_t:s0\0";
        assert_eq!(with_type(old, "container_file_t").as_deref(), Some(new));
        assert_eq!(with_type(new, "container_file_t"), None);
    }

    /// Without SELinux only root may set these labels, and they mean nothing.
    #[test]
    fn selinux_relabeling_affects_only_the_directory_and_its_contents() {
        let dir = tempfile::tempdir().unwrap();
        let inside = dir.path().join("run");
        let outside = dir.path().join("outside");
        fs::create_dir_all(inside.join("step-1")).unwrap();
        fs::File::create(&outside).unwrap();
        symlink(&outside, inside.join("link")).unwrap();
        fs::File::create(inside.join("step-1/shard")).unwrap();
        if label(&inside).unwrap().is_none() {
            assert_eq!(relabel_tree(&inside, "container_file_t").unwrap(), 0, "no SELinux");
        }
        let all = [&inside, &inside.join("step-1"), &inside.join("step-1/shard"), &outside];
        if !rustix::process::geteuid().is_root() {
            tierkeep::testing::skip("needs root to set SELinux labels");
            return;
        }
        for path in all {
            let old = b"system_u:object_r:container_var_lib_t:s0\0";
            lsetxattr(path, LABEL, old, XattrFlags::empty()).unwrap();
        }
        assert_eq!(relabel_tree(&inside, "container_file_t").unwrap(), 3);
        let types = all.map(|path| label(path).unwrap().unwrap());
        let [inside_type, .., outside_type] = &types;
        assert!(types[..3].iter().all(|one| one == "system_u:object_r:container_file_t:s0"));
        assert_ne!(inside_type, outside_type);
        assert_eq!(relabel_tree(&inside, "container_file_t").unwrap(), 0, "once");
    }
}
