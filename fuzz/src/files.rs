//! A tier that is made of a fuzzer's input. Each line is a file: its name, a space, and its content.
//!
//! A content that begins with `{` gets the checksum of a record, because no fuzzer would guess one.

use std::collections::{BTreeMap, BTreeSet};

use tierkeep::{
    Error, Result, Tier,
    format::{
        manifest::ShardManifest,
        paths::{AttemptDir, CheckpointKey, parse_manifest_name, parse_step_dir},
    },
    tier::{Created, Entry, Payload, Receipt, Source, TierKind, read_manifest},
};

#[derive(Debug)]
pub(crate) struct Files(BTreeMap<String, Vec<u8>>);

impl Files {
    pub(crate) fn of(input: &[u8]) -> Self {
        let file = |line: &[u8]| {
            let (name, content) = line.split_at(line.iter().position(|byte| *byte == b' ')?);
            let name = String::from_utf8(name.to_vec()).ok()?;
            let content = content.strip_prefix(b" {").map_or_else(|| content[1..].to_vec(), record);
            name.split('/').all(|part| !part.is_empty()).then_some((name, content))
        };
        Self(input.split(|byte| *byte == b'\n').filter_map(file).collect())
    }

    pub(crate) fn first_manifest(&self) -> Option<(ShardManifest, Vec<u8>)> {
        let mut parts = self.0.keys().next()?.split('/');
        let step = parse_step_dir(parts.next()?)?;
        let attempt = AttemptDir::parse(parts.next()?)?;
        let rank = parse_manifest_name(parts.next()?)?;
        read_manifest(self, &CheckpointKey { step, attempt }, rank, None).ok()
    }
}

fn record(members: &[u8]) -> Vec<u8> {
    let with =
        |crc: u32| [format!("{{\"checksum\":\"{crc:08x}\",").as_bytes(), members, b"\n"].concat();
    with(crc32fast::hash(&with(0)))
}

fn read_only<T>() -> Result<T> {
    panic!("a reader has written to its tier")
}

impl Tier for Files {
    fn kind(&self) -> TierKind {
        TierKind::Disk
    }

    fn address(&self) -> String {
        "the input".into()
    }

    fn open(&self, name: &str) -> Result<Box<dyn Source>> {
        let content = self.0.get(name).ok_or_else(|| Error::NotFound { what: name.into() })?;
        Ok(Box::new(File(content.clone())))
    }

    fn list(&self, dir: &str) -> Result<Vec<Entry>> {
        let prefix = if dir.is_empty() { String::new() } else { format!("{dir}/") };
        let entry = |below: &str| match below.split_once('/') {
            Some((name, _)) => Entry { name: name.into(), is_dir: true },
            None => Entry { name: below.into(), is_dir: false },
        };
        let below = self.0.keys().filter_map(|name| name.strip_prefix(&prefix));
        Ok(below.map(entry).collect::<BTreeSet<_>>().into_iter().collect())
    }

    fn confirm(&self, _: &str) -> Result<()> {
        Ok(())
    }

    fn put(&self, _: &str, _: &dyn Payload) -> Result<Receipt> {
        read_only()
    }

    fn create(&self, _: &str, _: &[u8]) -> Result<Created> {
        read_only()
    }

    fn delete(&self, _: &str) -> Result<()> {
        read_only()
    }

    fn repair(&self, _: &str, _: u64, _: &[u8]) -> Result<()> {
        read_only()
    }

    fn retire(&self, _: &str) -> Result<()> {
        read_only()
    }
}

struct File(Vec<u8>);

impl Source for File {
    fn len(&self) -> u64 {
        self.0.len() as u64
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> Result<()> {
        let rest = usize::try_from(offset).ok().and_then(|at| self.0.get(at..)).unwrap_or_default();
        let len = rest.len().min(into.len());
        into[..len].copy_from_slice(&rest[..len]);
        Ok(())
    }
}
