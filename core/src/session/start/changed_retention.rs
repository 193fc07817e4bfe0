//! Warns of the steps that an earlier start has kept for good, and that a changed setting no longer keeps.

use crate::{
    catalog::{
        attempt::{AttemptRecord, Attempts},
        holds::{Facts, Hold, Metas, holds},
        retention::pins,
        survey::survey,
    },
    config::retention::Rules,
    error::Result,
    session::context::RankStorage,
    tier::{Tier, TierKind},
};

/// How many steps a warning names.
const NAMED_MAX: usize = 20;

/// `attempts` are those before `record`. Reads `tiers` only if a setting has changed.
pub(super) fn warn(
    storage: &RankStorage,
    tiers: &[&dyn Tier],
    attempts: &Attempts,
    record: &AttemptRecord,
) -> Result<()> {
    let Some(parent) = record.parent else { return Ok(()) };
    let config = &storage.config;
    let of_disk = (!config.is_bucket_only()).then(|| config.disk_rules());
    for (kind, rules) in [(TierKind::Disk, of_disk), (TierKind::Object, config.bucket_rules())] {
        let Some(rules) = rules else { continue };
        let is_bucket = kind == TierKind::Object;
        let before = attempts.with_earlier(Rules::new(1, 1, None), kind);
        let now = attempts.with_earlier(rules, kind);
        let changes = changes(&before, &now, if is_bucket { "object_" } else { "" });
        let mut tiers = tiers.to_vec();
        tiers.retain(|tier| (tier.kind() == TierKind::Object) == is_bucket);
        if changes.is_empty() || tiers.is_empty() {
            continue;
        }
        let home = if is_bucket { tiers[0] } else { &*storage.disk };
        let mut found = survey(&tiers)?;
        found.retain(|it| it.key.step.0 <= parent.step);
        let lineage = attempts.lineage_of(&parent.attempt);
        let mut facts = Facts::new(&found, &lineage, attempts);
        facts.hold(Hold::Pinned, pins(home)?);
        facts.read(home, &now, &mut Metas::new())?;
        let steps = no_longer_kept(&before, &now, &facts);
        if !steps.is_empty() {
            let text = format!(
                "{}, so retention will delete these steps from the {}: {}. To keep one, pin it with \
                 `tierkeep pin` before the next save",
                changes.join(" and "),
                if is_bucket { "bucket" } else { "disk" },
                list(&steps)
            );
            storage.event_log.warn("not_kept", None, text);
        }
    }
    Ok(())
}

fn changes(before: &Rules, now: &Rules, prefix: &str) -> Vec<String> {
    let mut changes = Vec::new();
    for (name, old, new) in [
        ("keep_every", before.earlier.keep_every, now.policy.keep_every),
        ("keep_hours", before.earlier.keep_hours, now.policy.keep_hours),
    ] {
        if let (Some(old), Some(new)) = (old, new)
            && old.value != new
        {
            changes.push(format!("{prefix}{name} has changed from {} to {new}", old.value));
        }
    }
    changes
}

fn no_longer_kept(before: &Rules, now: &Rules, facts: &Facts<'_>) -> Vec<u64> {
    let held_now = holds(now, facts);
    let mut steps = Vec::new();
    for (key, held) in holds(before, facts) {
        let was_kept = held.contains(&Hold::Multiple) || held.contains(&Hold::FirstOfPeriod);
        let mut left = held_now.get(&key).into_iter().flatten();
        if was_kept && left.all(|hold| matches!(hold, Hold::Newest | Hold::Parent)) {
            steps.push(key.step.0);
        }
    }
    steps
}

fn list(steps: &[u64]) -> String {
    let named = Vec::from_iter(steps.iter().take(NAMED_MAX).map(u64::to_string)).join(", ");
    match steps.len().saturating_sub(NAMED_MAX) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}
