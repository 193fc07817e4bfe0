//! What the ranks of a job on several nodes have reported to the leader's agent.
//!
//! A topic, such as "step 7 is on disk", has a text for each rank that has reported. One message reports for
//! hundreds of ranks, and becomes one write to the topic's journal, for the next agent of this node.
//!
//! # Invariants
//!
//! - A report is in the journal before it is acknowledged: on disk, or in RAM if the disk refuses it or
//!   hangs. If both fail, the report counts all the same, because that must not stop the saves to other
//!   nodes.
//! - Journals are not synced: if this node loses power, its leader dies and the attempt is over.
//! - A line that was cut off is skipped, and harms no other line.

use std::{
    fs::{self, File},
    io::{self, Read as _, Write as _},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use crate::{
    cluster::inventory::{numbers, numbers_text},
    error::{Context, Error, Result},
    tier::fallback::is_broken,
    util::{
        file_server::WatchedDisk,
        files::{make_dirs, remove},
        notify::locked,
        recent::Recent,
    },
};

/// Enough for the claims of 300,000 ranks. The run's user may have put a longer file there.
const JOURNAL_BYTES_MAX: u64 = 32 << 20;

/// The reports of one topic. A rank's later report replaces its earlier one.
#[derive(Debug, Default)]
pub(crate) struct Topic {
    texts: Vec<Option<Arc<str>>>,
    count: usize,
    /// The lines that the journal does not have yet.
    unwritten: String,
}

impl Topic {
    pub(crate) fn text(&self, rank: u32) -> Option<&str> {
        self.texts.get(rank as usize)?.as_deref()
    }

    /// How many ranks have reported.
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (u32, &str)> {
        (0..).zip(&self.texts).filter_map(|(rank, text)| Some((rank, text.as_deref()?)))
    }

    pub(crate) fn add(&mut self, ranks: &[u32], text: &str) {
        self.set(ranks, text);
        let line = serde_json::json!([numbers_text(ranks.iter().copied()), text]);
        self.unwritten.extend(["\n", &line.to_string()]);
    }

    fn set(&mut self, ranks: &[u32], text: &str) {
        let text: Arc<str> = text.into();
        for rank in ranks.iter().map(|rank| *rank as usize) {
            if self.texts.len() <= rank {
                self.texts.resize(rank + 1, None);
            }
            self.count += usize::from(self.texts[rank].replace(text.clone()).is_none());
        }
    }
}

/// The topics of one attempt. Those that were used last are in memory.
#[derive(Debug)]
pub(super) struct Reports {
    /// On disk and in RAM.
    dirs: [PathBuf; 2],
    disk: Arc<WatchedDisk>,
    topics: Mutex<Recent<String, Option<Topic>, 16>>,
}

impl Reports {
    pub(super) fn new(dirs: [PathBuf; 2], disk: Arc<WatchedDisk>) -> Self {
        Self { dirs, disk, topics: Mutex::default() }
    }

    /// Lets `work` read or change a topic.
    pub(super) fn with<T>(&self, name: &str, work: impl FnOnce(&mut Topic) -> T) -> Result<T> {
        let mut topics = locked(&self.topics);
        let topic = match topics.entry(name.to_owned()) {
            Some(topic) => topic,
            absent => absent.insert(self.read(name)?),
        };
        let result = work(topic);
        if !topic.unwritten.is_empty() {
            match self.append(name, &topic.unwritten) {
                Ok(()) => topic.unwritten = String::new(),
                Err(e) => {
                    tracing::debug!(
                        "could not store the ranks' progress reports for {name}, so they are in \
                         memory only: {}",
                        e.chain()
                    )
                }
            }
        }
        Ok(result)
    }

    fn read(&self, name: &str) -> Result<Topic> {
        let mut journal = Vec::new();
        for path in self.dirs.iter().map(|dir| dir.join(name)) {
            let file = open(&path, false).map(|file| file.take(JOURNAL_BYTES_MAX));
            match file.and_then(|mut file| file.read_to_end(&mut journal)).at("read", &path) {
                Err(e) if !e.is_not_found() && !is_broken(&e) => return Err(e),
                _ => {}
            }
        }
        let entry = |line| {
            let (ranks, text): (String, String) = serde_json::from_slice(line).ok()?;
            Some((numbers(&ranks).ok()?, text))
        };
        let is_rank = |rank: &u32| (*rank as usize) < crate::format::ranks::RANKS_MAX;
        let entries = journal.split(|byte| *byte == b'\n').filter_map(entry);
        let mut topic = Topic::default();
        for (ranks, text) in entries.filter(|(ranks, _)| ranks.iter().all(is_rank)) {
            topic.set(&ranks, &text);
        }
        Ok(topic)
    }

    fn append(&self, name: &str, lines: &str) -> Result<()> {
        let name = name.to_owned();
        let lines = lines.to_owned();
        let append = move |dir: &Path| {
            make_dirs(dir, false)?;
            let path = dir.join(&name);
            open(&path, true)
                .and_then(|mut file| file.write_all(lines.as_bytes()))
                .at("write", &path)
        };
        match self.disk.call(&self.dirs[0], append.clone()) {
            Ok(Some(())) => Ok(()),
            Ok(None) | Err(_) => append(&self.dirs[1]),
        }
    }

    pub(super) fn forget(&self, is_old: impl Fn(&str) -> bool) -> Result<()> {
        locked(&self.topics).retain(|name, _| !is_old(name));
        let old_in = |dir: &Path| {
            let journals = fs::read_dir(dir).into_iter().flatten().flatten();
            journals.filter(|file| file.file_name().to_str().is_some_and(&is_old))
        };
        for file in old_in(&self.dirs[0]) {
            self.disk.call(&file.path(), remove).map(drop).or_else(unless_broken)?;
        }
        old_in(&self.dirs[1]).try_for_each(|file| remove(&file.path()).or_else(unless_broken))
    }
}

/// The run's user may have put a link or a pipe in the place of a journal.
fn open(path: &Path, writes: bool) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).append(writes).create(writes);
    options.custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)
}

/// What a broken disk does not delete stays until the next attempt.
pub(super) fn unless_broken(error: Error) -> Result<()> {
    if is_broken(&error) { Ok(()) } else { Err(error) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restarted_agent_reloads_the_rank_progress_log_and_skips_a_truncated_line() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = ["disk", "ram"].map(|name| dir.path().join(name));
        let reports = Reports::new(dirs.clone(), Arc::default());
        reports.with("held-1", |topic| topic.add(&[1, 2], "a\nb")).unwrap();
        reports.append("held-1", "\n[\"3-4\",\"wh").unwrap();
        reports.with("held-1", |topic| topic.add(&[2, 9], "c")).unwrap();

        let next = Reports::new(dirs, Arc::default());
        let check = |topic: &mut Topic| {
            assert_eq!(Vec::from_iter(topic.iter()), [(1, "a\nb"), (2, "c"), (9, "c")]);
            topic.count()
        };
        assert_eq!(next.with("held-1", check).unwrap(), 3);
        next.forget(|name| name == "held-1").unwrap();
        assert_eq!(next.with("held-1", |topic| topic.count()).unwrap(), 0);
    }
}
