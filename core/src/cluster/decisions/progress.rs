//! How a rank reports its own progress, and how the leader learns whether all ranks have.
//!
//! In a shared directory each report is a decision of its own, `<topic>-<ranks>`. With agents, reports
//! travel in the background, and the leader's agent keeps them (`reports`).

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

use super::{
    COMPLETE, RankProgress, StepOutcome,
    node::NodeView,
    reason_in,
    store::{Backend, Store},
    topic::{Name, Topic, step_of},
};
use crate::{config::Config, error::Result, format::ranks};

/// The topic of the reports that a rank's own disk has a step.
fn on_own_disk(step: u64) -> Name {
    Topic::Report(RankProgress::OnDisk).at(step).with("own")
}

#[derive(Debug)]
pub(crate) struct Progress {
    pub(super) store: Arc<Store>,
}

impl Progress {
    /// Reports a text under each of these topics, in their order.
    fn send(&self, rank: u32, entries: Vec<(Name, String)>) -> Result<()> {
        if let Backend::Home(remote) = &self.store.at {
            let entries = entries.into_iter().map(|(name, text)| (name.to_string(), text));
            return remote.report(rank, entries.collect());
        }
        entries.iter().try_for_each(|(topic, text)| match self.store.kept_here() {
            Some(local) => local.report(topic, &[rank], text),
            None => self.store.record(&topic.with(rank), text).map(drop),
        })
    }

    /// Reports to the leader how far the shard of `rank` is at `step`.
    pub(crate) fn report(&self, step: u64, rank: u32, what: RankProgress) -> Result<()> {
        self.send(rank, vec![(Topic::Report(what).at(step), COMPLETE.into())])
    }

    /// Reports that the disk of `rank` has its shard, which may still lack its disk replica.
    pub(crate) fn report_on_own_disk(&self, step: u64, rank: u32) -> Result<()> {
        self.send(rank, vec![(on_own_disk(step), COMPLETE.into())])
    }

    /// For the leader, after its own report: whether all saving ranks have reported that.
    pub(crate) fn all_on_own_disks(&self, step: u64, config: &Config) -> Result<bool> {
        let Some(local) = self.store.kept_here() else { return Ok(config.is_lone()) };
        local.topic(&on_own_disk(step), |recorded| {
            config.savers.iter().all(|rank| recorded.text(*rank).is_some())
        })
    }

    /// Reports that the shards of these steps are in RAM, each with the digest of its replicated tensors.
    pub(crate) fn report_in_ram(&self, rank: u32, steps: &[(u64, Option<String>)]) -> Result<()> {
        if let Some(node) = &self.store.node {
            // The digests were recorded before the shards were published.
            return steps.iter().try_for_each(|(step, _)| node.report_in_ram(*step));
        }
        let mut entries = Vec::new();
        for (step, digest) in steps {
            entries.extend(digest.iter().map(|it| (Topic::Digest.at(*step), format!("!{it}"))));
            entries.push((Topic::Report(RankProgress::InRam).at(*step), COMPLETE.into()));
        }
        self.send(rank, entries)
    }

    /// In a shared directory: deletes such reports, after the step's outcome in RAM was recorded. All nodes
    /// list the directory often, so it must not grow by one entry for each node and step.
    pub(crate) fn forget_in_ram(&self, step: u64) -> Result<()> {
        let (Backend::Here(local), Some(node)) = (&self.store.at, &self.store.node) else {
            return Ok(());
        };
        if node.leads || !node.spans_nodes() {
            let reports = self.store.names(&Topic::Report(RankProgress::InRam).at(step))?;
            reports.iter().try_for_each(|name| local.forget(name))?;
        }
        node.forget_in_ram(step)
    }

    /// In a shared directory: the steps that all `savers` had in RAM. The value is false if the job ended
    /// before any rank had noticed that.
    pub(crate) fn complete_in_ram(&self, savers: &[u32]) -> Result<BTreeMap<u64, bool>> {
        let mut reports = BTreeMap::<u64, HashSet<u32>>::new();
        for name in self.store.names(&Topic::Report(RankProgress::InRam).name())? {
            if let Some((step, of)) = step_of(&name) {
                reports.entry(step).or_default().extend(ranks::parse(of).into_iter().flatten());
            }
        }
        reports.retain(|_, ranks| ranks.len() >= savers.len());
        let mut complete: BTreeMap<u64, bool> = reports.keys().map(|step| (*step, false)).collect();
        for step in self.store.steps(Topic::InRam)? {
            match self.store.outcome(&Topic::InRam.at(step))? {
                Some(StepOutcome::Complete) => complete.insert(step, true),
                _ => complete.remove(&step),
            };
        }
        Ok(complete)
    }

    /// Reports that other nodes protect the shards of `rank`. `parity` is the digest of their layout.
    pub(crate) fn report_held(&self, step: u64, rank: u32, parity: Option<&str>) -> Result<()> {
        let topic = Topic::Report(RankProgress::Held).at(step);
        self.send(rank, vec![(topic, parity.unwrap_or(COMPLETE).into())])
    }

    /// For the leader: the digests of [`report_held`](Self::report_held), one for each rank.
    pub(crate) fn parity_digests(&self, step: u64) -> Result<Vec<String>> {
        let Some(local) = self.store.kept_here() else { return Ok(Vec::new()) };
        local.topic(&Topic::Report(RankProgress::Held).at(step), |held| {
            held.iter()
                .map(|(_, text)| text)
                .filter(|text| *text != COMPLETE)
                .map(Into::into)
                .collect()
        })
    }

    /// Sends the reports again that did not reach the leader's agent in the background.
    ///
    /// # Errors
    /// The leader's agent still does not answer.
    pub(crate) fn resend_reports(&self) -> Result<()> {
        match &self.store.at {
            Backend::Home(remote) => remote.resend_reports(),
            _ => self.store.node.as_ref().map_or(Ok(()), NodeView::report_late),
        }
    }

    /// Those of `ranks` that have not reported `what` for `step`. With agents, only the leader knows this.
    pub(crate) fn ranks_missing(
        &self,
        step: u64,
        what: RankProgress,
        ranks: &[u32],
    ) -> Result<Vec<u32>> {
        let topic = Topic::Report(what).at(step);
        let ranks = ranks.iter().copied();
        if let Some(local) = self.store.kept_here() {
            return local.topic(&topic, |recorded| {
                ranks.filter(|rank| recorded.text(*rank).is_none()).collect()
            });
        }
        if matches!(self.store.at, Backend::Nobody) {
            return Ok(Vec::new());
        }
        let recorded = self.recorded_by(&topic)?;
        Ok(ranks.filter(|rank| !recorded.contains(rank)).collect())
    }

    /// The ranks that have reported in a shared directory.
    fn recorded_by(&self, topic: &Name) -> Result<HashSet<u32>> {
        let names = self.store.names(topic)?;
        Ok(names.iter().filter_map(|name| ranks::parse(step_of(name)?.1)).flatten().collect())
    }

    pub(super) fn digest(&self, step: u64, rank: u32) -> Result<Option<String>> {
        Ok(self.store.get(&Topic::Digest.at(step).with(rank))?.map(|text| reason_in(&text)))
    }

    /// The digests that `ranks` have reported for `step`. Ranks without one are left out.
    pub(crate) fn all_digests(&self, step: u64, ranks: &[u32]) -> Result<Vec<String>> {
        if let Some(local) = self.store.kept_here() {
            return local.topic(&Topic::Digest.at(step), |recorded| {
                ranks.iter().filter_map(|rank| recorded.text(*rank)).map(reason_in).collect()
            });
        }
        let recorded = self.recorded_by(&Topic::Digest.at(step))?;
        let recorded = ranks.iter().filter(|rank| recorded.contains(rank));
        recorded.filter_map(|rank| self.digest(step, *rank).transpose()).collect()
    }

    /// Reports that `rank` has closed, so that it will not ask the leader for anything more.
    pub(crate) fn announce_close(&self, rank: u32) -> Result<()> {
        let name = Topic::Closed.name();
        match &self.store.at {
            // Try only once. Closing does not wait for a leader's agent that is gone.
            Backend::Home(remote) => {
                remote.try_report(rank, &vec![(name.to_string(), COMPLETE.into())])
            }
            _ => self.send(rank, vec![(name, COMPLETE.into())]),
        }
    }

    /// For the leader of a job on several nodes: whether all of `ranks` have closed.
    pub(crate) fn all_closed(&self, mut ranks: impl Iterator<Item = u32>) -> Result<bool> {
        let Some(local) = self.store.kept_here() else { return Ok(false) };
        local.topic(&Topic::Closed.name(), |closed| ranks.all(|rank| closed.text(rank).is_some()))
    }

    /// With agents: records for the report that a rank has restored from `tier`.
    pub(crate) fn add_restore_source(&self, tier: &str) {
        let name = Topic::RestoreSource.name().with(tier);
        if self.store.spread && matches!(self.store.get(&name), Ok(None)) {
            let _ = self.store.record(&name, COMPLETE);
        }
    }

    pub(crate) fn restore_sources(&self) -> Vec<String> {
        let names = self
            .store
            .spread
            .then(|| self.store.names(&Topic::RestoreSource.name()).ok())
            .flatten();
        names.iter().flatten().filter_map(|name| Some(name.split_once('-')?.1.into())).collect()
    }
}
