//! How a rank reports its own progress, and how the leader learns whether all ranks have.
//!
//! In a shared directory each report is a decision of its own, `<topic>-<rank>`. On several nodes, reports
//! travel in the background, and the leader's agent keeps them (`reports`).

use std::collections::{BTreeMap, HashSet};

use super::{At, Decisions, RankProgress, StepOutcome, WHOLE, local::LocalDecisions, reason_in};
use crate::error::Result;

const CLOSED: &str = "bye";
/// The decision that not all ranks in a shared directory are on the leader's node.
const SEVERAL_NODES: &str = "nodes";
/// Ends a report about a step that other ranks saved: it covers the adopted shards too (`persist::earlier`).
const ADOPTED: &str = "+adopted";

fn topic(what: RankProgress, step: u64) -> String {
    format!("{}{step:020}", what.prefix())
}

fn digests(step: u64) -> String {
    format!("alike-{step:020}")
}

impl Decisions {
    /// The decisions of a job on several nodes, if this node keeps them.
    pub(crate) fn kept_here(&self) -> Option<&LocalDecisions> {
        match &self.at {
            At::Here(local) if self.spread => Some(local),
            _ => None,
        }
    }

    /// Reports a text under each of these topics, in their order.
    fn report(&self, rank: u32, entries: Vec<(String, String)>) -> Result<()> {
        if let At::Home(remote) = &self.at {
            return remote.report(rank, entries);
        }
        entries.iter().try_for_each(|(topic, text)| match self.kept_here() {
            Some(local) => local.report(topic, &[rank], text),
            None => self.record(&format!("{topic}-{rank}"), text).map(drop),
        })
    }

    /// Reports to the leader how far the shard of `rank` is at `step`.
    pub(crate) fn report_progress(&self, step: u64, rank: u32, what: RankProgress) -> Result<()> {
        self.report(rank, vec![(topic(what, step), WHOLE.into())])
    }

    /// Reports that the shard is in RAM, with the digest of the rank's replicated tensors.
    pub(crate) fn report_in_ram(&self, step: u64, rank: u32, digest: Option<&str>) -> Result<()> {
        let digest = digest.map(|digest| (digests(step), format!("!{digest}")));
        let in_ram = (topic(RankProgress::InRam, step), WHOLE.into());
        self.report(rank, digest.into_iter().chain([in_ram]).collect())
    }

    /// In a shared directory: deletes that report, after the step's outcome in RAM was recorded. All ranks
    /// list the directory often, so it must not grow by one entry for each rank and step.
    pub(crate) fn forget_in_ram(&self, step: u64, rank: u32) -> Result<()> {
        match &self.at {
            At::Here(local) if !self.spread => {
                local.forget(&format!("{}-{rank}", topic(RankProgress::InRam, step)))
            }
            _ => Ok(()),
        }
    }

    /// In a shared directory: the steps that all `savers` had in RAM. The value is false if the job ended
    /// before any rank had noticed that.
    pub(crate) fn complete_in_ram(&self, savers: &[u32]) -> Result<BTreeMap<u64, bool>> {
        let prefix = RankProgress::InRam.prefix();
        let mut reports = BTreeMap::<u64, usize>::new();
        for name in self.names(prefix)? {
            let step = name[prefix.len()..].split('-').next().and_then(|step| step.parse().ok());
            step.into_iter().for_each(|step| *reports.entry(step).or_default() += 1);
        }
        reports.retain(|_, count| *count >= savers.len());
        let mut complete: BTreeMap<u64, bool> = reports.keys().map(|step| (*step, false)).collect();
        for step in self.steps("ram-")? {
            match self.was_in_ram(step)? {
                Some(StepOutcome::Whole) => complete.insert(step, true),
                _ => complete.remove(&step),
            };
        }
        Ok(complete)
    }

    /// In a shared directory: records that some rank does not share the leader's RAM.
    pub(crate) fn record_several_nodes(&self) -> Result<()> {
        self.record(SEVERAL_NODES, WHOLE).map(drop)
    }

    /// Whether [`record_several_nodes`](Self::record_several_nodes) was called.
    pub(crate) fn has_several_nodes(&self) -> Result<bool> {
        Ok(self.get(SEVERAL_NODES)?.is_some())
    }

    /// Reports that all shards that `rank` is in charge of are copied. `parity` is the digest of the layout,
    /// if they have parity.
    pub(crate) fn report_copied(
        &self,
        (step, what): (u64, RankProgress),
        rank: u32,
        parity: Option<&str>,
        has_other_savers: bool,
    ) -> Result<()> {
        let end = if has_other_savers { ADOPTED } else { "" };
        self.report(rank, vec![(topic(what, step), format!("{}{end}", parity.unwrap_or(WHOLE)))])
    }

    /// For the leader: the ranks whose report covers their own shard only.
    pub(crate) fn ranks_without_adopted(&self, step: u64, what: RankProgress) -> Result<Vec<u32>> {
        let Some(local) = self.kept_here() else { return Ok(Vec::new()) };
        local.topic(&topic(what, step), |said| {
            said.iter().filter(|(_, text)| !text.ends_with(ADOPTED)).map(|(rank, _)| rank).collect()
        })
    }

    /// For the leader: the digests of [`report_copied`](Self::report_copied), one for each rank.
    pub(crate) fn parity_digests(&self, step: u64) -> Result<Vec<String>> {
        let Some(local) = self.kept_here() else { return Ok(Vec::new()) };
        local.topic(&topic(RankProgress::Held, step), |held| {
            held.iter()
                .map(|(_, text)| text.trim_end_matches(ADOPTED))
                .filter(|text| *text != WHOLE)
                .map(Into::into)
                .collect()
        })
    }

    /// Sends the reports again that did not reach the leader's agent in the background.
    ///
    /// # Errors
    /// The leader's agent still does not answer.
    pub(crate) fn resend_reports(&self) -> Result<()> {
        match &self.at {
            At::Home(remote) => remote.resend_reports(),
            _ => Ok(()),
        }
    }

    /// Those of `ranks` that have not reported `what` for `step`. With agents, only the leader knows this.
    pub(crate) fn ranks_missing(
        &self,
        step: u64,
        what: RankProgress,
        ranks: &[u32],
    ) -> Result<Vec<u32>> {
        let (topic, ranks) = (topic(what, step), ranks.iter().copied());
        if let Some(local) = self.kept_here() {
            return local
                .topic(&topic, |said| ranks.filter(|rank| said.text(*rank).is_none()).collect());
        }
        if matches!(self.at, At::Nobody) {
            return Ok(Vec::new());
        }
        let said = self.recorded_by(&topic)?;
        Ok(ranks.filter(|rank| !said.contains(rank)).collect())
    }

    /// The ranks that have reported in a shared directory.
    fn recorded_by(&self, topic: &str) -> Result<HashSet<u32>> {
        let prefix = format!("{topic}-");
        let names = self.names(&prefix)?;
        Ok(names.iter().filter_map(|name| name.strip_prefix(&prefix)?.parse().ok()).collect())
    }

    /// The digests that `ranks` have reported for `step`. Ranks without one are left out.
    pub(crate) fn all_digests(&self, step: u64, ranks: &[u32]) -> Result<Vec<String>> {
        if let Some(local) = self.kept_here() {
            return local.topic(&digests(step), |said| {
                ranks.iter().filter_map(|rank| said.text(*rank)).map(reason_in).collect()
            });
        }
        let said = self.recorded_by(&digests(step))?;
        let said = ranks.iter().filter(|rank| said.contains(rank));
        said.filter_map(|rank| self.said_alike(step, *rank).transpose()).collect()
    }

    /// Reports that `rank` has closed, so that it will not ask the leader for anything more.
    pub(crate) fn announce_close(&self, rank: u32) -> Result<()> {
        let entries = vec![(CLOSED.into(), WHOLE.into())];
        match &self.at {
            // Try only once. Closing does not wait for a leader's agent that is gone.
            At::Home(remote) => remote.try_report(rank, &entries),
            _ => self.report(rank, entries),
        }
    }

    /// For the leader of a job on several nodes: whether all of `ranks` have closed.
    pub(crate) fn all_closed(&self, mut ranks: impl Iterator<Item = u32>) -> Result<bool> {
        let Some(local) = self.kept_here() else { return Ok(false) };
        local.topic(CLOSED, |closed| ranks.all(|rank| closed.text(rank).is_some()))
    }
}
