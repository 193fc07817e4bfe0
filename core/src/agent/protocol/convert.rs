//! Converts between types of the core and messages of the trainer's protocol. Values that come from a
//! socket are checked here, before anything uses them.

use std::{
    borrow::Cow,
    os::unix::ffi::{OsStrExt, OsStringExt},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use tierkeep_proto::trainer::{self as wire};

pub(crate) use crate::cluster::convert::{error, failure, id, record_of, tier, tier_kind};
use crate::{
    catalog::copies::{BadCopy, ShardCopy},
    config::{Config, Resolved, bucket::Bucket, job::JobNames},
    error::{Error, Result},
    format::{
        manifest::decode,
        paths::{AttemptDir, CheckpointKey},
    },
    ids::{Id, Rank, Step},
    restore::{origin::Origin, shard::ShardReader, sources::RepairService},
    state::replicated::Rule,
    tier::{Access, Tier, object::address::is_url},
    util::events::{Event, EventLog, Severity},
};

fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// The message with which a trainer takes its rank.
pub(crate) fn open(config: &Config, start: Id, nonce: Id) -> wire::Open {
    wire::Open {
        destination: config.destination.as_os_str().as_bytes().to_vec(),
        real_path: config.resolved.wire(&config.destination),
        rank: config.rank,
        world: config.world,
        savers: config.savers.clone(),
        start: start.0.to_vec(),
        nonce: nonce.0.to_vec(),
        start_is_known: config.attempt_id.is_some(),
        slots: u32::try_from(config.slots).unwrap_or(u32::MAX),
        disk_every: config.disk_every,
        keep_last: config.keep_last.map(|count| count as u64),
        default_keep_last: config.default_keep_last.map(|count| count as u64),
        is_best_default: config.is_best_default,
        keep_every: config.keep_every,
        replicated: !config.replicated.is_empty(),
        lock_wait_ms: milliseconds(config.lock_wait),
        attempt_wait_ms: milliseconds(config.attempt_wait),
        slot_wait_ms: milliseconds(config.slot_wait),
        disk_wait_ms: milliseconds(config.disk_wait),
        stragglers_wait_ms: milliseconds(config.stragglers_wait),
        back: None,
        replicas: config.replicas,
        redundancy: Some(config.redundancy.to_string()),
        peer_wait_ms: milliseconds(config.peer_wait),
        bucket: config.bucket.as_ref().map(|bucket| wire::Bucket {
            url: bucket.url.clone(),
            options: bucket.options.clone().into_iter().collect(),
            every: bucket.every,
            keep_last: bucket.keep_last.map(|count| count as u64),
            keep_every: bucket.keep_every,
            bytes_per_second_max: bucket.bytes_per_second_max,
            wait_ms: milliseconds(bucket.wait),
            compress: bucket.compress,
            every_minutes: bucket.every_minutes,
            keep_hours: bucket.keep_hours,
            grace_ms: milliseconds(bucket.grace),
            scrub_ms: bucket.scrub.map(milliseconds),
        }),
        keep_best: config.keep_best.map(|count| count as u64),
        metric: config.metric.clone(),
        mode: config.mode.map(|mode| mode.name().into()),
        never_skips: config.never_skips,
        is_one_node: config.is_one_node,
        disk_replicas: config.disk_replicas,
        given_job: config.job.given.clone(),
        derived_job: config.job.derived.clone(),
        numa_node: config.numa_node,
        allows_extra_slots: config.allows_extra_slots,
    }
}

/// The settings that a trainer has sent, with the agent's own `ram_root`.
///
/// # Errors
/// [`Error::Invalid`] that names the wrong setting.
pub(crate) fn config(open: &wire::Open, ram_root: PathBuf) -> Result<Config> {
    let destination = PathBuf::from(std::ffi::OsString::from_vec(open.destination.clone()));
    let is_url = destination.to_str().is_some_and(is_url);
    if !destination.is_absolute() && !is_url {
        return Err(Error::invalid(format!("{} is not an absolute path", destination.display())));
    }
    let run = destination.file_name().and_then(|name| name.to_str()).unwrap_or("");
    crate::format::paths::check_run_name(run)?;
    let count = |number: u64| usize::try_from(number).unwrap_or(usize::MAX);
    let length = |ms: u64, max_s: u64| Duration::from_millis(ms).min(Duration::from_secs(max_s));
    let savers = open.savers.clone();
    let all = || vec![Rule { pattern: "*".into(), ranks: savers.clone() }];
    let destination = crate::config::absolute(&destination)?;
    let confirmed = Origin::confirm(&ram_root, &destination, open.real_path.as_deref());
    let config = Config {
        resolved: confirmed.unwrap_or_else(|| Resolved::now(&destination)),
        destination,
        is_folder_chosen: true,
        job: JobNames { given: open.given_job.clone(), derived: open.derived_job.clone() },
        agent: None,
        token_file: None,
        ram_root,
        ram_bytes_max: None,
        rank: open.rank,
        world: open.world,
        is_one_node: open.is_one_node,
        // Only the trainer needs to know which tensors are replicated.
        replicated: if open.replicated { all() } else { Vec::new() },
        savers: open.savers.clone(),
        start: None,
        attempt_id: open.start_is_known.then(|| id(&open.start)).transpose()?,
        slots: usize::try_from(open.slots).unwrap_or(usize::MAX),
        allows_extra_slots: open.allows_extra_slots,
        numa_node: open.numa_node,
        disk_every: open.disk_every,
        keep_last: open.keep_last.map(count),
        default_keep_last: open.default_keep_last.map(count),
        is_best_default: open.is_best_default,
        keep_every: open.keep_every,
        keep_best: open.keep_best.map(count),
        metric: open.metric.clone(),
        mode: open.mode.as_deref().map(str::parse).transpose()?,
        threads: None,
        lock_wait: length(open.lock_wait_ms, 3_600),
        attempt_wait: length(open.attempt_wait_ms, 86_400),
        slot_wait: length(open.slot_wait_ms, 86_400),
        disk_wait: length(open.disk_wait_ms, 86_400),
        stragglers_wait: length(open.stragglers_wait_ms, 86_400),
        replicas: open.replicas,
        redundancy: open.redundancy.as_deref().map(str::parse).transpose()?.unwrap_or_default(),
        disk_replicas: open.disk_replicas,
        never_skips: open.never_skips,
        peer_wait: length(open.peer_wait_ms, 86_400),
        bucket: open.bucket.as_ref().map(|bucket| Bucket {
            url: bucket.url.clone(),
            options: bucket.options.clone().into_iter().collect(),
            every: bucket.every,
            keep_last: bucket.keep_last.map(count),
            keep_every: bucket.keep_every,
            bytes_per_second_max: bucket.bytes_per_second_max,
            wait: length(bucket.wait_ms, 7 * 86_400),
            compress: bucket.compress,
            every_minutes: bucket.every_minutes,
            keep_hours: bucket.keep_hours,
            grace: length(bucket.grace_ms, 7 * 86_400),
            scrub: bucket.scrub_ms.map(|ms| length(ms, 366 * 86_400)),
        }),
    };
    config.check()?;
    if config.replicas.is_some_and(|replicas| replicas > REPLICAS_MAX) {
        let replicas = config.replicas.unwrap_or(0);
        return Err(Error::invalid(format!(
            "replicas = {replicas}: must be at most {REPLICAS_MAX}"
        )));
    }
    if config.slots > SLOTS_MAX {
        return Err(Error::invalid(format!(
            "slots = {}: must be at most {SLOTS_MAX}",
            config.slots
        )));
    }
    Ok(config)
}

/// If a rank needs more slots than this, its disk will never keep up.
const SLOTS_MAX: usize = 64;

/// More replicas cost more than they save.
const REPLICAS_MAX: u32 = 16;

pub(crate) fn access(access: Access) -> wire::write_file::Access {
    match access {
        Access::Owner => wire::write_file::Access::Owner,
        Access::Group => wire::write_file::Access::Group,
        Access::All => wire::write_file::Access::All,
    }
}

pub(crate) fn access_of(access: wire::write_file::Access) -> Access {
    match access {
        wire::write_file::Access::Owner => Access::Owner,
        wire::write_file::Access::Group => Access::Group,
        wire::write_file::Access::All => Access::All,
    }
}

pub(crate) fn shard(found: &ShardReader) -> wire::Shard {
    // All copies have the same manifest, so send it once.
    let manifest = |copy: &ShardCopy| {
        let is_first = std::ptr::eq(copy, &raw const found.copies[0]);
        if !is_first && *copy.bytes == *found.copies[0].bytes {
            Vec::new()
        } else {
            copy.bytes.to_vec()
        }
    };
    let copy = |copy: &ShardCopy| wire::Copy {
        tier: tier(found.tiers[copy.tier].kind()).into(),
        manifest: manifest(copy),
    };
    let bad = |bad: &BadCopy| wire::Bad { tier: tier(bad.tier).into(), why: bad.why.clone() };
    wire::Shard {
        step: found.key.step.0,
        attempt: found.key.attempt.to_string(),
        rank: found.rank.0,
        copies: found.copies.iter().map(copy).collect(),
        bad: found.bad.iter().map(bad).collect(),
        others: found.others.iter().map(shard).collect(),
        repairs: found.repairs,
        marks: found.marks,
    }
}

/// A reader of the shard in `message`. It reads from `tiers`, and asks `repair_service` for repairs.
pub(crate) fn restorable(
    message: &wire::Shard,
    tiers: &[Arc<dyn Tier>],
    event_log: &EventLog,
    repair_service: &Arc<dyn RepairService>,
) -> Result<ShardReader> {
    let attempt = AttemptDir::parse(&message.attempt);
    let attempt = attempt.ok_or_else(|| Error::Bug(format!("attempt {:?}", message.attempt)))?;
    let key = CheckpointKey { step: Step(message.step), attempt };
    let rank = Rank(message.rank);
    let mut first: Option<ShardCopy> = None;
    let mut copy = |copy: &wire::Copy| {
        let kind = tier_kind(copy.tier)?;
        let tier = tiers.iter().position(|t| t.kind() == kind);
        let tier = tier.ok_or_else(|| Error::Bug(format!("this run has no {kind} tier")))?;
        if let (true, Some(first)) = (copy.manifest.is_empty(), &first) {
            return Ok(ShardCopy { tier, ..first.clone() });
        }
        let manifest = decode(&copy.manifest, "a manifest from the agent", &key, rank)?;
        let manifest = Arc::new(manifest);
        let bytes = Arc::new(copy.manifest.clone());
        let found = ShardCopy { tier, manifest, bytes };
        first.get_or_insert_with(|| found.clone());
        Ok(found)
    };
    let bad =
        |bad: &wire::Bad| tier_kind(bad.tier).map(|tier| BadCopy { tier, why: bad.why.clone() });
    let copies: Vec<ShardCopy> = message.copies.iter().map(&mut copy).collect::<Result<_>>()?;
    if copies.is_empty() {
        return Err(Error::Bug(format!(
            "{key}, {rank}: the agent listed a shard but no location for it"
        )));
    }
    let others =
        message.others.iter().map(|other| restorable(other, tiers, event_log, repair_service));
    let bad = message.bad.iter().map(bad).collect::<Result<_>>()?;
    let found = ShardReader::of(key, rank, tiers.to_vec(), (copies, bad), event_log.clone());
    Ok(ShardReader {
        repairs: message.repairs,
        marks: message.marks,
        repair_service: Some(repair_service.clone()),
        others: others.collect::<Result<_>>()?,
        ..found
    })
}

pub(crate) fn event(event: &Event) -> wire::Event {
    let severity = match event.severity {
        Severity::Info => wire::event::Severity::Info,
        Severity::Warning => wire::event::Severity::Warning,
        Severity::Error => wire::event::Severity::Error,
    };
    wire::Event {
        severity: severity.into(),
        kind: event.kind.to_string(),
        text: event.text.clone(),
        go_back: event.go_back,
        step: event.step,
    }
}

pub(crate) fn event_of(message: wire::Event) -> Event {
    let severity = match message.severity() {
        wire::event::Severity::Info => Severity::Info,
        wire::event::Severity::Warning => Severity::Warning,
        wire::event::Severity::Error => Severity::Error,
    };
    Event {
        severity,
        kind: Cow::Owned(message.kind),
        text: message.text,
        step: message.step,
        go_back: message.go_back,
    }
}
