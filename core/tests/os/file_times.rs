//! The times of files by the simulated clock. The real ones have ticks of milliseconds, so whether two files
//! have the same time would depend on the load of the machine.

use std::{
    collections::BTreeMap,
    ffi::{CStr, c_int},
    mem::MaybeUninit,
    time::Duration,
};

use super::{
    hooks::{UNIX_TIME, UPTIME, pid},
    with,
};

#[derive(Default)]
pub(super) struct FileTimes {
    /// By inode: when it was created, and when it was last written. tmpfs never reuses a number.
    files: BTreeMap<u64, [(i64, Duration); 2]>,
    /// The time of the last change. No two have the same one, although the clock stands still.
    last: Duration,
}

/// Gives the file at `path` its first times, unless it has some.
pub(super) fn note_creation(dir: c_int, path: &CStr) {
    note(dir, path, false);
}

pub(super) fn note_change(dir: c_int, path: &CStr) {
    note(dir, path, true);
}

fn note(dir: c_int, path: &CStr, is_written: bool) {
    let mut about = MaybeUninit::<libc::stat>::uninit();
    let flags = libc::AT_EMPTY_PATH | libc::AT_SYMLINK_NOFOLLOW;
    // SAFETY: the path ends with a zero, and a successful call fills `about`.
    let inode = unsafe {
        if libc::fstatat(dir, path.as_ptr(), about.as_mut_ptr(), flags) != 0 {
            return;
        }
        about.assume_init().st_ino
    };
    let pid = pid();
    with(|os| {
        let times = &mut os.file_times;
        times.last = (UPTIME + os.now).max(times.last + Duration::from_nanos(1));
        let now = (UNIX_TIME + os.processes[pid].skew, times.last);
        let [_, written] = times.files.entry(inode).or_insert([now; 2]);
        if is_written {
            *written = now;
        }
    });
}

pub(super) fn replace(about: &mut libc::statx) {
    let Some([created, written]) = with(|os| os.file_times.files.get(&about.stx_ino).copied())
    else {
        return;
    };
    let fields = [
        (&mut about.stx_btime, created),
        (&mut about.stx_mtime, written),
        (&mut about.stx_ctime, written),
    ];
    for (field, (boot, since)) in fields {
        (field.tv_sec, field.tv_nsec) = (boot + since.as_secs() as i64, since.subsec_nanos());
    }
}
