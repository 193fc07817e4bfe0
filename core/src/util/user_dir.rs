//! Names a user's directory in a place that all users of a machine share.
//!
//! In a rootless container, every user may be root. Their names then include the id outside the container.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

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

fn outer_uid(map: &str, uid: u32) -> Option<u32> {
    map.lines().find_map(|line| {
        let mut numbers = line.split_whitespace().map(|word| word.parse::<u32>().ok());
        let (inner, outer, count) = (numbers.next()??, numbers.next()??, numbers.next()??);
        outer.checked_add(uid.checked_sub(inner).filter(|offset| *offset < count)?)
    })
}

fn has_other_users(map: &str) -> bool {
    !map.split_whitespace().skip(2).eq(["1"])
}
