//! The metrics page for Prometheus (OpenMetrics text). Names contain the units. The counters of a rank
//! restart at 0 when the agent takes the rank, as Prometheus allows.

mod health;

use std::{collections::BTreeMap, fmt, sync::Arc};

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder, NoLabelSet, text},
    metrics::{MetricType, gauge::ConstGauge},
    registry::{Registry, Unit},
};
use tierkeep::{
    Error, Result,
    agent::server::{PeersView, RankView, ShareView, health::Health},
};

/// The page's content type.
pub(super) const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// What the page shows.
#[derive(Debug)]
pub(super) struct MetricsSnapshot {
    /// The bytes in RAM and their limit, if they are known.
    pub(super) memory: Option<(u64, u64)>,
    pub(super) ranks: Vec<RankView>,
    pub(super) peers: Option<PeersView>,
    /// Whether the node is leaving the cluster.
    pub(super) leaving: bool,
    pub(super) shares: Vec<ShareView>,
    pub(super) health: Option<Arc<Health>>,
    pub(super) goodput: BTreeMap<String, f64>,
}

impl MetricsSnapshot {
    /// Replaces the name of each run.
    pub(super) fn rename_runs(&mut self, new_name: impl Fn(&str) -> String) {
        let Self { memory: _, ranks, peers: _, leaving: _, shares, health, goodput } = self;
        for rank in ranks {
            rank.destination = new_name(&rank.destination.to_string_lossy()).into();
        }
        for share in shares {
            if let Some(run) = share.owner.strip_prefix("run ") {
                share.owner = format!("run {}", new_name(run));
            }
        }
        for run in health.iter_mut().flat_map(|health| &mut Arc::make_mut(health).runs) {
            run.run = new_name(&run.run);
        }
        *goodput = goodput.iter().map(|(run, share)| (new_name(run), *share)).collect();
    }

    pub(super) fn page(self) -> Result<String> {
        let mut registry = Registry::with_prefix("tierkeep");
        registry.register_collector(Box::new(self));
        let mut page = String::new();
        let written = text::encode(&mut page, &registry);
        written.map(|()| page).map_err(|e| Error::Bug(format!("could not encode the metrics: {e}")))
    }
}

/// One metric: its name without the unit, its help text, its unit, and the function that reads it.
type Number<T> = (&'static str, &'static str, Option<Unit>, fn(&T) -> u64);

const GAUGES: [Number<RankView>; 9] = [
    ("trainer_up", "Whether the rank's client process is alive", None, |r| r.pid.is_some().into()),
    (
        "attempt",
        "The number of the job's current launch, or 0 before the rank has started",
        None,
        |r| r.attempt.unwrap_or(0).into(),
    ),
    ("disk_busy", "Whether a write to disk is running or queued", None, |r| r.busy.into()),
    ("disk_trouble", "Whether writes to disk are failing", None, |r| r.trouble.is_some().into()),
    ("object_busy", "Whether an upload to the bucket is running or queued", None, |r| {
        (r.to_bucket.sending.is_some() || r.to_bucket.next.is_some()).into()
    }),
    ("object_trouble", "Whether uploads to the bucket are failing", None, |r| {
        r.to_bucket.trouble.is_some().into()
    }),
    ("copies_wanted", "Replicas of the rank's shard that other nodes should hold", None, |r| {
        r.copies_wanted
    }),
    ("copies_there", "Live nodes that hold the shard that was sent last", None, |r| r.copies_there),
    ("slot", "Memory of the rank's slots", Some(Unit::Bytes), |r| r.slot_bytes),
];

const COUNTERS: [Number<RankView>; 19] = [
    ("saves", "Saves that were published in RAM", None, |r| r.saves),
    ("saves_failed", "Saves that failed in RAM or on disk", None, |r| r.saves_failed),
    ("saves_skipped", "Saves skipped because every slot was in use", None, |r| r.saves_skipped),
    ("captured", "Bytes copied into slots", Some(Unit::Bytes), |r| r.captured_bytes),
    ("disk", "Bytes written to disk", Some(Unit::Bytes), |r| r.disk_bytes),
    ("disk_sealed", "Checkpoints seen sealed on disk", None, |r| r.disk_sealed),
    ("disk_passed_over", "Steps in RAM that were skipped for disk", None, |r| r.disk_passed_over),
    ("peer", "Bytes sent to other nodes, all replicas together", Some(Unit::Bytes), |r| {
        r.peer_bytes
    }),
    ("peer_fetched", "Bytes fetched from other nodes", Some(Unit::Bytes), |r| r.peer_fetched_bytes),
    ("peer_whole", "Checkpoints seen complete on other nodes", None, |r| r.peer_whole),
    ("peer_failed", "Steps that did not get all their replicas on other nodes", None, |r| {
        r.peer_failed
    }),
    ("peer_refused", "Replicas that another node refused or did not take", None, |r| {
        r.peer_refused
    }),
    ("object", "Bytes sent to the bucket", Some(Unit::Bytes), |r| r.object_bytes),
    ("object_fetched", "Bytes fetched from the bucket", Some(Unit::Bytes), |r| {
        r.object_fetched_bytes
    }),
    ("object_sealed", "Checkpoints seen sealed in the bucket", None, |r| r.object_sealed),
    ("object_passed_over", "Steps due for the bucket that were skipped", None, |r| {
        r.object_passed_over
    }),
    ("object_failed", "Steps that failed for the bucket", None, |r| r.object_failed),
    ("checksum_failures", "Chunks that did not match their checksum", None, |r| {
        r.checksum_failures
    }),
    ("repairs", "Copies repaired from a good one", None, |r| r.repairs),
];

const SECONDS: [Number<RankView>; 4] = [
    (
        "captured",
        "Time from a save's request for a slot until its copy was complete",
        Some(Unit::Seconds),
        |r| r.captured_ns,
    ),
    ("disk", "Time spent writing to disk", Some(Unit::Seconds), |r| r.disk_ns),
    ("peer", "Time spent sending to other nodes", Some(Unit::Seconds), |r| r.peer_ns),
    ("object", "Time spent sending to the bucket", Some(Unit::Seconds), |r| r.object_ns),
];

const PEER_GAUGES: [Number<PeersView>; 4] = [
    ("nodes_alive", "Agents seen alive, this one among them", None, |p| p.nodes_alive),
    ("nodes_lost", "Agents that were alive and are lost", None, |p| p.nodes_lost),
    ("held_shards", "Replicas of other nodes' shards", None, |p| p.held_shards),
    ("held", "Memory of the slots for replicas", Some(Unit::Bytes), |p| p.held_bytes),
];

const PEER_COUNTERS: [Number<PeersView>; 4] = [
    ("held_received", "Bytes of replicas received", Some(Unit::Bytes), |p| p.received_bytes),
    ("given", "Bytes that other nodes read here", Some(Unit::Bytes), |p| p.given_bytes),
    ("healed", "Bytes sent to repair replicas of a lost node", Some(Unit::Bytes), |p| {
        p.healed_bytes
    }),
    ("offers_refused", "Replicas refused when other nodes offered them", None, |p| {
        p.offers_refused
    }),
];

impl Collector for MetricsSnapshot {
    fn encode(&self, mut to: DescriptorEncoder<'_>) -> fmt::Result {
        let build = to.encode_descriptor("build", "The agent's version", None, MetricType::Info);
        build?.encode_info(&[("version", env!("CARGO_PKG_VERSION"))])?;
        if let Some((used, limit)) = self.memory {
            let bytes = Some(Unit::Bytes);
            number(&mut to, "ram", "Size of all files in the RAM tier", bytes.as_ref(), used)?;
            number(&mut to, "ram_limit", "Size limit of the RAM tier", bytes.as_ref(), limit)?;
        }
        let ranks = u64::try_from(self.ranks.len()).unwrap_or(u64::MAX);
        number(&mut to, "ranks", "Ranks that the agent owns", None, ranks)?;
        let leaving = "Whether the node is leaving the cluster";
        number(&mut to, "node_leaving", leaving, None, self.leaving.into())?;
        health::encode(&mut to, self.health.as_deref())?;
        let goodput = self.goodput.iter().map(|(run, share)| (vec![("run", &**run)], *share));
        let help = "The share of the run's wall time that went into steps that count";
        health::family(&mut to, "run_goodput_ratio", help, goodput)?;
        self.steps(&mut to)?;
        self.shares(&mut to, "share", "Space that a run or user takes on this node", |s| s.bytes)?;
        self.shares(&mut to, "share_limit", "Quota of a run or user on this node", |s| {
            s.bytes_max
        })?;
        for (name, help, unit, of) in &GAUGES {
            let head = to.encode_descriptor(name, help, unit.as_ref(), MetricType::Gauge)?;
            self.each(head, |to, rank| to.encode_gauge(&of(rank)))?;
        }
        for (name, help, unit, of) in &COUNTERS {
            let head = to.encode_descriptor(name, help, unit.as_ref(), MetricType::Counter)?;
            self.each(head, |to, rank| sum(to, of(rank)))?;
        }
        for (name, help, unit, of) in &SECONDS {
            let head = to.encode_descriptor(name, help, unit.as_ref(), MetricType::Counter)?;
            #[allow(clippy::cast_precision_loss)] // Exact below 2^53 ns, which is 104 days.
            self.each(head, |to, rank| sum(to, of(rank) as f64 / 1e9))?;
        }
        let Some(peers) = &self.peers else { return Ok(()) };
        for (name, help, unit, of) in &PEER_GAUGES {
            number(&mut to, name, help, unit.as_ref(), of(peers))?;
        }
        for (name, help, unit, of) in &PEER_COUNTERS {
            let mut head = to.encode_descriptor(name, help, unit.as_ref(), MetricType::Counter)?;
            sum(&mut head, of(peers))?;
        }
        Ok(())
    }
}

impl MetricsSnapshot {
    /// Writes the newest step in each tier, and no line for a tier without one.
    fn steps(&self, to: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut to = to.encode_descriptor(
            "step",
            "The newest step that is complete in a tier",
            None,
            MetricType::Gauge,
        )?;
        for rank in &self.ranks {
            let (run, number) = labels(rank);
            let steps = [
                ("ram", rank.in_ram),
                ("disk", rank.on_disk),
                ("peer", rank.on_peers),
                ("object", rank.to_bucket.sealed),
            ];
            for (tier, step) in steps {
                let labels = [("tier", tier), ("run", run.as_str()), ("rank", number.as_str())];
                if let Some(step) = step {
                    to.encode_family(&labels)?.encode_gauge(&step)?;
                }
            }
        }
        Ok(())
    }

    /// Writes one line for each share of the node that has a limit.
    fn shares(
        &self,
        to: &mut DescriptorEncoder<'_>,
        name: &str,
        help: &str,
        of: fn(&ShareView) -> u64,
    ) -> fmt::Result {
        if self.shares.is_empty() {
            return Ok(());
        }
        let mut to = to.encode_descriptor(name, help, Some(&Unit::Bytes), MetricType::Gauge)?;
        for share in &self.shares {
            let tier = share.tier.to_string();
            let labels = [("owner", share.owner.as_str()), ("tier", tier.as_str())];
            to.encode_family(&labels)?.encode_gauge(&of(share))?;
        }
        Ok(())
    }

    /// Writes one line for each rank.
    fn each(
        &self,
        mut to: MetricEncoder<'_>,
        number: impl Fn(&mut MetricEncoder<'_>, &RankView) -> fmt::Result,
    ) -> fmt::Result {
        for rank in &self.ranks {
            let (run, of) = labels(rank);
            let labels = [("run", run.as_str()), ("rank", of.as_str())];
            number(&mut to.encode_family(&labels)?, rank)?;
        }
        Ok(())
    }
}

fn labels(rank: &RankView) -> (String, String) {
    (rank.destination.display().to_string(), rank.rank.to_string())
}

fn sum(
    to: &mut MetricEncoder<'_>,
    sum: impl prometheus_client::encoding::EncodeCounterValue,
) -> fmt::Result {
    to.encode_counter::<NoLabelSet, _, u64>(&sum, None)
}

/// Writes one gauge of the agent itself.
fn number(
    to: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    unit: Option<&Unit>,
    number: u64,
) -> fmt::Result {
    let gauge = ConstGauge::new(number);
    gauge.encode(to.encode_descriptor(name, help, unit, MetricType::Gauge)?)
}
