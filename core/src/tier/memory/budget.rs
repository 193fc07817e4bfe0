//! The memory budget of the RAM tier, in bytes. All processes that use one root share it: each request counts
//! the files that exist, under a lock that all these processes take.
//!
//! # Invariants
//!
//! - The files below the root never take more than the limit together.
//! - After `grow` returns, the pages are allocated. So a later store cannot find tmpfs full, which the
//!   kernel would report as SIGBUS.
//! - The lock is held while files are counted, not while pages are allocated. A file's length reserves its
//!   pages, so other ranks do not wait while the kernel zeroes a hundred gigabytes.

mod job;
pub(crate) mod spare;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use self::spare::{Signal, SpareSignals};
use super::{
    overflow::{self, Overflow},
    pages::{self, Content},
};
pub use crate::util::size::human;
use crate::{
    error::{Context, Error, Result},
    tier::quota::{Quota, Usage, gone, usage_below},
    util::{
        cgroup::{cgroup_limit, machine_available},
        clock::{Clock, Deadline, SystemClock},
        notify::locked,
        sys,
        user_dir::make_root,
    },
};

/// The default limit, as a share of the memory that tmpfs and the control group leave. The rest is for NCCL,
/// data loaders and other users of `/dev/shm`.
const SHARE_PERCENT: u64 = 80;

/// What the default limit leaves to others of `/dev/shm`, at least: this many bytes, or
/// half of a smaller tmpfs.
const LOADERS_BYTES: u64 = 1 << 30;

/// The layout below a root is run / step / attempt / file. Deeper levels are not ours.
const LEVELS: usize = 7;

/// How long one request waits for further slots to go. Then it returns [`Error::BudgetPending`].
const SPARE_WAIT: Duration = Duration::from_secs(3);

/// The limit for all files below a directory.
#[derive(Clone, Debug)]
pub struct Budget {
    root: PathBuf,
    bytes_max: Option<u64>,
    /// Further directories that share the limit.
    among: Option<BudgetScope>,
    /// Further limits, for files of one run or one user.
    quotas: Arc<[Quota]>,
    /// Makes room for a request that does not fit.
    evictor: Option<Arc<dyn Evictor>>,
    overflow: Option<Arc<Overflow>>,
    /// The most memory that the processes of each control group were seen to use.
    peaks: Arc<Mutex<BTreeMap<PathBuf, u64>>>,
    pub(crate) spare: SpareSignals,
    /// Set if its requests are for extra slots, which take only what is spare: the bytes that are not.
    spare_beyond: Option<u64>,
}

/// Frees memory for requests that do not fit.
pub(crate) trait Evictor: std::fmt::Debug + Send + Sync {
    /// Frees memory until `retry` reports no shortage, or nothing more may go. In that case it may return
    /// what stays. No lock of the budget is held.
    fn make_room(&self, retry: &mut dyn FnMut() -> Option<Shortage>) -> Option<NotFreed>;
}

/// What an [`Evictor`] could not free.
pub(crate) struct NotFreed {
    pub(crate) why: String,
    /// The memory is free as soon as a running copy ends.
    pub(crate) is_temporary: bool,
}

/// Runs `request` again while it returns [`Error::BudgetPending`], until `deadline` or until `go_on` fails.
pub(crate) fn await_room<T>(
    (clock, deadline): (&dyn Clock, &Deadline),
    go_on: &dyn Fn() -> Result<()>,
    request: &dyn Fn() -> Result<T>,
) -> Result<T> {
    loop {
        match request() {
            Err(Error::BudgetPending { .. }) if deadline.left(clock).is_some() => go_on()?,
            result => return result,
        }
        clock.pause(Duration::from_secs(1));
    }
}

/// By how much a request exceeds a limit.
#[derive(Debug)]
pub(crate) struct Shortage {
    pub(crate) bytes: u64,
    /// The directories that the limit counts. `None`: all.
    dirs: Option<Vec<PathBuf>>,
}

impl Shortage {
    /// Whether it helps to free memory below `dir`.
    pub(crate) fn counts(&self, dir: &Path) -> bool {
        self.dirs.as_ref().is_none_or(|dirs| dirs.iter().any(|counted| dir.starts_with(counted)))
    }
}

/// The directories that share one limit.
pub(crate) type BudgetScope = Arc<Mutex<BTreeSet<PathBuf>>>;

impl Budget {
    /// Creates the budget for everything below `root`, and the directory if it is missing.
    /// Without `bytes_max`, the limit is a share of what tmpfs and the memory control group
    /// leave, computed for each request.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn open(root: &Path, bytes_max: Option<u64>) -> Result<Self> {
        make_root(root)?;
        Ok(Self {
            root: root.into(),
            bytes_max,
            among: None,
            quotas: Arc::default(),
            evictor: None,
            overflow: None,
            peaks: Arc::default(),
            spare: SpareSignals::new(root),
            spare_beyond: None,
        })
    }

    /// Shares the limit with other roots, including those of other users. `own` is that of this process.
    pub(crate) fn among(self, others: BudgetScope, own: &Path) -> Self {
        Self { among: Some(others), spare: SpareSignals::of_agent(own), ..self }
    }

    /// The same budget for extra slots and optional replicas, which must leave room for `promised` bytes.
    pub(crate) fn optional(&self, promised: u64) -> Self {
        Self { spare_beyond: Some(promised), ..self.clone() }
    }

    /// Whether a rank with `bytes` in so many `slots` has to give back its further ones. They go well before
    /// the others would move to files.
    pub(crate) fn wants_spare_back(&self, bytes: u64, slots: usize) -> bool {
        let free = self.groups().iter().map(|group| group.free()).chain(machine_available()).min();
        // Data loaders and other users' jobs share the tmpfs, and cannot ask.
        let slot_bytes = bytes / slots.max(1) as u64;
        let is_tmpfs_short =
            crate::tier::disk::free_bytes(&self.root).is_ok_and(|it| it < slot_bytes);
        self.spare.is_raised(Signal::Wanted)
            || is_tmpfs_short
            || self.active_overflow().is_some()
            || free.is_some_and(|free| free < 2 * self.low_mark(bytes))
    }

    /// Sets further limits.
    pub(crate) fn with_quotas(self, quotas: Arc<[Quota]>) -> Self {
        Self { quotas, ..self }
    }

    /// Lets `evictor` make room for requests that do not fit.
    pub(crate) fn evicting_by(self, evictor: Arc<dyn Evictor>) -> Self {
        Self { evictor: Some(evictor), ..self }
    }

    /// Bytes that all files below the root take now. Includes further roots that share the limit.
    ///
    /// # Errors
    /// The directory could not be read.
    pub fn used(&self) -> Result<u64> {
        Ok(self.usage()?.used)
    }

    fn usage(&self) -> Result<Usage> {
        let count = |root: &Path| usage_below(root, LEVELS, gone).at("count the files below", root);
        let Some(among) = &self.among else { return count(&self.root) };
        let roots = locked(among).clone();
        // Read with the process's own permissions, because each user's directory is private to that user.
        let acting = sys::set_files_uid(rustix::process::geteuid().as_raw());
        let sum = roots.iter().try_fold(Usage::default(), |sum, root| {
            let part = match count(root) {
                Ok(part) => part,
                // Skip the directory of another user if it cannot be read, because that user's
                // files must not block others.
                Err(e) if *root != self.root => {
                    tracing::warn!("{}", e.chain());
                    return Ok(sum);
                }
                Err(e) => return Err(e),
            };
            let used = sum.used.saturating_add(part.used);
            Ok(Usage { used, reserved: sum.reserved.saturating_add(part.reserved) })
        });
        sys::set_files_uid(acting);
        sum
    }

    /// The current limit in bytes, and where it comes from. `used` are the bytes in use now.
    ///
    /// # Errors
    /// The file system did not answer.
    pub fn limit(&self, used: u64) -> Result<(u64, String)> {
        let of_tmpfs = self.tmpfs_limit(used)?;
        Ok(match self.group_room(used).map(|(room, _)| used.saturating_add(room)) {
            Some(limit) if limit < of_tmpfs.0 => {
                (limit, "a share of the free memory of the control group".into())
            }
            _ => of_tmpfs,
        })
    }

    /// The bytes that the files below `run_dir` could take, if no other file went.
    ///
    /// # Errors
    /// The file system did not answer.
    pub fn room_for(&self, run_dir: &Path) -> Result<u64> {
        let used = self.used()?;
        let own = usage_below(run_dir, LEVELS, gone).map_or(0, |usage| usage.used);
        let in_machine = machine_available().map_or(u64::MAX, |free| free.saturating_add(own));
        Ok(self.limit(used)?.0.saturating_sub(used.saturating_sub(own)).min(in_machine))
    }

    fn tmpfs_limit(&self, used: u64) -> Result<(u64, String)> {
        if let Some(max) = self.bytes_max {
            return Ok((max, "TIERKEEP_RAM_BYTES_MAX (ram_bytes_max)".into()));
        }
        let free = crate::tier::disk::free_bytes(&self.root).at("stat", &self.root)?;
        let from = format!(
            "{SHARE_PERCENT} % of the tmpfs at {}, or down to half of one below 5 GiB",
            self.root.display()
        );
        Ok((default_share(used.saturating_add(free)), from))
    }

    /// Checks that `more` bytes would fit. Reserves nothing.
    ///
    /// # Errors
    /// [`Error::Budget`] with the sum.
    pub(crate) fn check(&self, more: u64, what: &str) -> Result<()> {
        match self.active_overflow() {
            Some(overflow) => overflow.check(more, what),
            None => self.with_room(more, &|| self.check_limits(more, what)),
        }
    }

    /// Runs `request`, which needs `more` bytes. If they do not fit, runs it again while room is made.
    fn with_room(&self, more: u64, request: &dyn Fn() -> Result<()>) -> Result<()> {
        let is_refused = |result: &Result<()>| matches!(result, Err(Error::Budget { .. }));
        if self.spare_beyond.is_some() {
            return request();
        }
        let mut result = self.with_spare_back(more, request);
        let Some(evictor) = self.evictor.as_ref().filter(|_| is_refused(&result)) else {
            return result;
        };
        let stays = evictor.make_room(&mut || {
            result = request();
            is_refused(&result).then(|| self.shortage(more).ok()?)?
        });
        match (result, stays) {
            (Err(Error::Budget { sum }), Some(NotFreed { why, is_temporary })) => {
                let sum = format!("{why}; {sum}");
                Err(if is_temporary { Error::BudgetPending { sum } } else { Error::Budget { sum } })
            }
            (result, _) => result,
        }
    }

    /// Runs `request` again while ranks give back their further slots.
    fn with_spare_back(&self, more: u64, request: &dyn Fn() -> Result<()>) -> Result<()> {
        let deadline = Deadline::after(&SystemClock, SPARE_WAIT);
        loop {
            let sum = match request() {
                Err(Error::Budget { sum }) => sum,
                other => return other,
            };
            let may_help = self.spare.is_raised(Signal::InUse) && self.shortage(more)?.is_some();
            if !may_help || self.spare.raise(Signal::Wanted).is_err() {
                return Err(Error::Budget { sum });
            }
            if deadline.left(&SystemClock).is_none() {
                let sum = format!("a checkpoint has to be copied out of RAM first; {sum}");
                return Err(Error::BudgetPending { sum });
            }
            SystemClock.pause(Duration::from_millis(50));
        }
    }

    /// Checks that an extra slot of `len` bytes leaves as much again and `promised` bytes, in the budget and
    /// in the machine.
    pub(crate) fn check_spare(&self, len: u64, promised: u64) -> Result<()> {
        let bytes = len.saturating_mul(2).saturating_add(promised);
        let what = format!("a further slot and its margin need {}", human(bytes));
        self.check_limits(bytes, &what)?;
        let needed = bytes.saturating_add(self.usage()?.reserved).saturating_add(LOADERS_BYTES);
        match machine_available() {
            Some(free) if free < needed => Err(Error::Budget {
                sum: format!("{what}, but this machine has {} free", human(free)),
            }),
            _ => Ok(()),
        }
    }

    /// The smallest of `limit` and the quotas.
    pub(crate) fn within_quotas(&self, limit: u64) -> u64 {
        self.quotas.iter().map(|quota| quota.bytes_max).fold(limit, u64::min)
    }

    /// What `more` bytes lack. `None`: they would not fit even if everything else were freed.
    fn shortage(&self, more: u64) -> Result<Option<Shortage>> {
        let Usage { used, reserved } = self.usage()?;
        let free = crate::tier::disk::free_bytes(&self.root).at("stat", &self.root)?;
        let limit = self.limit(used)?.0.min(used.saturating_add(free.saturating_sub(reserved)));
        if more > self.within_quotas(limit) {
            return Ok(None);
        }
        let excess = |used: u64, limit: u64| used.saturating_add(more).saturating_sub(limit);
        for quota in &*self.quotas {
            let bytes =
                excess(quota.used().at("count the files below", &self.root)?, quota.bytes_max);
            if bytes > 0 {
                return Ok(Some(Shortage { bytes, dirs: Some((quota.dirs)()) }));
            }
        }
        Ok(Some(Shortage { bytes: excess(used, limit), dirs: None }))
    }

    fn check_limits(&self, more: u64, what: &str) -> Result<()> {
        let Usage { used, reserved } = self.check_tmpfs(more, what)?;
        let pending = if reserved > 0 { self.reserved_by_run() } else { 0 };
        self.check_groups(used, more.saturating_add(pending), what)
    }

    fn check_tmpfs(&self, more: u64, what: &str) -> Result<Usage> {
        let usage @ Usage { used, reserved } = self.usage()?;
        let (limit, from) = self.tmpfs_limit(used)?;
        let free = crate::tier::disk::free_bytes(&self.root).at("stat", &self.root)?;
        let free = free.saturating_sub(reserved);
        self.check_quotas(more)?;
        if used.saturating_add(more) > limit {
            return Err(Error::Budget {
                sum: format!(
                    "{what}: {} more + {} in use under {} = {}, but the limit is {} ({from}); free \
                     memory (`tierkeep ls` lists the runs that hold some: close their Checkpointers, or \
                     `tierkeep gc RUN`), or give the ram tier more (TIERKEEP_RAM_BYTES_MAX, a larger \
                     /dev/shm, or TIERKEEP_RAM_DIR on a larger tmpfs)",
                    human(more),
                    human(used),
                    self.root.display(),
                    human(used.saturating_add(more)),
                    human(limit),
                ),
            });
        }
        if more > free {
            return Err(Error::Budget {
                sum: format!(
                    "{what}, but the file system at {} has {} free; mount a larger one (docker: \
                     --shm-size, Kubernetes: an emptyDir with medium Memory) or set TIERKEEP_RAM_DIR",
                    self.root.display(),
                    human(free),
                ),
            });
        }
        Ok(usage)
    }

    /// The default limit for an agent: a share of the whole file system and memory control group, not
    /// of what is free. After an agent dies, its slots' pages are charged to no process, so a limit
    /// based on free memory would grow.
    ///
    /// # Errors
    /// The file system did not answer.
    pub(crate) fn share_of_total(root: &Path) -> Result<u64> {
        make_root(root)?;
        let stat = rustix::fs::statvfs(root).at("stat", root)?;
        let total = stat.f_blocks.saturating_mul(stat.f_frsize);
        let allowed = cgroup_limit().map(|max| max.saturating_sub(SPARE_BYTES));
        Ok(allowed.map_or(total, |allowed| allowed.min(total)) / 100 * SHARE_PERCENT)
    }

    /// Checks that the file system and the memory control group are large enough for the whole budget. An
    /// agent then fails at its start, not at a save hours later.
    ///
    /// # Errors
    /// [`Error::Budget`] with the sum.
    pub(crate) fn check_ground(&self) -> Result<()> {
        let Some(max) = self.bytes_max else { return Ok(()) };
        let stat = rustix::fs::statvfs(&self.root).at("stat", &self.root)?;
        let total = stat.f_blocks.saturating_mul(stat.f_frsize);
        if total < max {
            return Err(Error::Budget {
                sum: format!(
                    "ram_bytes_max is {}, but the file system at {} has {} in all: enlarge the \
                     file system (mount -o remount,size=...), or lower ram_bytes_max",
                    human(max),
                    self.root.display(),
                    human(total)
                ),
            });
        }
        let needs = max.saturating_add(SPARE_BYTES);
        match cgroup_limit() {
            Some(allowed) if allowed < needs => Err(Error::Budget {
                sum: format!(
                    "ram_bytes_max {} + {} for the agent itself = {}, but its memory control group \
                     allows {}: raise the group's limit, or lower ram_bytes_max",
                    human(max),
                    human(SPARE_BYTES),
                    human(needs),
                    human(allowed)
                ),
            }),
            _ => Ok(()),
        }
    }

    fn check_quotas(&self, more: u64) -> Result<()> {
        for quota in &*self.quotas {
            let excess = quota.excess(more).at("count the files below", &self.root)?;
            if let Some(sum) = excess {
                return Err(Error::Budget { sum });
            }
        }
        Ok(())
    }

    /// Grows `file` to at least `len` bytes and allocates their pages. Calls `go_on` before each piece,
    /// and stops if it returns false.
    ///
    /// # Errors
    /// [`Error::Budget`] with the sum, or [`Error::Fenced`] if `go_on` returned false. The
    /// file has its old length then.
    pub(crate) fn grow(
        &self,
        file: &File,
        path: &Path,
        len: u64,
        go_on: &dyn Fn() -> bool,
    ) -> Result<()> {
        let before = file.metadata().at("stat", path)?;
        self.reserve(file, path, len)?;
        let has_holes = before.blocks() * 512 < before.len();
        let start = if has_holes { 0 } else { before.len() };
        let allocated = pages::allocate(file, path, start..len, Content::Unused, &|at| {
            pages::check_open(go_on())?;
            if at == start || overflow::target(path).is_some() || self.groups().is_empty() {
                return Ok(());
            }
            // The job, or another one under the same limit, may have grown meanwhile.
            self.check_groups(self.used()?, len - at, &format!("a slot needs {}", human(len)))
        });
        if allocated.is_err() {
            // Free the pages that were allocated before the failure.
            file.set_len(before.len()).at("set the length of", path)?;
        }
        allocated
    }

    /// Same as [`grow`](Self::grow), but allocates no pages. For files that are written completely by system
    /// calls: these report a full tmpfs, and need no pages that were zeroed before.
    ///
    /// # Errors
    /// [`Error::Budget`] with the sum.
    pub(crate) fn reserve(&self, file: &File, path: &Path, len: u64) -> Result<()> {
        let before = file.metadata().at("stat", path)?;
        if overflow::target(path).is_some() {
            return file.set_len(len.max(before.len())).at("set the length of", path);
        }
        let more = len.saturating_sub(before.len().min(before.blocks() * 512));
        self.with_room(more, &|| {
            let _guard = self.lock()?;
            if let Some(promised) = self.spare_beyond {
                self.check_spare(more, promised)?;
            } else {
                self.check_limits(more, &format!("{} for {}", human(more), path.display()))?;
            }
            if before.len() < len {
                file.set_len(len).at("set the length of", path)?;
            }
            Ok(())
        })
    }

    /// Takes a POSIX lock against other processes, and a mutex against this process's threads.
    /// `flock` would not do, because its lock belongs to the open file: a forked child inherits that
    /// and would hold the lock for ever.
    fn lock(&self) -> Result<Guard> {
        let thread = locked(mutex_of(&self.root));
        let path = self.root.join(".budget.lock");
        let file = open_lock(&path).at("open", &path)?;
        let clock = SystemClock;
        let deadline = Deadline::after(&clock, LOCK_WAIT);
        loop {
            match sys::lock(&file).at("lock", &path)? {
                sys::Lock::Taken => {
                    let all = locked(&IN_PROCESS);
                    return Ok(Guard { _all: all, _file: file, _thread: thread });
                }
                sys::Lock::HeldBy(pid) => match deadline.left(&clock) {
                    Some(_) => clock.pause(Duration::from_millis(1)),
                    None => {
                        return Err(deadline.passed(
                            format!("the lock {}", path.display()),
                            format!("process {pid} holds it"),
                        ));
                    }
                },
            }
        }
    }
}

/// Opens the lock file, or creates it. If several users share the root, all of them may write to the file.
///
/// This takes two calls, because in a sticky directory the kernel refuses `O_CREAT` for a file of another
/// user (`fs.protected_regular`).
fn open_lock(path: &Path) -> io::Result<File> {
    loop {
        match sys::open_regular(OpenOptions::new().write(true), path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            opened => return opened,
        }
        let made = sys::open_regular(OpenOptions::new().write(true).create_new(true), path);
        match made {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
            Err(e) => return Err(e),
            Ok(file) => {
                let root = path.parent().unwrap_or(path);
                if fs::metadata(root)?.mode() & 0o002 != 0 {
                    file.set_permissions(fs::Permissions::from_mode(0o666))?;
                }
                return Ok(file);
            }
        }
    }
}

/// How much of `total` bytes the RAM tier takes by default.
fn default_share(total: u64) -> u64 {
    // Of a small amount, the percentage would leave too little for data loaders.
    (total / 100 * SHARE_PERCENT).min(total - LOADERS_BYTES.min(total / 2))
}

/// Serializes threads of this process that count different roots with a common limit. Taken last, and so
/// never held while waiting for another process's lock.
static IN_PROCESS: Mutex<()> = Mutex::new(());

/// The mutex for one root.
fn mutex_of(root: &Path) -> &'static Mutex<()> {
    static ROOTS: Mutex<BTreeMap<PathBuf, &'static Mutex<()>>> = Mutex::new(BTreeMap::new());
    // The mutexes are never freed. There are only as many as users.
    locked(&ROOTS).entry(root.into()).or_insert_with(|| Box::leak(Box::default()))
}

/// How long to wait for another process, which counts files under the lock. It takes that
/// long only if it is stopped.
const LOCK_WAIT: Duration = Duration::from_secs(60);

/// The fields are dropped in this order: the file's lock is released before another thread of
/// this process can open the file.
struct Guard {
    _all: MutexGuard<'static, ()>,
    _file: File,
    _thread: MutexGuard<'static, ()>,
}

/// Memory that an agent needs in addition to its slots.
const SPARE_BYTES: u64 = 64 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_of_one_ram_directory_share_its_lock() {
        for (root_mode, lock_mode) in [(0o1777, 0o666), (0o700, 0o600)] {
            let root = tempfile::tempdir().unwrap();
            fs::set_permissions(root.path(), fs::Permissions::from_mode(root_mode)).unwrap();
            let budget = Budget::open(root.path(), Some(1 << 20)).unwrap();
            drop(budget.lock().unwrap());
            drop(budget.lock().unwrap());
            let lock = fs::metadata(root.path().join(".budget.lock")).unwrap();
            // The umask of whoever runs the test may be different.
            assert_eq!(lock.mode() & 0o666 & lock_mode, lock_mode, "in {root_mode:o}");
        }
    }
}
