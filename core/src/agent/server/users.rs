//! One agent for several users.
//!
//! An agent that runs as root accesses a user's files as that user: the thread that serves a trainer,
//! and all threads that it starts, have the trainer's user, groups and umask. So the kernel refuses the
//! same files, and gives new ones the same permissions, with an agent as without one. An agent that runs as
//! another user serves only that user.
//!
//! # Invariants
//!
//! - Each user's ram tier is a directory of its own. Only that user and root can enter it.
//! - The memory of a rank is never given to another user, even if the rank is (`handover`).
//! - The memory budget counts the ram tiers of all users.

use std::{
    collections::BTreeSet,
    os::unix::fs::MetadataExt,
    path::PathBuf,
    sync::{Arc, Mutex},
};

use super::{
    Settings,
    process::{Peer, UserIds},
};
use crate::{
    config::bucket::Bucket,
    error::{Context, Error, Result},
    tier::memory::budget::{Budget, BudgetScope},
    util::{notify::locked, sys},
};

/// Stands for the user's id in the path of the ram tier.
pub const UID: &str = "{uid}";

/// The users that an agent serves.
#[derive(Debug)]
pub(super) struct Users {
    template: PathBuf,
    own: u32,
    /// False if the agent's own umask applies: a job's own agent has inherited that of its job, and the
    /// files of tenants belong to the agent.
    applies_umasks: bool,
    /// The existing ram tiers of all users.
    roots: BudgetScope,
}

impl Users {
    pub(super) fn new(settings: &Settings, is_of_job: bool) -> Self {
        let own = rustix::process::geteuid().as_raw();
        let users = Self {
            template: settings.ram_root.clone(),
            own,
            applies_umasks: !is_of_job && settings.tenancy.is_none(),
            roots: Arc::new(Mutex::default()),
        };
        locked(&users.roots).extend(users.there());
        users
    }

    /// The ram tier of a user.
    pub(super) fn root_of(&self, uid: u32) -> PathBuf {
        let text = self.template.as_os_str().to_str().map(|t| t.replace(UID, &uid.to_string()));
        text.map_or_else(|| self.template.clone(), PathBuf::from)
    }

    pub(super) fn own_root(&self) -> PathBuf {
        self.root_of(self.own)
    }

    /// True if the agent serves every user.
    pub(super) fn are_many(&self) -> bool {
        self.own == 0 && self.template.to_str().is_some_and(|text| text.contains(UID))
    }

    /// From now on, this thread accesses files as the trainer's user.
    ///
    /// # Errors
    /// The agent does not serve that user.
    pub(super) fn act_for(&self, peer: &Peer) -> Result<()> {
        let uid = peer.who.uid;
        if uid != self.own && !self.are_many() {
            return Err(Error::invalid(format!(
                "this agent serves only user {}, not user {}: to serve all users, run the agent as \
                 root with {UID} in ram_dir",
                self.own, uid
            )));
        }
        self.act_as(&peer.who)
    }

    /// From now on, this thread accesses files as the given user.
    ///
    /// # Errors
    /// The agent does not serve that user.
    pub(super) fn act_as(&self, who: &UserIds) -> Result<()> {
        let uid = who.uid;
        if self.applies_umasks {
            who.umask.apply();
        }
        if uid == self.own {
            return Ok(());
        }
        if !self.are_many() {
            return Err(Error::invalid(format!("the agent does not serve user {uid}")));
        }
        sys::files_as(uid, who.gid, &who.groups)
            .with_context(|| format!("switch to the file permissions of user {uid}"))
    }

    /// The existing ram tiers of all users.
    pub(super) fn roots(&self) -> BTreeSet<PathBuf> {
        locked(&self.roots).clone()
    }

    /// Whether a user reaches `bucket` with credentials that are not their own. Directories are accessed as
    /// the user.
    pub(super) fn lends_credentials(&self, uid: u32, bucket: &Bucket) -> bool {
        uid != self.own && !bucket.url.starts_with("file://")
    }

    /// Checks that the agent may store a user's checkpoints in `bucket`, because it does so with its
    /// own credentials. Its own user may choose any bucket. Other users may use only the buckets in the
    /// agent's settings, and no options of their own.
    ///
    /// # Errors
    /// [`Error::Invalid`] that names the setting to change.
    pub(super) fn check_bucket(&self, uid: u32, bucket: &Bucket, allowed: &[String]) -> Result<()> {
        if !self.lends_credentials(uid, bucket) {
            return Ok(());
        }
        let below = |place: &String| {
            let place = place.trim_end_matches('/');
            bucket.url.strip_prefix(place).is_some_and(|rest| rest.starts_with('/'))
        };
        if !allowed.iter().any(below) {
            return Err(Error::invalid(format!(
                "{}: this agent may not write checkpoints of user {uid} to this bucket: add the \
                 bucket to the agent's settings (buckets, TIERKEEP_BUCKETS)",
                bucket.url
            )));
        }
        match bucket.options.keys().next() {
            None => Ok(()),
            Some(name) => Err(Error::invalid(format!(
                "{name:?}: the agent of another user opens buckets with its own settings: remove \
                 storage_options"
            ))),
        }
    }

    /// The memory budget for a user's runs. All users share it.
    pub(super) fn budget(&self, uid: u32, settings: &Settings) -> Result<Budget> {
        let root = self.root_of(uid);
        let budget = Budget::open(&root, settings.ram_bytes_max)?;
        locked(&self.roots).insert(root);
        Ok(budget.among(self.roots.clone(), &self.own_root()))
    }

    /// The memory budget that all users share.
    pub(super) fn total_budget(&self, settings: &Settings) -> Result<Budget> {
        Ok(Budget::open(&self.own_root(), settings.ram_bytes_max)?
            .among(self.roots.clone(), &self.own_root()))
    }

    /// Finds the existing ram tiers of all users.
    fn there(&self) -> BTreeSet<PathBuf> {
        let mut roots: BTreeSet<PathBuf> = [self.own_root()].into();
        let (Some(parent), Some(name)) = (self.template.parent(), self.template.file_name()) else {
            return roots;
        };
        let Some((before, after)) = name.to_str().and_then(|name| name.split_once(UID)) else {
            return roots;
        };
        for entry in std::fs::read_dir(parent).into_iter().flatten().flatten() {
            let name = entry.file_name();
            let uid = name.to_str().and_then(|name| name.strip_prefix(before)?.strip_suffix(after));
            let Some(uid) = uid.and_then(|uid| uid.parse::<u32>().ok()) else { continue };
            // In a directory that is open to all, anybody may create anything. So check the owner.
            let theirs = std::fs::symlink_metadata(entry.path())
                .is_ok_and(|meta| meta.is_dir() && (meta.uid() == uid || meta.uid() == self.own));
            if theirs {
                roots.insert(entry.path());
            }
        }
        roots
    }
}

/// Runs `work` on a thread of its own, which may then act as a user.
pub(super) fn on_own_thread<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new()
            .spawn_scoped(scope, work)
            .with_context(|| "start a thread".into())?;
        thread
            .join()
            .unwrap_or_else(|_| Err(Error::Bug("the handler of a request panicked".into())))
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn other_users_cannot_redirect_the_agent_credentials() {
        let settings = Settings {
            socket: "/nowhere/agent.sock".into(),
            ram_root: format!("/nowhere/tierkeep-{UID}").into(),
            ram_bytes_max: None,
            run_bytes_max: None,
            buckets: Vec::new(),
            tenancy: None,
            trainers_max: 1,
            idle: Duration::ZERO,
        };
        let users = Users::new(&settings, false);
        let own = users.own;
        let other = users.own + 1;
        let bucket = |url: &str| Bucket::new(url, 1).expect("a bucket");
        let allowed = ["s3://models/team-a/".to_owned(), "gs://all".to_owned()];
        users.check_bucket(own, &bucket("s3://any/run"), &[]).expect("its own user");
        for good in ["s3://models/team-a/run", "gs://all/x/run", "file:///shared/run"] {
            users.check_bucket(other, &bucket(good), &allowed).expect(good);
        }
        for bad in ["s3://models/team-b/run", "s3://models/team-ab/run", "s3://all/run"] {
            let e = users.check_bucket(other, &bucket(bad), &allowed).expect_err(bad);
            assert!(e.chain().contains("TIERKEEP_BUCKETS"), "{}", e.chain());
        }
        let mut sly = bucket("gs://all/run");
        sly.options.insert("google_base_url".into(), "http://elsewhere".into());
        let e = users.check_bucket(other, &sly, &allowed).expect_err("a server of its own");
        assert!(e.chain().contains("google_base_url"), "{}", e.chain());
    }
}
