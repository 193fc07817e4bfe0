//! Decisions in a directory.
//!
//! Each decision is a symbolic link, because such a link appears with its text or not at all, and the first
//! one wins. Creating or reading one takes microseconds. The links lead nowhere: their target is the text.
//!
//! # Invariants
//!
//! - A listener receives every change in order, or all decisions again.
//! - If only this process writes to the directory, the decisions in its memory count, and the links are for
//!   the next agent. A link that the disk refuses or does not take in time goes to RAM, so a disk that is
//!   broken or hangs stops no decision. Nor does a file server that is down: it gets none of these links.

use std::{
    collections::{BTreeMap, VecDeque},
    fs, io,
    ops::Bound,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use super::{
    reports::{Reports, Topic, unless_broken},
    topic,
};
use crate::{
    error::{Context, Error, Result},
    ids::{AttemptRef, Id},
    tier::fallback::is_broken,
    util::{
        clock::{Clock, Deadline},
        file_server::{WatchedDisk, call},
        files::{make_dirs, remove},
        mount::{entries, is_local, uncached},
        notify::{Notifier, locked},
    },
};

/// Comes before every text, because a rank chooses the text. Without this mark, the link might lead
/// somewhere, and an agent that serves several tenants would follow it into another tenant's directory. No
/// file of this name is ever created.
const MARK: &str = "=:";

/// How many changes are kept for listeners. A listener that is further behind receives all decisions again.
const NEWS_MAX: usize = 4096;

/// One change: the name of a decision, and its text now. `None`: it was deleted.
pub(crate) type DecisionChange = (String, Option<String>);

/// The decisions of one start of the job, in a directory. Listeners learn only of changes made
/// through this value.
#[derive(Debug)]
pub(crate) struct LocalDecisions {
    dir: PathBuf,
    /// A random id of this value. A listener that knows another id receives all decisions again.
    life: Id,
    news: Mutex<ChangeLog>,
    changed: Notifier,
    /// Set if only this process writes to the directory.
    sole: Option<SingleWriter>,
    /// The ranks on this node. They are notified of every change.
    ranks: Mutex<Vec<Weak<Notifier>>>,
    /// The reports of a job on several nodes, and how many of its ranks save.
    reports: Option<(Reports, usize)>,
}

/// The decisions of a directory that has one writer.
#[derive(Debug)]
struct SingleWriter {
    /// The directory in RAM for links that the disk refuses.
    fallback: PathBuf,
    disk: Arc<WatchedDisk>,
    /// The links that are still on disk, because it hung when their decisions were deleted.
    undeleted: Mutex<Vec<PathBuf>>,
    /// The texts by name, once both directories were read. Locked while a link is created or deleted.
    known: Mutex<Option<BTreeMap<String, String>>>,
}

impl SingleWriter {
    /// Deletes the links that are due for it. False if some are left, because the disk hangs.
    fn delete_links(&self) -> Result<bool> {
        let mut undeleted = locked(&self.undeleted);
        while let Some(path) = undeleted.pop() {
            match self.disk.call(&path, remove) {
                Ok(Some(())) => {}
                Ok(None) => {
                    undeleted.push(path);
                    return Ok(false);
                }
                Err(e) => unless_broken(e)?,
            }
        }
        Ok(true)
    }

    /// Lets `work` read or change the decisions. `dir` is their directory on disk.
    fn with<T>(
        &self,
        dir: &Path,
        work: impl FnOnce(&mut BTreeMap<String, String>) -> Result<T>,
    ) -> Result<T> {
        match &mut *locked(&self.known) {
            Some(known) => work(known),
            unread => {
                let mut known = BTreeMap::new();
                for dir in [dir, &self.fallback] {
                    for name in listed(dir)? {
                        known.extend(read(&dir.join(&name))?.map(|text| (name, text)));
                    }
                }
                work(unread.insert(known))
            }
        }
    }
}

#[derive(Debug, Default)]
struct ChangeLog {
    /// How many older changes are no longer kept.
    before: u64,
    kept: VecDeque<DecisionChange>,
    /// How many changes there were when the last one came that listeners are woken for. The deletions
    /// after it wait for the next one, so that they cost no answer of their own.
    urgent_upto: u64,
}

/// What a listener receives.
#[derive(Debug)]
pub(crate) struct DecisionUpdate {
    pub(crate) life: Id,
    /// How many changes there were so far.
    pub(crate) upto: u64,
    /// True: `words` has all decisions. False: it has only the changes.
    pub(crate) is_snapshot: bool,
    pub(crate) words: Vec<DecisionChange>,
}

/// What has changed for a listener.
enum Changes {
    None,
    Some(DecisionUpdate),
    /// The listener does not know these decisions, or is too far behind, so it needs all of them.
    Unknown {
        upto: u64,
    },
}

impl LocalDecisions {
    /// The directory with the decisions of `attempt`, below a directory that its ranks share.
    pub(crate) fn dir(shared: &Path, attempt: &AttemptRef) -> PathBuf {
        shared.join("_decisions").join(attempt.dir())
    }

    fn journals(root: &Path, attempt: &AttemptRef) -> PathBuf {
        root.join("_claims").join(attempt.dir()).join("reports")
    }

    pub(crate) fn new(dir: PathBuf) -> Self {
        // The id only tells one value from another. Without randomness all have the same id, and a
        // listener may miss changes.
        let life = Id::random().unwrap_or(Id([0; 16]));
        let news = Mutex::default();
        let ranks = Mutex::default();
        Self { dir, life, news, changed: Notifier::default(), sole: None, reports: None, ranks }
    }

    /// For decisions that only this process writes, and only through this value. `roots` are the run's
    /// directories on disk and in RAM.
    pub(crate) fn sole(roots: [&Path; 2], attempt: &AttemptRef, savers: usize) -> Self {
        // A start without agents has its decisions on the file server.
        let uses_disk = is_local(roots[0]) || Self::dir(roots[0], attempt).exists();
        let roots = if uses_disk { roots } else { [roots[1]; 2] };
        let reports = roots.map(|root| Self::journals(root, attempt));
        let [dir, fallback] = roots.map(|root| Self::dir(root, attempt));
        let disk = Arc::<WatchedDisk>::default();
        let reports = Some((Reports::new(reports, disk.clone()), savers));
        let (undeleted, known) = Default::default();
        let sole = Some(SingleWriter { fallback, disk, undeleted, known });
        Self { sole, reports, ..Self::new(dir) }
    }

    fn reports(&self) -> Result<&(Reports, usize)> {
        self.reports.as_ref().ok_or_else(|| {
            Error::Bug(
                "per-rank progress reports were requested, but this job coordinates through a \
                 shared directory"
                    .into(),
            )
        })
    }

    /// Lets `work` read or change the reports of a topic.
    pub(super) fn topic<T>(&self, name: &str, work: impl FnOnce(&mut Topic) -> T) -> Result<T> {
        self.reports()?.0.with(name, work)
    }

    /// Records what `ranks` report. Only the last report of a topic wakes the leader.
    pub(crate) fn report(&self, topic: &str, ranks: &[u32], text: &str) -> Result<()> {
        let count = self.topic(topic, |topic| {
            topic.add(ranks, text);
            topic.count()
        })?;
        if count >= self.reports()?.1 {
            self.wake_ranks();
        }
        Ok(())
    }

    pub(super) fn forget_topics(&self, is_old: impl Fn(&str) -> bool) -> Result<()> {
        self.reports()?.0.forget(is_old)
    }

    /// Notifies `notifier` of every change from now on.
    pub(crate) fn notify_of_changes(&self, notifier: &Arc<Notifier>) {
        let mut ranks = locked(&self.ranks);
        ranks.retain(|rank| rank.strong_count() > 0);
        ranks.push(Arc::downgrade(notifier));
    }

    /// The recorded names that begin with `prefix`, sorted.
    pub(crate) fn names(&self, prefix: &str) -> Result<Vec<String>> {
        let Some(sole) = &self.sole else {
            let mut names = call(&self.dir, listed)?;
            names.retain(|name| name.starts_with(prefix));
            names.sort();
            return Ok(names);
        };
        sole.with(&self.dir, |known| {
            let from = known.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
            let names = from.map(|(name, _)| name).take_while(|name| name.starts_with(prefix));
            Ok(names.cloned().collect())
        })
    }

    pub(crate) fn get(&self, name: &str) -> Result<Option<String>> {
        match &self.sole {
            Some(sole) => sole.with(&self.dir, |known| Ok(known.get(name).cloned())),
            None => call(&self.dir.join(name), read),
        }
    }

    /// Records `text`, and returns the text that counts: if somebody recorded another one before, that one.
    pub(crate) fn record(&self, name: &str, text: &str) -> Result<String> {
        let create = {
            let name = name.to_owned();
            let text = text.to_owned();
            move |dir: &Path| link(dir, &name, &text)
        };
        let earlier = match &self.sole {
            None => call(&self.dir, create)?,
            Some(sole) => sole.with(&self.dir, |known| {
                if let Some(earlier) = known.get(name) {
                    return Ok(Some(earlier.clone()));
                }
                // A thread that an earlier session left behind may have recorded it since it was read.
                let is_up_to_date = sole.delete_links()?;
                let on_disk =
                    if is_up_to_date { sole.disk.call(&self.dir, create) } else { Ok(None) };
                let earlier = match on_disk {
                    Ok(Some(earlier)) => earlier,
                    Err(e) if !is_broken(&e) => return Err(e),
                    Ok(None) | Err(_) => link(&sole.fallback, name, text).unwrap_or_default(),
                };
                known.insert(name.into(), earlier.as_deref().unwrap_or(text).into());
                Ok(earlier)
            })?,
        };
        Ok(earlier.unwrap_or_else(|| {
            self.publish(name, Some(text));
            text.into()
        }))
    }

    pub(crate) fn remove(&self, name: &str) -> Result<()> {
        self.delete(name)?;
        self.add_news(name, None, true);
        self.wake();
        Ok(())
    }

    /// Deletes a decision that nobody reads any more. Listeners receive this with the next
    /// change, and are not woken.
    pub(crate) fn forget(&self, name: &str) -> Result<()> {
        self.delete(name)?;
        self.add_news(name, None, false);
        Ok(())
    }

    fn delete(&self, name: &str) -> Result<()> {
        let Some(sole) = &self.sole else { return call(&self.dir.join(name), remove) };
        sole.with(&self.dir, |known| {
            locked(&sole.undeleted).push(self.dir.join(name));
            sole.delete_links()?;
            known.remove(name);
            remove(&sole.fallback.join(name))
        })
    }

    fn publish(&self, name: &str, text: Option<&str>) {
        self.add_news(name, text, true);
        self.wake_ranks();
        if !is_report(name) {
            self.changed.notify();
        }
    }

    fn wake_ranks(&self) {
        let ranks = locked(&self.ranks).clone();
        ranks.iter().filter_map(Weak::upgrade).for_each(|rank| rank.notify());
    }

    fn wake(&self) {
        self.wake_ranks();
        self.changed.notify();
    }

    fn add_news(&self, name: &str, text: Option<&str>, is_urgent: bool) {
        if is_report(name) {
            return;
        }
        let mut news = locked(&self.news);
        news.kept.push_back((name.into(), text.map(Into::into)));
        if news.kept.len() > NEWS_MAX {
            news.kept.pop_front();
            news.before += 1;
        }
        if is_urgent {
            news.urgent_upto = news.before + news.kept.len() as u64;
        }
    }

    /// The changes after `since`, if one of them is urgent. Reads no disk.
    fn changes_after(&self, life: Option<Id>, since: u64) -> Changes {
        let news = locked(&self.news);
        let upto = news.before + news.kept.len() as u64;
        if life != Some(self.life) || !(news.before..=upto).contains(&since) {
            return Changes::Unknown { upto };
        }
        if news.urgent_upto <= since {
            return Changes::None;
        }
        let skip = usize::try_from(since - news.before).unwrap_or(usize::MAX);
        let words = news.kept.iter().skip(skip).cloned().collect();
        Changes::Some(DecisionUpdate { life: self.life, upto, is_snapshot: false, words })
    }

    /// Waits without a thread for an urgent change after `since`. Returns `None` if this listener needs all
    /// decisions: [`wait_for_changes`](Self::wait_for_changes) reads them.
    pub(crate) async fn next_changes(
        &self,
        life: Option<Id>,
        since: u64,
    ) -> Option<DecisionUpdate> {
        loop {
            let seen = self.changed.seen();
            match self.changes_after(life, since) {
                Changes::Some(update) => return Some(update),
                Changes::Unknown { .. } => return None,
                Changes::None => self.changed.changed(seen).await,
            }
        }
    }

    /// The changes after `since`. If none of them is urgent, waits up to `wait` for one that is.
    pub(crate) fn wait_for_changes(
        &self,
        life: Option<Id>,
        since: u64,
        clock: &dyn Clock,
        wait: Duration,
    ) -> Result<DecisionUpdate> {
        let deadline = Deadline::after(clock, wait);
        loop {
            let seen = self.changed.seen();
            match self.changes_after(life, since) {
                // `upto` is older than the list that is read now. So a decision that is recorded meanwhile is
                // received twice, and never missed.
                Changes::Unknown { upto } => return self.everything(upto),
                Changes::Some(update) => return Ok(update),
                Changes::None => {}
            }
            let Some(left) = deadline.left(clock) else {
                return Ok(DecisionUpdate {
                    life: self.life,
                    upto: since,
                    is_snapshot: false,
                    words: vec![],
                });
            };
            self.changed.wait(seen, left);
        }
    }

    fn everything(&self, upto: u64) -> Result<DecisionUpdate> {
        let mut words = Vec::new();
        for name in self.names("")? {
            if !is_report(&name) {
                let text = self.get(&name)?;
                words.extend(text.map(|text| (name, Some(text))));
            }
        }
        Ok(DecisionUpdate { life: self.life, upto, is_snapshot: true, words })
    }
}

/// Whether this is a report to the leader, which listeners do not receive.
pub(crate) fn is_report(name: &str) -> bool {
    topic::Topic::of(name).is_some_and(topic::Topic::is_report)
}

fn listed(dir: &Path) -> Result<Vec<String>> {
    let entries = entries(dir, true).at("list", dir)?;
    Ok(entries.iter().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect())
}

/// Creates the link of a decision. If there is one already, returns its text.
fn link(dir: &Path, name: &str, text: &str) -> Result<Option<String>> {
    let path = dir.join(name);
    for _ in 0..8 {
        match symlink(format!("{MARK}{text}"), &path) {
            Ok(()) => return Ok(None),
            Err(e) if e.kind() == io::ErrorKind::NotFound => make_dirs(dir, false)?,
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {
                if let Some(earlier) = read(&path)? {
                    return Ok(Some(earlier));
                }
            }
            Err(e) => return Err(e).at("record", &path),
        }
    }
    Err(Error::Bug(format!(
        "could not create or read {}: it keeps appearing and disappearing",
        path.display()
    )))
}

fn read(path: &Path) -> Result<Option<String>> {
    match uncached(path, &|path| fs::read_link(path)) {
        Ok(text) => {
            let text = text.to_string_lossy();
            // A link without the mark was created by somebody else. Its text is returned as it is, and
            // the caller reports it.
            Ok(Some(text.strip_prefix(MARK).unwrap_or(&text).to_owned()))
        }
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(e).at("read", path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ATTEMPT: AttemptRef = AttemptRef { number: 1, id: Id([1; 16]) };

    fn sole(dir: &Path) -> LocalDecisions {
        LocalDecisions::sole([dir, &dir.join("ram")], &ATTEMPT, 2)
    }

    #[test]
    fn watchers_are_notified_of_a_deleted_key_together_with_the_next_write() {
        let dir = tempfile::tempdir().expect("tempdir");
        let decisions = sole(dir.path());
        let update_after = |since| {
            let clock = crate::util::clock::SystemClock;
            let life = Some(decisions.life);
            decisions.wait_for_changes(life, since, &clock, Duration::ZERO).expect("changes")
        };
        decisions.record("save-1", "save").expect("record");
        decisions.forget("save-1").expect("forget");
        assert_eq!(update_after(0).upto, 2);
        decisions.forget("save-0").expect("forget");
        assert_eq!((update_after(2).upto, update_after(2).words), (2, vec![]));
        decisions.record("save-2", "save").expect("record");
        let names = update_after(2).words.into_iter().map(|(name, _)| name).collect::<Vec<_>>();
        assert_eq!(names, ["save-0", "save-2"]);
    }

    #[test]
    fn key_already_written_by_an_old_session_is_listed_once_the_new_session_rewrites_it() {
        let dir = tempfile::tempdir().expect("tempdir");
        let [before, now] = [(); 2].map(|()| sole(dir.path()));
        assert!(now.names("inbucket-").expect("names").is_empty());
        before.record("inbucket-1-0", "whole").expect("record");
        now.record("inbucket-1-0", "whole").expect("record");
        assert_eq!(now.names("inbucket-").expect("names"), ["inbucket-1-0"]);
    }
}
