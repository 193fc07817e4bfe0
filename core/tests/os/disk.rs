//! Simulated disks. The files are real, and this module knows which of them would survive a power loss.
//!
//! # Invariants
//!
//! - After a power loss, a file has the bytes of its last sync, and a directory the names of its last sync.
//!   That is the least that POSIX allows: a deleted file may be back, and a new one may be empty.

use std::{
    collections::BTreeMap,
    ffi::{CStr, OsStr, OsString, c_int},
    fs,
    os::unix::{
        ffi::OsStrExt,
        fs::{MetadataExt, symlink},
    },
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use super::{below, machine, sleep, with};

/// The number and the time of creation. tmpfs uses no number twice, but other file systems do.
type Inode = (u64, Option<SystemTime>);

fn inode_of(about: &fs::Metadata) -> Inode {
    (about.ino(), about.created().ok())
}

#[derive(Clone)]
enum Entry {
    File(Inode),
    Directory(Inode),
    Link(PathBuf),
}

#[derive(Default)]
struct Synced {
    files: BTreeMap<Inode, Vec<u8>>,
    directories: BTreeMap<Inode, Vec<(OsString, Entry)>>,
}

#[derive(Default)]
pub(super) struct Disk {
    root: PathBuf,
    synced: Synced,
    health: Health,
    /// It belongs to the processes that have no machine.
    is_common: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Health {
    #[default]
    Good,
    /// No file can grow. Names can still be created and removed.
    Full,
    /// Nothing can be changed, as after an I/O error.
    ReadOnly,
    /// No file can be opened either. Listings still work, as from the cache.
    Failed,
    /// No sync returns.
    Hanging,
}

/// Adds a machine whose disk is the directory `root`, and returns its number.
pub fn add_machine(root: &Path) -> usize {
    with(|os| {
        os.disks.push(Disk { root: root.into(), ..Disk::default() });
        os.disks.len() - 1
    })
}

/// The same for a disk of the processes that have no machine. Only its health is simulated.
pub fn add_common(root: &Path) -> usize {
    let number = add_machine(root);
    with(|os| os.disks[number].is_common = true);
    number
}

/// Creates a directory that all machines see as NFS. It has no client caches.
pub fn add_file_server(root: &Path) {
    fs::create_dir_all(root).unwrap();
    with(|os| os.file_server = Some(root.into()));
}

pub(super) fn is_on_disk(path: &[u8]) -> bool {
    let path = Path::new(OsStr::from_bytes(path));
    with(|os| os.disks.iter().any(|disk| path.starts_with(&disk.root)))
}

pub(super) fn is_on_file_server(path: &[u8]) -> bool {
    let path = Path::new(OsStr::from_bytes(path));
    with(|os| os.file_server.as_ref().is_some_and(|root| path.starts_with(root)))
}

/// While the file server hangs, no machine can resolve, open, list or change a path on it. Files that are
/// open still work.
pub fn set_file_server_hanging(is_hanging: bool) {
    with(|os| os.is_file_server_hanging = is_hanging);
}

pub(super) fn wait_for_file_server(path: &CStr) {
    let hangs = || with(|os| os.is_file_server_hanging);
    while hangs() && machine().is_some() && is_on_file_server(path.to_bytes()) {
        sleep(Duration::from_millis(50 + below(100) as u64));
    }
}

pub fn set_health(machine: usize, health: Health) {
    with(|os| os.disks[machine].health = health);
}

/// Makes the sync of a shard's payload take `time` longer, on one `machine` or on all.
pub fn set_payload_time(time: Duration, machine: Option<usize>) {
    with(|os| os.slow_machine = machine);
    with(|os| os.payload_time = time);
}

/// Removes a directory of the disk, as `rm -rf` and `sync` do.
pub fn remove(machine: usize, dir: &Path) {
    with(|os| {
        if fs::remove_dir_all(dir).is_ok() {
            os.disks[machine].remember(dir.parent().unwrap());
        }
    });
}

/// Leaves on the disk only what was synced. No process of the machine may be alive.
pub fn lose_power(machine: usize) {
    with(|os| {
        let disk = &mut os.disks[machine];
        let root = disk.root.clone();
        let inode = inode_of(&fs::metadata(&root).unwrap());
        let before = std::mem::take(&mut disk.synced);
        fs::remove_dir_all(&root).unwrap();
        disk.rebuild(&before, &root, Entry::Directory(inode));
    });
}

fn path_of(fd: c_int) -> PathBuf {
    format!("/proc/thread-self/fd/{fd}").into()
}

/// The health of the disk that has `path`, which is relative to the open file `at`.
fn health_at(at: c_int, path: &Path) -> Health {
    let machine = machine();
    with(|os| {
        let is_on = |disk: &&Disk| {
            fs::read_link(path_of(at)).unwrap_or_default().join(path).starts_with(&disk.root)
        };
        let disks = machine.map_or(&os.disks[..], |at| os.disks.get(at..=at).unwrap_or_default());
        let own = disks.iter().filter(|disk| machine.is_some() || disk.is_common);
        let mut broken = own.filter(|disk| disk.health != Health::Good);
        broken.find(is_on).map_or(Health::Good, |disk| disk.health)
    })
}

/// The error number for a write to the file, if it fails.
pub(super) fn write_error(fd: c_int) -> Option<c_int> {
    match health_at(fd, Path::new("")) {
        Health::Full => Some(libc::ENOSPC),
        Health::ReadOnly | Health::Failed => Some(libc::EROFS),
        Health::Good | Health::Hanging => None,
    }
}

pub(super) fn is_read_only(at: c_int, path: &CStr) -> bool {
    matches!(
        health_at(at, Path::new(OsStr::from_bytes(path.to_bytes()))),
        Health::ReadOnly | Health::Failed
    )
}

pub(super) fn has_failed(path: &CStr) -> bool {
    let path = Path::new(OsStr::from_bytes(path.to_bytes()));
    with(|os| {
        os.disks.iter().any(|disk| disk.health == Health::Failed && path.starts_with(&disk.root))
    })
}

pub(super) fn sync(fd: c_int) {
    let Some(machine) = machine() else { return };
    let path = fs::read_link(path_of(fd)).unwrap();
    let time = with(|os| os.payload_time);
    let is_slow = !time.is_zero() && with(|os| os.slow_machine).is_none_or(|slow| slow == machine);
    if is_slow && path.to_string_lossy().contains(".safetensors") {
        sleep(time);
    }
    // Reading the file would drop its lock, and a lease is synced under a mutex that all processes share.
    if is_on_file_server(path.as_os_str().as_bytes()) {
        return;
    }
    sleep(Duration::from_micros(50 + below(400) as u64));
    while with(|os| os.disks[machine].health == Health::Hanging) {
        sleep(Duration::from_millis(500));
    }
    with(|os| os.disks[machine].remember(&path_of(fd)));
}

/// Called before a name changes. Now and then the thread loses its core here, so that others see the state
/// in between, and a kill can leave it.
pub(super) fn stall() {
    match below(256) {
        _ if machine().is_none() => {}
        0 => sleep(Duration::from_micros(below(3000) as u64)),
        1..64 => sleep(Duration::from_micros(below(100) as u64)),
        _ => {}
    }
}

impl Disk {
    fn remember(&mut self, path: &Path) {
        let about = fs::metadata(path).unwrap();
        if !about.is_dir() {
            self.synced.files.insert(inode_of(&about), fs::read(path).unwrap());
            return;
        }
        let entry = |found: fs::DirEntry| {
            let inode = inode_of(&found.metadata().unwrap());
            let entry = match found.file_type().unwrap() {
                kind if kind.is_dir() => Entry::Directory(inode),
                kind if kind.is_symlink() => Entry::Link(fs::read_link(found.path()).unwrap()),
                _ => Entry::File(inode),
            };
            (found.file_name(), entry)
        };
        let entries = fs::read_dir(path).unwrap().flatten().map(entry);
        self.synced.directories.insert(inode_of(&about), entries.collect());
    }

    fn rebuild(&mut self, before: &Synced, path: &Path, entry: Entry) {
        match entry {
            Entry::Link(text) => return symlink(text, path).unwrap(),
            Entry::File(inode) => {
                fs::write(path, before.files.get(&inode).map_or(&[][..], Vec::as_slice)).unwrap();
            }
            Entry::Directory(inode) => {
                fs::create_dir(path).unwrap();
                for (name, entry) in before.directories.get(&inode).cloned().unwrap_or_default() {
                    self.rebuild(before, &path.join(name), entry);
                }
            }
        }
        self.remember(path);
    }
}
