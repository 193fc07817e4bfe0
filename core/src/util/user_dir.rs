//! Names a user's directory in a place that all users of a machine share.
//!
//! In a rootless container, every user may be root. Their names then include the id outside the container.

use std::{
    fs, io,
    os::unix::fs::{DirBuilderExt, MetadataExt},
    path::{Path, PathBuf},
};

use super::sys;
use crate::error::{Context, Error, Result};

/// `tierkeep-<uid>` in `parent`, or `tierkeep-<uid>-<outer uid>`. The choice stays while it exists.
pub(crate) fn user_dir(parent: &Path, uid: u32) -> PathBuf {
    let plain = parent.join(format!("tierkeep-{uid}"));
    let map = fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    let Some(outer) = outer_uid(&map, uid).filter(|outer| *outer != uid) else { return plain };
    let remapped = parent.join(format!("tierkeep-{uid}-{outer}"));
    let is_ours = |dir: &Path| fs::metadata(dir).is_ok_and(|meta| [uid, 0].contains(&meta.uid()));
    // Earlier releases used the plain name, and so does an agent that serves all users of a container.
    let may_be_plain = is_ours(&plain) || (has_other_users(&map) && !plain.exists());
    if may_be_plain && !is_ours(&remapped) { plain } else { remapped }
}

/// Creates a root for slots, which only its user may enter, because they contain the training state.
/// Refuses a directory that belongs to another user, except root: somebody may have created it in advance, in
/// a directory that all can write to.
pub(crate) fn make_root(root: &Path) -> Result<()> {
    if let Ok(there) = fs::metadata(root)
        && there.is_dir()
    {
        let owner = there.uid();
        let us = sys::files_uid();
        if owner == us || owner == 0 {
            return Ok(());
        }
        return Err(Error::invalid(format!(
            "the ram tier's directory {} belongs to user {owner}, who is neither root nor this user \
             ({us}): remove it, or name another one (TIERKEEP_RAM_DIR)",
            root.display()
        )));
    }
    crate::util::files::make_dirs(root.parent().unwrap_or(root), false)?;
    match fs::DirBuilder::new().mode(0o700).create(root) {
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists && root.is_dir() => Ok(()),
        other => other.at("make directory", root),
    }
}

/// The user that this thread accesses files as. For root of a rootless container: the id outside it.
pub(crate) fn acting_user() -> u32 {
    match sys::files_uid() {
        0 => {
            outer_uid(&fs::read_to_string("/proc/self/uid_map").unwrap_or_default(), 0).unwrap_or(0)
        }
        uid => uid,
    }
}

fn outer_uid(map: &str, uid: u32) -> Option<u32> {
    map.lines().find_map(|line| {
        let mut numbers = line.split_whitespace().map(|word| word.parse::<u32>().ok());
        let inner = numbers.next()??;
        let outer = numbers.next()??;
        let count = numbers.next()??;
        outer.checked_add(uid.checked_sub(inner).filter(|offset| *offset < count)?)
    })
}

fn has_other_users(map: &str) -> bool {
    !map.split_whitespace().skip(2).eq(["1"])
}
