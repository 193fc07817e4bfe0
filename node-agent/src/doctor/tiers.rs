//! Checks the tiers that a job would use on this host.

use std::{
    fs::File,
    io::{ErrorKind::ReadOnlyFilesystem, Read, Seek, SeekFrom, Write},
    os::{fd::AsFd, unix::net::UnixStream},
    path::Path,
};

use rustix::fs::{MemfdFlags, memfd_create};
use tierkeep::{
    Error, ErrorKind,
    restore::probe::{self, DISK_BYTES, bucket::BUCKET_BYTES},
    tier::object::address::Options,
    util::fds,
};

use super::{Finding, Level};
use crate::text::bytes;

/// Most training states do not fit into a smaller tmpfs. The default of docker is 64 MiB.
const TMPFS_BYTES_MIN: u64 = 1 << 30;

const LARGER_TMPFS: &str = "docker: --shm-size; Kubernetes: an emptyDir with medium Memory at /dev/shm; \
     a host: `mount -o remount,size=... /dev/shm`; or TIERKEEP_RAM_DIR on a larger tmpfs";

/// Checks the ram tier. `bytes_max` is its limit, and `need` the bytes of all slots of the job on this host.
pub(super) fn memory(
    root: &Path,
    bytes_max: Option<u64>,
    need: Option<u64>,
    for_agent: bool,
) -> Vec<Finding> {
    let topic = "memory";
    let place = root.display();
    let found = match probe::ram(root, bytes_max) {
        Ok(found) => found,
        Err(e) => {
            let fix = "set TIERKEEP_RAM_DIR to a directory on tmpfs that this user may write";
            return vec![Finding::new(Level::Error, topic, e.chain()).fix(fix)];
        }
    };
    let kind = found.filesystem.name;
    let sizes = format!(
        "{place}: {kind}, {} of {} free; tierkeep may use {} ({}), and uses {}",
        bytes(found.free),
        bytes(found.total),
        bytes(found.limit),
        found.limit_from,
        bytes(found.used)
    );
    let mut all = Vec::new();
    if !found.filesystem.is_memory {
        let text =
            format!("{place} is {kind}, not memory: saves are only as fast as that file system");
        let fix = "set TIERKEEP_RAM_DIR to a directory on tmpfs";
        all.push(Finding::new(Level::Warning, topic, text).fix(fix));
    }
    if let Err(e) = &found.pages {
        // Only a running agent can serve or free the checkpoints that fill its budget.
        let is_full = for_agent && matches!(e, Error::Budget { .. }) && found.used > 0;
        let level = if is_full { Level::Warning } else { Level::Error };
        all.push(Finding::new(level, topic, e.chain()).fix(LARGER_TMPFS));
    }
    let left = found.limit.saturating_sub(found.used);
    match need {
        Some(need) if need > left => {
            let text = format!("slots of {} do not fit: {sizes}", bytes(need));
            all.push(Finding::new(Level::Error, topic, text).fix(LARGER_TMPFS));
        }
        None if found.total < TMPFS_BYTES_MIN => {
            let text = format!("{sizes}: too small for most states");
            all.push(Finding::new(Level::Warning, topic, text).fix(LARGER_TMPFS));
        }
        _ => all.push(Finding::new(Level::Ok, topic, sizes)),
    }
    all
}

/// The level of a tier's failure. An agent serves the other tiers while one is full, read-only or down.
fn level_of(error: &Error, for_agent: bool) -> Level {
    let is_read_only =
        matches!(error, Error::Io { source, .. } if source.kind() == ReadOnlyFilesystem);
    let may_pass = is_read_only || error.kind() == ErrorKind::Unavailable;
    if for_agent && may_pass { Level::Warning } else { Level::Error }
}

/// Checks the disk tier in a run's directory.
pub(super) fn disk(dest: &Path, for_agent: bool) -> Vec<Finding> {
    match probe::disk(dest) {
        Ok(found) => judge_disk(&found),
        Err(e) => {
            let fix = format!(
                "give a directory that this user may write, with {} free or more",
                bytes(DISK_BYTES)
            );
            vec![Finding::new(level_of(&e, for_agent), "disk", e.chain()).fix(fix)]
        }
    }
}

fn judge_disk(found: &probe::Disk) -> Vec<Finding> {
    let topic = "disk";
    #[allow(clippy::cast_precision_loss)] // Only for display.
    let rate = DISK_BYTES as f64 / found.write_s / 1e9;
    let text = format!(
        "{}: {}, {} free; {} written and synced at {rate:.2} GB/s",
        found.tried_in.display(),
        found.filesystem.name,
        bytes(found.free),
        bytes(DISK_BYTES)
    );
    let mut all = vec![Finding::new(Level::Ok, topic, text)];
    if found.filesystem.is_memory {
        let text = "the directory is in memory: nothing there survives a reboot";
        all.push(Finding::new(Level::Warning, topic, text).fix("give a directory on a disk"));
    }
    if found.leaves > 0 {
        let text = format!(
            "this disk is also the node's: checkpoints leave {} free, because the kubelet kills pods when \
             it is nearly full",
            bytes(found.leaves)
        );
        let fix = "give a directory on a local NVMe drive with its own mount (in the chart: \
                   disk.hostPath)";
        all.push(Finding::new(Level::Warning, topic, text).fix(fix));
    }
    if found.filesystem.is_network {
        let text = format!(
            "{} is shared over a network: every save waits for it in turn",
            found.filesystem.name
        );
        all.push(Finding::new(Level::Note, topic, text));
    }
    if !found.direct {
        let text = "no O_DIRECT: writes go through the page cache and need more CPU time";
        all.push(Finding::new(Level::Note, topic, text));
    }
    if !found.recycles {
        let text = "no write leases: tierkeep deletes the files of old checkpoints instead of \
                    reusing them";
        all.push(Finding::new(Level::Note, topic, text));
    }
    let needed = "a job with several ranks, and a restart beside a dying job, need this: choose \
                  another file system";
    for (what, tried) in
        [("a rename that never replaces", &found.no_replace), ("POSIX locks", &found.locks)]
    {
        if let Err(e) = tried {
            let text = format!("{what} does not work here: {}", e.chain());
            all.push(Finding::new(Level::Error, topic, text).fix(needed));
        }
    }
    all
}

/// Checks the bucket that a run is in.
pub(super) fn bucket(url: &str, options: &Options, for_agent: bool) -> Vec<Finding> {
    let topic = "bucket";
    let found = match probe::bucket::bucket(url, options) {
        Ok(Some(found)) => found,
        Ok(None) => {
            let text = format!(
                "{url}: these credentials may list the run's prefix; doctor did not test writes, \
                 because the credentials may not write beside it"
            );
            let fix = "allow the credentials to write, list and delete there; if they may write \
                       to the run's own prefix only, the run may work as it is";
            return vec![Finding::new(Level::Warning, topic, text).fix(fix)];
        }
        // The error itself says what to do.
        Err(e) => return vec![Finding::new(level_of(&e, for_agent), topic, e.chain())],
    };
    #[allow(clippy::cast_precision_loss)] // Only for display.
    let rate = |seconds: f64| BUCKET_BYTES as f64 / seconds / 1e9;
    let text = format!(
        "{url}: answers in {:.0} ms; {} written at {:.2} GB/s, and read back unchanged at {:.2} \
         GB/s; uploads carry {}",
        1e3 * found.answers_in_s,
        bytes(BUCKET_BYTES),
        rate(found.write_s),
        rate(found.read_s),
        found.compares
    );
    let mut all = vec![Finding::new(Level::Ok, topic, text)];
    if !found.decides {
        let text = "the store has no conditional writes (If-None-Match): two jobs of one run that \
                    start within a second of each other may both begin, and one of them then ends";
        let fix = "start such jobs one after the other, or use a store with conditional writes";
        all.push(Finding::new(Level::Note, topic, text).fix(fix));
    }
    all.extend(what_stays(url, found.has_versions));
    all
}

/// Whether the bucket keeps, and bills, checkpoints that tierkeep deletes.
fn what_stays(url: &str, has_versions: bool) -> Option<Finding> {
    let topic = "bucket";
    if has_versions {
        let text = "the bucket keeps old versions: every checkpoint that tierkeep deletes stays, and is \
                    billed";
        let fix = "add a lifecycle rule that deletes noncurrent versions after one day, or switch \
                   versions off";
        return Some(Finding::new(Level::Warning, topic, text).fix(fix));
    }
    let soft_delete = "unless soft delete is off, the bucket keeps deleted checkpoints for some more days \
                       (7 by default), and they are billed";
    let (bucket, _) = url.strip_prefix("gs://")?.split_once('/')?;
    let fix = format!("gcloud storage buckets update gs://{bucket} --clear-soft-delete");
    Some(Finding::new(Level::Note, topic, soft_delete).fix(fix))
}

/// Checks that a file descriptor can be sent over a socket, and that the receiver can write through it.
pub(super) fn descriptors() -> Finding {
    let topic = "descriptors";
    match pass() {
        Ok(()) => Finding::new(Level::Ok, topic, "pass over a unix socket"),
        Err(e) => {
            let text = format!("do not pass over a unix socket: {}", e.chain());
            Finding::new(Level::Error, topic, text)
                .fix("allow sendmsg and recvmsg with SCM_RIGHTS (seccomp, SELinux)")
        }
    }
}

fn pass() -> Result<(), Error> {
    let io =
        |source| Error::Io { what: "pass a file descriptor over a unix socket".into(), source };
    let (ours, theirs) = UnixStream::pair().map_err(io)?;
    let name = "tierkeep-doctor";
    let mut file = File::from(memfd_create(name, MemfdFlags::CLOEXEC).map_err(|e| io(e.into()))?);
    fds::send(&ours, b"x", &[file.as_fd()]).map_err(io)?;
    let (_, fds) = fds::receive(&theirs, &mut [0; 8]).map_err(io)?;
    let came = fds.into_iter().next();
    let came = came.ok_or_else(|| io(std::io::ErrorKind::UnexpectedEof.into()))?;
    File::from(came).write_all(b"slot").map_err(io)?;
    let mut back = String::new();
    file.seek(SeekFrom::Start(0)).map_err(io)?;
    file.read_to_string(&mut back).map_err(io)?;
    if back == "slot" {
        Ok(())
    } else {
        Err(Error::Bug(format!(
            "a test file passed over a unix socket had the unexpected content {back:?}"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn messages(findings: &[Finding]) -> Vec<(Level, &str)> {
        findings.iter().map(|f| (f.level, f.found.as_str())).collect()
    }

    #[test]
    fn doctor_reports_too_little_memory_with_the_required_size() {
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let good = memory(dir.path(), None, Some(1 << 20), false);
        assert!(good.iter().all(|f| f.level == Level::Ok), "{good:?}");
        let bad = memory(dir.path(), None, Some(1 << 50), false);
        assert_eq!(bad[0].level, Level::Error);
        assert!(bad[0].found.starts_with("slots of 1.0 PiB do not fit: "), "{bad:?}");
        assert!(bad[0].fix.as_deref().unwrap().contains("--shm-size"));
        let file = dir.path().join("file");
        File::create(&file).unwrap();
        assert_eq!(memory(&file.join("x"), None, None, false)[0].level, Level::Error);
    }

    #[test]
    fn doctor_detects_a_ram_directory_on_disk_and_a_disk_directory_in_ram() {
        let disk_dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let found = memory(disk_dir.path(), None, None, false);
        assert_eq!(found[0].level, Level::Warning, "{:?}", messages(&found));
        assert!(found[0].found.contains("not memory"));
        // The probe itself would fill a small /dev/shm.
        let mut probed = probe::disk(disk_dir.path()).unwrap();
        probed.filesystem = probe::filesystem("/dev/shm".as_ref()).unwrap();
        let found = judge_disk(&probed);
        assert_eq!(found[0].level, Level::Ok, "{:?}", messages(&found));
        assert!(
            found.iter().any(|f| f.found.contains("survives a reboot")),
            "{:?}",
            messages(&found)
        );
    }

    #[test]
    fn full_budget_does_not_keep_an_agent_from_starting() {
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        tempfile::NamedTempFile::new_in(&dir).unwrap().keep().unwrap().0.set_len(1 << 20).unwrap();
        let has_error = |for_agent| {
            let found = memory(dir.path(), Some(1 << 20), None, for_agent);
            found.iter().any(|finding| finding.level == Level::Error)
        };
        assert!(has_error(false) && !has_error(true));
    }

    #[test]
    fn doctor_checks_file_descriptor_passing() {
        assert_eq!(descriptors().level, Level::Ok);
    }
}
