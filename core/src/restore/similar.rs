//! Finds runs whose path is similar to a path that has no run, because the user may have mistyped it.
//!
//! It only reads. Errors count as "no similar run".

use std::{path::Path, sync::Arc};

use strsim::normalized_damerau_levenshtein;

use crate::{
    config::absolute,
    error::Result,
    format::paths::ATTEMPTS,
    tier::{
        Tier,
        disk::DiskTier,
        object::{
            self,
            address::{Options, is_url},
        },
    },
};

/// Names less similar than this have little in common. `gtp` and `gpt` have 0.67,
/// `llama-7b` and `llama-70b` 0.89.
const SIMILARITY_MIN: f64 = 0.6;

/// The most runs to suggest. A longer list helps nobody, and each candidate costs a listing.
const RUNS_MAX: usize = 3;

/// Runs beside `destination` with a similar name, then runs of the same name whose parent
/// directory has a similar name. Each group is sorted by similarity. `options` are those of the
/// bucket, if `destination` is in one.
#[must_use]
pub fn similar_runs(destination: &Path, options: &Options) -> Vec<String> {
    let found = search(destination, options);
    found.unwrap_or_else(|e| {
        tracing::debug!("could not look for runs like {}: {}", destination.display(), e.chain());
        Vec::new()
    })
}

fn search(destination: &Path, options: &Options) -> Result<Vec<String>> {
    let destination = absolute(destination)?;
    let destination = destination.to_string_lossy();
    let Some((parent, run)) = destination.rsplit_once('/') else { return Ok(Vec::new()) };
    let mut found = runs_in(parent, run, "", options)?;
    if let Some((above, name)) = parent.rsplit_once('/') {
        found.extend(runs_in(above, name, &format!("/{run}"), options)?);
    }
    found.truncate(RUNS_MAX);
    Ok(found)
}

/// Searches the directories of `place` whose names are similar to `wanted`, and returns those
/// that have a run at `below`.
fn runs_in(place: &str, wanted: &str, below: &str, options: &Options) -> Result<Vec<String>> {
    let tier: Arc<dyn Tier> = match place {
        // `s3:/` is the parent of a bucket. It cannot be listed.
        _ if place.ends_with(":/") => return Ok(Vec::new()),
        _ if is_url(place) => object::open(place, options)?,
        "" => return Ok(Vec::new()),
        _ => Arc::new(DiskTier::reader(Path::new(place))),
    };
    let likeness =
        |name: &str| normalized_damerau_levenshtein(&name.to_lowercase(), &wanted.to_lowercase());
    let dirs = tier.list("")?.into_iter().filter(|entry| entry.is_dir && entry.name != wanted);
    let mut similar: Vec<(f64, String)> =
        dirs.map(|entry| (likeness(&entry.name), entry.name)).collect();
    similar.retain(|(likeness, _)| *likeness >= SIMILARITY_MIN);
    similar.sort_by(|(a, _), (b, _)| b.total_cmp(a));
    similar.truncate(4 * RUNS_MAX);
    let mut runs = Vec::new();
    for (_, name) in similar {
        if !tier.list(&format!("{name}{below}/{ATTEMPTS}"))?.is_empty() {
            runs.push(format!("{place}/{name}{below}"));
        }
    }
    Ok(runs)
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)] // Files of a test's own.
mod tests {
    use super::*;

    #[test]
    fn mistyped_path_suggests_the_similar_run() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        for run in ["ckpt/gpt", "ckpt/llama-7b", "ckpt/Größe"] {
            std::fs::create_dir_all(root.join(run).join(ATTEMPTS)).unwrap();
            std::fs::write(root.join(run).join(ATTEMPTS).join("00000001.json"), "").unwrap();
        }
        std::fs::create_dir_all(root.join("ckpt/gpt-plots")).unwrap();
        for (typed, meant) in [
            ("ckpt/gtp", Some("ckpt/gpt")),
            ("ckpt/GPT", Some("ckpt/gpt")),
            ("ckpt/llama7b", Some("ckpt/llama-7b")),
            ("ckpt/größe", Some("ckpt/Größe")),
            ("ckpts/gpt", Some("ckpt/gpt")),
            ("ckpt/other", None),
            ("ckpt/gpt", None),
            ("elsewhere/gpt", None),
        ] {
            let places = [root.display().to_string(), format!("file://{}", root.display())];
            for place in places {
                let typed = format!("{place}/{typed}");
                let found = similar_runs(Path::new(&typed), &Options::new());
                let meant = meant.map(|meant| format!("{place}/{meant}"));
                assert_eq!(found, Vec::from_iter(meant), "{typed}");
            }
        }
    }
}
