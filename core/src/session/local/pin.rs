//! Pins a checkpoint. In a job on several nodes no node has all its shards, and each disk's retention reads
//! only its own pins.
//!
//! # Invariants
//!
//! - A call on any rank reaches all nodes of the job, and all others that have shards of the step.
//! - Only the leader sends to those nodes, so a call on all ranks costs a few requests for each node.
//! - With a disk and a bucket, one that fails does not fail the call, if the other can keep the step alone.

use std::collections::BTreeMap;

use super::LocalSession;
use crate::{
    catalog::{
        attempt::Attempts,
        retention,
        survey::{CheckpointListing, survey},
    },
    cluster::{
        Peers,
        inventory::{Inventory, PeersTier},
        notice::Notice,
    },
    error::{ErrorKind, Result},
    format::paths::CheckpointKey,
    ids::Step,
    restore::reader::Reader,
    tier::{Tier, TierKind, fallback::is_broken},
    util::{file_server::WatchedDisk, notify::locked},
};

impl LocalSession {
    /// Adds or removes the pin of `step`.
    pub(super) fn set_pin(&self, step: Step, is_pinned: bool) -> Result<()> {
        let storage = &self.storage;
        let pin_here = || -> Result<Option<CheckpointKey>> {
            let pins = storage.is_spread().then(|| retention::pins(&*storage.disk)).transpose()?;
            Ok(pins.into_iter().flatten().rfind(|key| key.step == step))
        };
        let before = pin_here()?;
        if !(is_pinned && self.pin_among_nodes(step)?) {
            let pin_in = |tiers| Reader::of(tiers).pin(step, None, is_pinned);
            match (pin_in(self.tiers()), &storage.bucket) {
                // This succeeds only if the bucket has the step already.
                (Err(e), Some(bucket)) if is_pinned && is_broken(&e) => {
                    pin_in(vec![bucket.clone()]).map_err(|_| e)?;
                }
                (result, _) => result?,
            }
        }
        self.running().iter().try_for_each(|(_, it)| it.was_pinned(step.0, is_pinned))?;
        let after = pin_here()?;
        let is_news = before != after;
        let key = after.or(before);
        let Some(peers) = &storage.peers else { return Ok(()) };
        if storage.config.leads() {
            locked(&self.leading().sent_pins).remove(&step); // The user may be trying again.
            return self.share_pin(step, key, is_pinned);
        }
        if let Some((key, led)) = key.filter(|_| is_news).zip(peers.cluster.led(&peers.location)) {
            self.send_pin(peers, std::slice::from_ref(&led.node), key, is_pinned);
        }
        Ok(())
    }

    /// Pins `step` on this node's disk and in the bucket, if it is complete by what the nodes know. False: it
    /// is not, or only a reader can find out.
    fn pin_among_nodes(&self, step: Step) -> Result<bool> {
        let storage = &self.storage;
        let Some((record, persister)) = self.running() else { return Ok(false) };
        let in_ram = persister.complete_in_ram(step.0);
        let pin = |key: Option<CheckpointKey>| {
            let Some(key) = key else { return Ok(false) };
            let is_in_slot = in_ram.is_some() && key.attempt.is(&record.attempt);
            self.store_pin(&key, is_in_slot).map(|()| true)
        };
        let known = in_ram.clone().or_else(|| persister.waiting_for_seal(step.0));
        let (Some(peers), true) = (&storage.peers, storage.is_spread()) else {
            return pin(known); // Nodes that only share a folder do not see each other's RAM.
        };
        let lineage = Attempts::load(&[&*storage.disk, &*storage.ram])?.lineage_of(&record.attempt);
        let sealed_in = |disk: &dyn Tier| -> Result<Option<CheckpointKey>> {
            let is_meant = |f: &CheckpointListing| {
                f.key.step == step && f.sealed() && !f.deleted() && lineage.contains(&f.key)
            };
            Ok(survey(&[disk])?.into_iter().rfind(is_meant).map(|found| found.key))
        };
        let key = match known.map_or_else(|| sealed_in(&*storage.disk), |key| Ok(Some(key)))? {
            Some(key) => Some(key),
            // This node may have joined the job after that step.
            None => sealed_in(&PeersTier::both(&Inventory::of_others(peers).0)[1])?,
        };
        pin(key)
    }

    /// Stores the pin on the disk and in the bucket. `is_in_slot`: the upload can do without the disk.
    fn store_pin(&self, key: &CheckpointKey, is_in_slot: bool) -> Result<()> {
        let storage = &self.storage;
        let Some(bucket) = &storage.bucket else { return retention::pin(&*storage.disk, key) };
        let has_disk = !storage.config.is_bucket_only();
        let is_on_disk = if has_disk && is_in_slot {
            self.pin_unless_failing(key)?
        } else {
            retention::pin(&*storage.disk, key).map(|()| has_disk)?
        };
        match retention::pin(&**bucket, key) {
            // The leader copies the pins of its disk before it deletes anything in the bucket.
            Err(e) if is_on_disk && e.kind() == ErrorKind::Unavailable => {
                tracing::info!("the bucket gets the pin of {key} later: {}", e.chain());
                Ok(())
            }
            in_bucket => in_bucket,
        }
    }

    /// False: the disk has refused the pin, or hangs. A write that hangs may still take effect.
    fn pin_unless_failing(&self, key: &CheckpointKey) -> Result<bool> {
        let storage = &self.storage;
        let disk = storage.disk.clone();
        let pinned = key.clone();
        let home = storage.config.home();
        let why = match WatchedDisk::default().call(&home, move |_| retention::pin(&*disk, &pinned))
        {
            Ok(Some(())) => return Ok(true),
            Ok(None) => format!("{} does not answer", home.display()),
            Err(e) if is_broken(&e) => e.chain(),
            Err(e) => return Err(e),
        };
        let text = format!(
            "{} is pinned only in the bucket, because this node's disk did not take the pin: {why}. \
             Wait until the bucket has the step, or pin it again when the disk works",
            key.step
        );
        storage.event_log.warn("disk_failed", Some(key.step.0), text);
        Ok(false)
    }

    /// If this rank is the leader: sends a changed pin to the other nodes, unless it has done so. `key` is
    /// the checkpoint of `step`, if the caller knows it.
    pub(crate) fn share_pin(
        &self,
        step: Step,
        key: Option<CheckpointKey>,
        is_pinned: bool,
    ) -> Result<()> {
        let storage = &self.storage;
        let leading = self.leading();
        let (Some(peers), Some((record, _))) = (&storage.peers, self.running()) else {
            return Ok(());
        };
        let is_current =
            peers.cluster.led(&peers.location).is_some_and(|led| led.record == *record);
        let mut sent = locked(&leading.sent_pins);
        if !storage.config.leads() || !is_current || sent.get(&step) == Some(&is_pinned) {
            return Ok(());
        }
        let mut targets = BTreeMap::from_iter(key.map(|key| (key, locked(&leading.nodes).clone())));
        if record.parent.is_some_and(|parent| step.0 <= parent.step) {
            // The nodes of an earlier start may be outside the job now.
            let lineage =
                Attempts::load(&[&*storage.disk, &*storage.ram])?.lineage_of(&record.attempt);
            let (inventory, _) = Inventory::of_others(peers);
            let found =
                survey(&[&PeersTier::both(&inventory)[1]])?.into_iter().map(|found| found.key);
            for key in found.filter(|key| key.step == step && lineage.contains(key)) {
                let places = inventory.places(&key).into_values().flatten();
                let nodes =
                    places.filter(|(_, kind)| *kind == TierKind::Disk).map(|(node, _)| node);
                targets.entry(key).or_default().extend(nodes);
            }
        }
        for (key, mut nodes) in targets {
            nodes.remove(&peers.network.me());
            self.send_pin(peers, &Vec::from_iter(nodes), key, is_pinned);
        }
        sent.insert(step, is_pinned);
        Ok(())
    }

    fn send_pin(&self, peers: &Peers, nodes: &[String], key: CheckpointKey, is_pinned: bool) {
        let step = key.step;
        let failures = Notice::Pin { key, is_pinned }.failures_at(peers, nodes);
        if is_pinned && !failures.is_empty() {
            let text = format!(
                "{step} is pinned, but perhaps not on {}, where retention may delete its shards: pin it \
                 again, on all ranks",
                failures.join(", ")
            );
            self.storage.event_log.warn("not_kept", Some(step.0), text);
        }
    }
}
