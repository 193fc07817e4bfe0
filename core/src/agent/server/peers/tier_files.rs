//! Lists and opens the files of a run on this node, for other agents.

use tierkeep_proto::peer::{self as wire, reply::Answer};

use crate::{
    agent::{protocol::convert, server::local_run::LocalRun},
    catalog::nodes::ROSTER,
    cluster::{SMALL_BYTES, key_of},
    error::{Error, Result},
    format::{
        chunk::{CHUNK_BYTES_MAX, CHUNK_BYTES_MIN},
        paths::{ATTEMPTS, AttemptDir, BAD, parse_payload_name, parse_step_dir},
    },
    tier::{Tier, TierKind, find_record},
};

/// How many bytes of files one answer about a tier may contain. Manifests of a run's newest steps are
/// among them.
const SEEN_BYTES_MAX: usize = 48 << 20;

pub(super) fn list(run: LocalRun<'_>, look: &wire::Look) -> Result<Answer> {
    let Some(tier) = run.tier(convert::tier_kind(look.tier)?) else {
        return Ok(Answer::Seen(wire::Seen::default()));
    };
    let left = if look.names_only { 0 } else { SEEN_BYTES_MAX };
    let mut seen = FileCollector { tier: &*tier, files: Vec::new(), left };
    if !look.files.is_empty() || look.key.is_some() {
        look.files.iter().try_for_each(|file| seen.file(file.clone()))?;
        if let Some(key) = &look.key {
            seen.dir(&key_of(Some(key))?.dir())?;
        }
        let address = tier.address();
        let files = seen.files;
        return Ok(Answer::Seen(wire::Seen { address, files }));
    }
    for dir in [ATTEMPTS, BAD, ROSTER] {
        seen.dir(dir)?;
    }
    let steps = tier.list("")?.into_iter().filter(|e| parse_step_dir(&e.name).is_some());
    let steps: Vec<_> = steps.collect();
    for step in steps.iter().rev() {
        for attempt in tier.list(&step.name)? {
            if AttemptDir::parse(&attempt.name).is_some() {
                seen.dir(&format!("{}/{}", step.name, attempt.name))?;
            }
        }
    }
    let address = tier.address();
    let files = seen.files;
    Ok(Answer::Seen(wire::Seen { address, files }))
}

pub(super) fn open(run: LocalRun<'_>, open: &wire::Open) -> Result<Answer> {
    let chunk_bytes = open.chunk_bytes;
    if !(CHUNK_BYTES_MIN..=CHUNK_BYTES_MAX).contains(&chunk_bytes) {
        return Err(Error::invalid(format!(
            "the requested chunk size of {chunk_bytes} bytes is out of range"
        )));
    }
    let kind = convert::tier_kind(open.tier)?;
    let absent = || Error::NotFound { what: open.name.clone() };
    let source = run.tier(kind).ok_or_else(absent)?.open(&open.name)?;
    let length = source.len();
    let ticket = run.node.transfers.start_read(source, chunk_bytes, kind != TierKind::Ram)?;
    Ok(Answer::Opened(wire::Opened { ticket: ticket.to_vec(), length }))
}

/// Collects the files of one tier for an answer.
struct FileCollector<'a> {
    tier: &'a dyn Tier,
    files: Vec<wire::File>,
    left: usize,
}

impl FileCollector<'_> {
    fn dir(&mut self, dir: &str) -> Result<()> {
        let entries = self.tier.list(dir)?.into_iter().filter(|entry| !entry.is_dir);
        entries.map(|entry| format!("{dir}/{}", entry.name)).try_for_each(|name| self.file(name))
    }

    fn file(&mut self, name: String) -> Result<()> {
        let length = match self.tier.open(&name) {
            Ok(source) => source.len(),
            Err(e) if e.is_not_found() => return Ok(()), // Deleted a moment ago.
            Err(e) => return Err(e),
        };
        let last = name.rsplit('/').next().unwrap_or(&name);
        let small = parse_payload_name(last).is_none()
            && length <= SMALL_BYTES
            && usize::try_from(length).is_ok_and(|length| length <= self.left);
        let bytes = if small { find_record(self.tier, &name)? } else { None };
        if small && bytes.is_none() {
            return Ok(());
        }
        self.left -= bytes.as_ref().map_or(0, Vec::len);
        self.files.push(wire::File { name, length, bytes });
        Ok(())
    }
}
