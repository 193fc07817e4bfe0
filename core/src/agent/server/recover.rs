//! Recovers the ranks of an agent that is gone, before their trainers ask for them. So checkpoints that
//! are only in RAM go to disk even if the trainers are dead too.
//!
//! Beside a rank's slots is a file with the message by which its trainer took the rank.
//!
//! # Invariants
//!
//! - A recovered rank keeps its writer id. Its attempt continues, and nothing is decided again.
//! - A trainer that is alive, but has not found this agent yet, keeps its rank. The agent recognises
//!   the process by its pid and its start time.
//! - Nothing here keeps the agent from serving. If a rank cannot be recovered, its files stay as they
//!   are.

use std::{
    io::{self, Read},
    os::unix::fs::{MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use prost::Message;
use rustix::fs::OFlags;
use tierkeep_proto::trainer as wire;

use super::{
    AgentServer, NodeState,
    process::{Peer, UserIds},
    rank::HostedRank,
};
use crate::{
    agent::protocol::convert,
    catalog::attempt::{self, Attempts},
    cluster::RunLocation,
    error::{Context, Error, Result},
    format::paths::{AGENT_RANKS, agent_rank_file},
    ids::{AttemptRef, Rank},
    util::{files::write_note, notify::locked, thread, umask::Umask},
};

/// Such a file has some hundred bytes. No agent writes a longer one.
const BYTES_MAX: u64 = 1 << 20;

/// A rank that could not be recovered, because the agent of its leader was not back yet.
#[derive(Debug)]
pub(super) struct WithoutLeader {
    file: PathBuf,
    /// The run's real directory.
    dir: PathBuf,
    uid: u32,
    attempt: AttemptRef,
}

impl HostedRank {
    /// Writes a file beside the slots that says who owns them.
    pub(super) fn remember(&self, peer: &Peer) -> Result<()> {
        let storage = &self.session.storage;
        let open = Some(self.open.clone());
        let kept =
            wire::Kept { open, pid: peer.pid, started: peer.started, umask: self.who.umask.wire() };
        self.forget()?;
        storage.ram.create(&agent_rank_file(storage.config.rank), &kept.encode_to_vec()).map(drop)
    }

    /// Replaces the file: the trainer is done, although its process may live on. The next agent recovers the
    /// rank without waiting for it.
    pub(super) fn remember_close(&self) -> Result<()> {
        let umask = self.who.umask.wire();
        let kept = wire::Kept { open: Some(self.open.clone()), pid: 0, started: 0, umask };
        write_note(&self.words(), &kept.encode_to_vec())
    }

    /// The path of the file that `remember` writes. The file may still name the rank's earlier trainer.
    pub(super) fn words(&self) -> PathBuf {
        let config = &self.session.storage.config;
        config.ram_dir().join(agent_rank_file(config.rank))
    }

    /// Deletes the file that `remember` has written, because nobody owns the slots any more.
    pub(super) fn forget(&self) -> Result<()> {
        let storage = &self.session.storage;
        storage.ram.delete(&agent_rank_file(storage.config.rank))
    }
}

impl NodeState {
    /// Whether a trainer of an earlier agent may still come back for this rank.
    pub(super) fn may_reconnect(&self, location: &RunLocation, rank: Rank) -> bool {
        let Ok(bytes) = read_words(&self.ram_dir(location).join(agent_rank_file(rank.0))) else {
            return false;
        };
        let is_alive =
            |kept: wire::Kept| Peer::still_there(kept.pid, kept.started, UserIds::own()).is_some();
        !self.has_recovered.load(Ordering::Acquire)
            || wire::Kept::decode(&*bytes).is_ok_and(is_alive)
    }

    /// Whether some rank of the run has a trainer on this node, or may have one that reconnects.
    pub(super) fn may_have_trainer(&self, location: &RunLocation) -> bool {
        let dir = location.real();
        let hosted = |rank: u32| self.entry_at(&(dir.clone(), rank))?.seen();
        let files = std::fs::read_dir(self.ram_dir(location).join(AGENT_RANKS))
            .into_iter()
            .flatten()
            .flatten();
        let mut noted = files.filter_map(|file| file.file_name().to_str()?.parse().ok());
        let has_trainer = |rank: u32| hosted(rank).is_some_and(|hosted| hosted.trainer().is_some());
        self.rank_entries().iter().any(|(place, _)| place.0 == dir && has_trainer(place.1))
            || noted.any(|rank| hosted(rank).is_none() && self.may_reconnect(location, Rank(rank)))
    }

    /// Reads a file that an earlier agent left in a user's ram tier. From now on this thread acts as
    /// that user, because the user may replace the file by a link at any moment.
    pub(super) fn read_as_its_user(&self, file: &Path) -> Result<(UserIds, Vec<u8>)> {
        let meta = std::fs::symlink_metadata(file).at("stat", file)?;
        if !meta.is_file() || meta.len() > BYTES_MAX {
            return Err(Error::damaged(
                file.display().to_string(),
                "it is too large for a state file of the agent, or is not a regular file",
            ));
        }
        let who = UserIds {
            uid: meta.uid(),
            gid: meta.gid(),
            groups: vec![meta.gid()],
            umask: Umask::default(),
        };
        self.users.act_as(&who)?;
        Ok((who, read_words(file).at("read", file)?))
    }
}

impl AgentServer {
    /// Recovers the ranks of earlier agents, each on a thread of its own.
    pub(super) fn recover_ranks(self: &Arc<Self>) {
        for file in files_in(&self.node, AGENT_RANKS) {
            self.start_recovery(file);
        }
    }

    /// Tries again for the ranks whose leader has announced itself since. Touches no disk.
    pub(super) fn recover_led_ranks(self: &Arc<Self>) {
        locked(&self.without_leader).retain(|rank| {
            let Some(led) = self.node.cluster.led_at(&rank.dir, rank.uid) else { return true };
            if led.record.attempt == rank.attempt {
                self.start_recovery(rank.file.clone());
            }
            false
        });
    }

    fn start_recovery(self: &Arc<Self>, file: PathBuf) {
        let host = self.clone();
        let own = move || {
            if let Err(e) = host.recover_rank(&file) {
                tracing::warn!("could not recover {}: {}", file.display(), e.chain());
            }
        };
        if let Err(e) = thread::try_spawn("tierkeep-left", own) {
            tracing::error!(
                "could not start a thread to recover the checkpoints from before the agent's \
                 restart: {e}"
            );
        }
    }

    pub(super) fn recover_rank(self: &Arc<Self>, file: &Path) -> Result<()> {
        let (mut who, bytes) = self.node.read_as_its_user(file)?;
        let uid = who.uid;
        let kept = wire::Kept::decode(bytes.as_slice()).ok();
        let Some(wire::Kept { open: Some(open), pid, started, umask }) = kept else {
            return Err(Error::damaged(
                file.display().to_string(),
                "it is not a valid registration of a training process",
            ));
        };
        let open = with_disk_replicas(open);
        let mut config = convert::config(&open, self.node.users.root_of(uid))?;
        config.lock_wait = Duration::ZERO;
        // The user can change the file, so the groups come from the agent's own list.
        who.groups
            .extend(self.node.health.known.groups_at(&who.run_of(&config)).unwrap_or_default());
        who.umask = Umask::of(umask);
        self.node.users.act_as(&who)?;
        if file.parent().and_then(Path::parent) != Some(config.ram_dir().as_path()) {
            return Err(Error::damaged(file.display().to_string(), "it belongs to another run"));
        }
        let start = convert::id(&open.start)?;
        let nonce = convert::id(&open.nonce)?;
        let rank = Rank(config.rank);
        let leads = config.leads();
        let rank_entry = self.node.rank_entry(&config);
        let mut taken = rank_entry.lock();
        // Its trainer may have reconnected. Or another thread has ended the rank since the file was read,
        // and the slots now belong to a `ReplicaStore`.
        if taken.is_some() || read_words(file).ok() != Some(bytes) {
            return Ok(());
        }
        let session = self.session(config, &who, start, nonce)?;
        let disk = session.storage.disk.clone();
        let attempts = Attempts::load(&[&*disk, &*session.storage.ram])?;
        let newest = attempts.records().iter().rev().find(|record| {
            attempt::is_claimed_by(&*disk, &record.attempt, rank, &nonce).is_ok_and(|ours| ours)
        });
        let Some(record) = newest else { return Ok(()) };
        // Each record of this start stands for one resume decision, counted from 0.
        {
            let _recovering =
                rank_entry.recovers(record.attempt.number, &session.storage.is_awaited);
            let dir = session.storage.config.real();
            let had_leader = self.node.cluster.led_at(&dir, uid).is_some();
            session.go_on(record, record.decision + 1).inspect_err(|_| {
                if !had_leader {
                    let file = file.into();
                    let attempt = record.attempt;
                    locked(&self.without_leader).push(WithoutLeader { file, dir, uid, attempt });
                }
            })?;
        }
        let peer = Peer::still_there(pid, started, who.clone());
        let hosted = HostedRank::left(session, who, open, peer, &self.clock);
        if leads && hosted.trainer().is_none() {
            hosted.session.end_start();
        }
        tracing::info!("recovered {}", hosted.name());
        *taken = Some(Arc::new(hosted));
        Ok(())
    }
}

/// The notes that agents of release 0.3.0 have stored have this setting at the end of `redundancy`.
fn with_disk_replicas(open: wire::Open) -> wire::Open {
    let Some((redundancy, value)) = open.redundancy().split_once(";disk_replicas=") else {
        return open;
    };
    wire::Open { redundancy: Some(redundancy.into()), disk_replicas: Some(value == "on"), ..open }
}

/// Reads a file that may have been replaced. So this follows no link, and waits for no pipe.
pub(super) fn read_words(file: &Path) -> io::Result<Vec<u8>> {
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
    let file = std::fs::File::options().read(true).custom_flags(flags).open(file)?;
    let mut bytes = Vec::new();
    file.take(BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// All files in the directories named `dir` of the runs that this agent takes over.
pub(super) fn files_in(node: &NodeState, dir: &str) -> Vec<PathBuf> {
    let listings = node.run_dirs().into_iter().flat_map(|run| std::fs::read_dir(run.join(dir)));
    listings.flatten().flatten().map(|entry| entry.path()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{config::Config, ids::Id};

    #[test]
    fn stored_note_with_disk_replicas_in_its_redundancy_is_read() {
        let new = convert::open(&Config::new(Path::new("/run")).unwrap(), Id([1; 16]), Id([2; 16]));
        for (text, setting) in [
            ("xor:8", None),
            ("xor:8;disk_replicas=on", Some(true)),
            ("xor:8;disk_replicas=off", Some(false)),
        ] {
            let stored = wire::Open { redundancy: Some(text.into()), ..new.clone() };
            let config = convert::config(&with_disk_replicas(stored), "/ram".into()).unwrap();
            assert_eq!(config.redundancy.to_string(), "xor:8");
            assert_eq!(config.disk_replicas, setting);
        }
    }
}
