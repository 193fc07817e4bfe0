//! Opens a run's bucket for a user, who must own the run if the agent uses its own credentials.
//!
//! This module gathers the facts, and `catalog::run_owner` has the rules. Tenants need neither, because each
//! namespace has its own place in a bucket.
//!
//! # Invariants
//!
//! - No request of a user reaches the bucket before the owner is checked. If the bucket does not answer, the
//!   job starts as it would without the check, and each later request tries the check again.
//! - A user sees only the run's own objects, and not those of another run below its URL.

use std::{
    fmt, fs,
    os::unix::fs::MetadataExt,
    path::Path,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    time::Duration,
};

use tierkeep_proto::peer::{self as wire, reply::Answer, request::Ask};

use super::{NodeState, process::UserIds, recover::read_words};
use crate::{
    catalog::{
        attempt::{AttemptRecord, Attempts, has_records},
        run_owner::{Evidence, JobGroups, OWNER, Owner, shared_with},
    },
    cluster::{ANSWER_WITHIN, RunLocation, convert::record_of},
    config::{Config, bucket::Bucket},
    error::{Error, ErrorKind, Result},
    format::paths::{ATTEMPTS, BAD, CheckpointKey, attempt_file},
    ids::Rank,
    restore::removal::is_ours,
    tier::{CheckedShards, Created, Entry, Payload, Receipt, Source, Tier, TierKind, object},
    util::{
        clock::{SharedClock, SystemClock},
        sys::{ProcessUserGuard, login_group},
        thread,
    },
};

/// How long the opening of a run waits for the check. A later refusal fails the job's restore instead.
const CHECK_WAIT: Duration = Duration::from_secs(1);

/// How many nodes are asked who has started a run. Those that its records name come first.
const NODES_MAX: usize = 64;

/// The bucket of `config`, if it has one. The rank that `leads` decides with which group the run is shared.
///
/// # Errors
/// The agent's settings do not allow the bucket, or the run belongs to another user.
pub(super) fn open(
    node: &Arc<NodeState>,
    config: &Config,
    who: &UserIds,
    leads: bool,
) -> Result<Option<Arc<dyn Tier>>> {
    let Some(bucket) = &config.bucket else { return Ok(None) };
    node.users.check_bucket(who.uid, bucket, &node.settings.buckets)?;
    let clock: SharedClock = Arc::new(SystemClock);
    let tier = bucket.open(&clock)?;
    if !node.users.lends_credentials(who.uid, bucket) {
        return Ok(Some(tier));
    }
    let guarded = Arc::new(GuardedBucket {
        tier,
        bucket: bucket.clone(),
        node: Arc::downgrade(node),
        run: who.run_of(config),
        leads,
        is_admitted: AtomicBool::new(false),
    });
    let (sender, checked) = mpsc::channel();
    let early = guarded.clone();
    // The other ranks leave the claim to their leader, or all of them would write the same object.
    let check = move || drop(sender.send(early.check(leads)));
    thread::spawn("tierkeep-owner", check)?;
    match checked.recv_timeout(CHECK_WAIT) {
        Ok(Ok(Some(refusal))) => Err(refusal),
        _ => Ok(Some(guarded)),
    }
}

/// What this node knows about the users of past starts.
pub(super) fn started_by(node: &NodeState, asked: &wire::WhoStarted) -> wire::StartedBy {
    let times = Vec::from_iter(asked.starts.iter().map(|start| start.unix_ms));
    let served = node.health.known.users_of(&asked.url, &times);
    let _as_agent = ProcessUserGuard::begin();
    let file_owner = |start: &wire::PastStart| {
        let file = Path::new(&start.folder).join(attempt_file(start.number));
        let meta = fs::symlink_metadata(&file).ok().filter(fs::Metadata::is_file)?;
        let record = record_of(&read_words(&file).ok()?).ok()?;
        (record.attempt.id.0[..] == start.id).then_some(meta.uid())
    };
    let in_folders = asked.starts.iter().filter(|start| Path::new(&start.folder).is_absolute());
    wire::StartedBy { served, file_owners: in_folders.filter_map(file_owner).collect() }
}

/// A run's bucket as one user may use it.
struct GuardedBucket {
    tier: Arc<dyn Tier>,
    bucket: Bucket,
    node: Weak<NodeState>,
    run: RunLocation,
    leads: bool,
    is_admitted: AtomicBool,
}

impl GuardedBucket {
    /// The bucket, once the user is known to be allowed to use it.
    fn admitted(&self) -> Result<&dyn Tier> {
        if !self.is_admitted.load(Ordering::Acquire)
            && let Some(refusal) = self.check(true)?
        {
            return Err(refusal);
        }
        Ok(&*self.tier)
    }

    /// Admits the user, or returns the refusal. Does neither for a run without an owner, unless it
    /// `may_claim`.
    fn check(&self, may_claim: bool) -> Result<Option<Error>> {
        let RunLocation { uid, gid, groups, .. } = &self.run;
        let url = &self.bucket.url;
        let owner = match Owner::read(&*self.tier)? {
            Some(owner) => self.update_group(owner)?,
            None if !may_claim => return Ok(None),
            None => {
                if let Some(outer) = self.enclosing_run()? {
                    let why = format!("{url} is inside the run {outer}: choose another URL");
                    return Ok(Some(Error::invalid(why)));
                }
                let owner = Owner { users: self.evidence()?.users(*uid), group: None };
                if owner.users.contains(uid) {
                    Owner { group: self.group().flatten(), ..owner }.claim(&*self.tier)?
                } else {
                    owner
                }
            }
        };
        if owner.admits(*uid, &[&[*gid], &groups[..]].concat()) {
            self.is_admitted.store(true, Ordering::Release);
            return Ok(None);
        }
        Ok(Some(Error::invalid(format!(
            "{url} belongs to another user, and is not shared with user {uid}: choose another URL, \
             or ask its owner to start it with umask 002 under a group that you share (`sg GROUP`). \
             An administrator can also list its users in the object {OWNER} below that URL, as in \
             {{\"users\":[{uid}]}}"
        ))))
    }

    /// With which group this job shares the run. `None` if it does not decide that.
    fn group(&self) -> Option<Option<u32>> {
        let umask = self.run.umask.bits().filter(|_| self.leads)?;
        Some(shared_with(umask, || {
            let folders = self.run.destination.ancestors().filter(|dir| dir.is_absolute());
            let nearest = folders.filter_map(|dir| fs::metadata(dir).ok()).next();
            JobGroups {
                of_folder: nearest.filter(|it| it.mode() & 0o2070 == 0o2070).map(|it| it.gid()),
                of_process: self.run.gid,
                at_login: login_group(self.run.uid),
            }
        }))
    }

    /// Each start by an owner decides again whether the run is shared.
    fn update_group(&self, owner: Owner) -> Result<Owner> {
        let group = owner.users.contains(&self.run.uid).then(|| self.group()).flatten();
        let Some(group) = group.filter(|group| *group != owner.group) else { return Ok(owner) };
        let url = &self.bucket.url;
        let bucket = object::ObjectTier::open(&url.parse()?, &self.bucket.options)?;
        match Owner::set_group(&bucket, self.run.uid, group) {
            Ok(Some(owner)) => Ok(owner),
            Ok(None) => Err(Error::unavailable(format!("{url}/{OWNER} is being changed"))),
            Err(e) if e.kind() == ErrorKind::Unavailable => Err(e),
            // A store that forbids the change must not keep the owner out.
            Err(e) => {
                let why = e.chain();
                tracing::warn!(
                    "{url} stays shared as before: change its object {OWNER} by hand ({why})"
                );
                Ok(owner)
            }
        }
    }

    /// The run among whose own objects this URL is, if there is one.
    fn enclosing_run(&self) -> Result<Option<&str>> {
        let url = &self.bucket.url;
        for (at, _) in url.match_indices('/').skip(2) {
            let outer = &url[..at];
            let rest = &url[at + 1..];
            if !rest.split('/').next().is_some_and(is_ours) {
                continue;
            }
            match object::open(outer, &self.bucket.options).and_then(|tier| has_records(&*tier)) {
                Ok(true) => return Ok(Some(outer)),
                Err(e) if e.kind() == ErrorKind::Unavailable => return Err(e),
                _ => {} // The agent's credentials may not reach that far up.
            }
        }
        Ok(None)
    }

    fn evidence(&self) -> Result<Evidence> {
        let mut evidence = Evidence::default();
        if !has_records(&*self.tier)? {
            return Ok(evidence);
        }
        let attempts = Attempts::load(&[&*self.tier])?;
        let mut unnamed = Vec::new();
        for record in attempts.records().iter().rev() {
            let info = record.start.clone().unwrap_or_default();
            match info.uid {
                _ if info.removal.is_some() => break,
                Some(uid) => _ = evidence.recorded.insert(uid),
                None => unnamed.push((record, info.destination.unwrap_or_default())),
            }
        }
        evidence.has_unnamed = !unnamed.is_empty();
        if evidence.has_unnamed {
            for answer in self.ask_nodes(&unnamed)? {
                evidence.served.extend(answer.served);
                evidence.file_owners.extend(answer.file_owners);
            }
        }
        Ok(evidence)
    }

    /// Asks about starts, each with its folder. A node that does not answer has no evidence.
    fn ask_nodes(&self, starts: &[(&AttemptRecord, String)]) -> Result<Vec<wire::StartedBy>> {
        let stopping = || Error::Fenced { why: "the agent is stopping".into() };
        let node = self.node.upgrade().ok_or_else(stopping)?;
        let past = starts.iter().map(|(record, folder)| wire::PastStart {
            number: record.attempt.number,
            id: record.attempt.id.0.to_vec(),
            unix_ms: record.created_unix_ms,
            folder: folder.clone(),
        });
        let asked = wire::WhoStarted { url: self.bucket.url.clone(), starts: past.collect() };
        let mut answers = vec![started_by(&node, &asked)];
        if let Ok(peers) = node.run(&self.run).peers() {
            let mut others = Vec::from_iter(peers.network.nodes().into_iter().map(|it| it.name));
            others.retain(|name| *name != peers.network.me());
            others.sort_by_key(|name| starts.iter().all(|(record, _)| record.host != *name));
            others.truncate(NODES_MAX);
            for answer in peers.ask_each(&others, &Ask::WhoStarted(asked), ANSWER_WITHIN) {
                if let Ok(Answer::StartedBy(answer)) = answer {
                    answers.push(answer);
                }
            }
        }
        Ok(answers)
    }
}

/// Whether `name` is part of the run, and not of another one below its URL.
fn is_in_run(name: &str) -> bool {
    match name.split_once('/') {
        // A run may have one of these names.
        Some((ATTEMPTS | BAD, file)) => !file.contains('/'),
        Some((dir, _)) => is_ours(dir),
        None => is_ours(name) || name.starts_with('_'),
    }
}

impl fmt::Debug for GuardedBucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.tier.fmt(f)
    }
}

#[deny(clippy::missing_trait_methods)]
impl Tier for GuardedBucket {
    fn kind(&self) -> TierKind {
        self.tier.kind()
    }
    fn address(&self) -> String {
        self.tier.address()
    }
    fn set_shared(&self) {
        self.tier.set_shared();
    }
    fn is_shared(&self) -> bool {
        self.tier.is_shared()
    }
    fn open(&self, name: &str) -> Result<Box<dyn Source>> {
        let tier = self.admitted()?;
        if !is_in_run(name) {
            return Err(Error::NotFound { what: format!("{name} in {}", tier.address()) });
        }
        tier.open(name)
    }
    fn list(&self, dir: &str) -> Result<Vec<Entry>> {
        let mut entries = self.admitted()?.list(dir)?;
        entries.retain(|it| is_in_run(format!("{dir}/{}", it.name).trim_start_matches('/')));
        Ok(entries)
    }
    fn list_flat(&self, dir: &str, max: usize) -> Result<Option<Vec<(String, u64)>>> {
        let mut files = self.admitted()?.list_flat(dir, max)?;
        files.iter_mut().for_each(|files| files.retain(|(name, _)| is_in_run(name)));
        Ok(files)
    }
    fn put(&self, name: &str, payload: &dyn Payload) -> Result<Receipt> {
        self.admitted()?.put(name, payload)
    }
    fn create(&self, name: &str, bytes: &[u8]) -> Result<Created> {
        self.admitted()?.create(name, bytes)
    }
    fn create_unsynced(&self, name: &str, bytes: &[u8]) -> Result<Created> {
        self.admitted()?.create_unsynced(name, bytes)
    }
    fn check_shards(&self, key: &CheckpointKey, ranks: &[Rank]) -> Result<Option<CheckedShards>> {
        self.admitted()?.check_shards(key, ranks)
    }
    fn confirm(&self, dir: &str) -> Result<()> {
        self.admitted()?.confirm(dir)
    }
    fn delete(&self, name: &str) -> Result<()> {
        self.admitted()?.delete(name)
    }
    fn delete_all(&self, names: &[String]) -> Result<()> {
        self.admitted()?.delete_all(names)
    }
    fn repair(&self, name: &str, offset: u64, bytes: &[u8]) -> Result<()> {
        self.admitted()?.repair(name, offset, bytes)
    }
    fn retire(&self, name: &str) -> Result<()> {
        self.admitted()?.retire(name)
    }
    fn sweep(&self, stays: &dyn Fn(&str) -> bool) -> Result<usize> {
        self.admitted()?.sweep(&|name| !is_in_run(name) || stays(name))
    }
}
