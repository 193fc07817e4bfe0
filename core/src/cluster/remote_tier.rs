//! The files of a run in a tier of another agent, as a tier for reading. All names arrive in one answer.
//! Small files are read when they are needed, and payloads in chunks.
//!
//! # Invariants
//!
//! - A survey of a thousand nodes transfers only names. If a checkpoint is inspected closely, its manifests
//!   come from all nodes at the same time, and one manifest for each shard.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::{Arc, Mutex, OnceLock, Weak},
    time::Duration,
};

use tierkeep_proto::peer::{self as wire, reply::Answer, request::Ask};

use super::{
    ASKED_AT_ONCE, Broken, ChunkSink, Chunks, Flow, IncomingChunk, Peers, SMALL_BYTES, ticket,
    transfer::some_of, unexpected_answer, wire_key,
};
use crate::{
    cluster::convert::{self, FRAME_BYTES_MAX},
    error::{Error, Result},
    format::{
        chunk::{CHUNK_BYTES, chunk_len},
        paths::{CheckpointKey, parse_manifest_name, parse_payload_name},
    },
    ids::Rank,
    tier::{CheckedShards, Created, Entry, Payload, Receipt, Source, Tier, TierKind},
    util::{
        buffer::AlignedBuf,
        clock::{Clock, SystemClock},
        notify::locked,
        parallel::parallel_map,
    },
};

/// One tier of another agent, with the files that it had when it was listed.
#[derive(Debug)]
pub(crate) struct PeerTier {
    peers: Peers,
    pub(crate) node: String,
    pub(crate) kind: TierKind,
    address: String,
    files: BTreeMap<String, RemoteFileInfo>,
    /// The tiers that were listed together with this one.
    crowd: OnceLock<Arc<TierGroup>>,
}

/// A file of another agent.
#[derive(Debug)]
struct RemoteFileInfo {
    length: u64,
    /// The content of the file, once it was read.
    bytes: OnceLock<Arc<Vec<u8>>>,
}

/// Tiers of other agents that were listed together.
#[derive(Debug)]
struct TierGroup {
    members: Vec<Weak<PeerTier>>,
    /// The checkpoints whose manifests were requested.
    fetched: Mutex<BTreeSet<String>>,
}

impl TierGroup {
    /// Reads the manifests of a checkpoint, each from the first tier that has it. A manifest that does not
    /// arrive is requested again when it is opened, and an error is reported then.
    fn bring(&self, dir: &str) {
        let mut fetched = locked(&self.fetched);
        if !fetched.insert(dir.into()) {
            return;
        }
        let mut wanted = Vec::new();
        let mut known = BTreeSet::new();
        let prefix = format!("{dir}/");
        for member in self.members.iter().filter_map(Weak::upgrade) {
            let there = member.below(&prefix).filter(|(_, rest, _)| is_manifest(rest));
            let new = there.filter(|(name, ..)| known.insert((*name).to_owned()));
            let new = new.filter(|(_, _, info)| info.length <= SMALL_BYTES);
            let new: Vec<String> = new.map(|(name, ..)| name.to_owned()).collect();
            if !new.is_empty() {
                wanted.push((member, new));
            }
        }
        parallel_map(ASKED_AT_ONCE, &wanted, |(member, names)| {
            if let Err(e) = member.bring(names) {
                tracing::debug!("{}: {}", member.address, e.chain());
            }
        });
    }
}

fn is_manifest(name: &str) -> bool {
    parse_manifest_name(name).is_some()
}

impl PeerTier {
    /// Lists the files in the `kind` tier of `node`; with `key`, only those of that checkpoint.
    pub(crate) fn list_files(
        peers: &Peers,
        node: &str,
        kind: TierKind,
        key: Option<&CheckpointKey>,
    ) -> Result<Self> {
        let key = key.map(wire_key);
        let look = wire::Look { names_only: true, key, ..Self::asked(kind) };
        let Answer::Seen(seen) = peers.ask(node, Ask::Look(look))? else {
            return Err(unexpected_answer(node));
        };
        let entry_of = |file: wire::File| {
            let bytes = file.bytes.map(Arc::new).map_or_else(OnceLock::new, OnceLock::from);
            (file.name, RemoteFileInfo { length: file.length, bytes })
        };
        let files = seen.files.into_iter().map(entry_of).collect();
        let address = format!("{node}:{}", seen.address);
        let crowd = OnceLock::new();
        Ok(Self { peers: peers.clone(), node: node.into(), kind, address, files, crowd })
    }

    fn asked(kind: TierKind) -> wire::Look {
        wire::Look { tier: convert::tier(kind).into(), ..wire::Look::default() }
    }

    /// The files whose names begin with `prefix`: the name, the rest of the name, and the file.
    fn below<'a>(
        &'a self,
        prefix: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a str, &'a RemoteFileInfo)> + 'a {
        let from = self.files.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        from.map_while(move |(name, info)| Some((name.as_str(), name.strip_prefix(prefix)?, info)))
    }

    /// Reads the content of these files. False: one of them is gone.
    fn bring(&self, names: &[String]) -> Result<bool> {
        let mut found = 0;
        for file in look_at(&self.peers, &self.node, self.kind, names)? {
            found += 1;
            if let (Some(info), Some(bytes)) = (self.files.get(&file.name), file.bytes) {
                let _ = info.bytes.set(bytes.into()); // No effect if it is known: a name is never reused.
            }
        }
        Ok(found == names.len())
    }

    /// Opens a file on that node. Returns its ticket and its length.
    pub(crate) fn ticket(&self, name: &str, chunk_bytes: u64) -> Result<(super::Ticket, u64)> {
        let open =
            wire::Open { tier: convert::tier(self.kind).into(), name: name.into(), chunk_bytes };
        let Answer::Opened(opened) = self.peers.ask(&self.node, Ask::Open(open))? else {
            return Err(unexpected_answer(&self.node));
        };
        Ok((ticket(&self.node, &opened.ticket)?, opened.length))
    }

    fn refused<T>(&self) -> Result<T> {
        Err(Error::Bug(format!(
            "tried to write to {}, which only its agent may write to",
            self.address
        )))
    }
}

#[deny(clippy::missing_trait_methods)]
impl Tier for PeerTier {
    fn set_shared(&self) {}

    fn is_shared(&self) -> bool {
        false
    }

    fn kind(&self) -> TierKind {
        TierKind::Peer
    }

    fn address(&self) -> String {
        self.address.clone()
    }

    fn create_unsynced(&self, name: &str, bytes: &[u8]) -> Result<Created> {
        self.create(name, bytes)
    }
    fn open(&self, name: &str) -> Result<Box<dyn Source>> {
        let Some(file) = self.files.get(name) else {
            return Err(Error::NotFound { what: format!("{}/{name}", self.address) });
        };
        let (dir, last) = name.rsplit_once('/').unwrap_or(("", name));
        let small = parse_payload_name(last).is_none() && file.length <= SMALL_BYTES;
        if small && file.bytes.get().is_none() {
            if let Some(crowd) = self.crowd.get().filter(|_| is_manifest(last)) {
                crowd.bring(dir);
            }
            if file.bytes.get().is_none() && !self.bring(&[name.to_owned()])? {
                return Err(Error::NotFound { what: format!("{}/{name}", self.address) });
            }
        }
        if let Some(bytes) = file.bytes.get() {
            return Ok(Box::new(InlineFile(bytes.clone())));
        }
        if parse_payload_name(last).is_none() && file.length > FRAME_BYTES_MAX as u64 {
            // The reader of a record allocates memory for all of it, so refuse a large one.
            let why =
                format!("it has {} bytes, which is too large for a metadata file", file.length);
            return Err(Error::damaged(format!("{}/{name}", self.address), why));
        }
        let peers = self.peers.clone();
        let node = self.node.clone();
        let ticket = Mutex::new(None);
        let opened = file.length;
        let kind = self.kind;
        let name = name.to_owned();
        Ok(Box::new(PeerFile { peers, node, kind, name, length: opened, ticket }))
    }

    fn list(&self, dir: &str) -> Result<Vec<Entry>> {
        let prefix = if dir.is_empty() { String::new() } else { format!("{dir}/") };
        let mut entries: Vec<Entry> = Vec::new();
        for (_, rest, _) in self.below(&prefix) {
            let (first, is_dir) = match rest.split_once('/') {
                Some((first, _)) => (first, true),
                None => (rest, false),
            };
            if entries.last().is_none_or(|last| last.name != first) {
                entries.push(Entry { name: first.into(), is_dir });
            }
        }
        Ok(entries)
    }

    fn put(&self, _name: &str, _payload: &dyn Payload) -> Result<Receipt> {
        self.refused()
    }

    fn create(&self, _name: &str, _bytes: &[u8]) -> Result<Created> {
        self.refused()
    }

    fn check_shards(&self, _key: &CheckpointKey, _ranks: &[Rank]) -> Result<Option<CheckedShards>> {
        Ok(None)
    }

    fn list_flat(&self, _dir: &str, _max: usize) -> Result<Option<Vec<(String, u64)>>> {
        Ok(None)
    }
    fn confirm(&self, _dir: &str) -> Result<()> {
        self.refused()
    }

    fn delete(&self, _name: &str) -> Result<()> {
        self.refused()
    }

    fn delete_all(&self, _names: &[String]) -> Result<()> {
        self.refused()
    }

    fn repair(&self, _name: &str, _offset: u64, _bytes: &[u8]) -> Result<()> {
        self.refused()
    }

    fn retire(&self, _name: &str) -> Result<()> {
        self.refused()
    }

    fn sweep(&self, _stays: &dyn Fn(&str) -> bool) -> Result<usize> {
        self.refused()
    }
}

/// A small file, whose content was received.
pub(crate) struct InlineFile(pub(crate) Arc<Vec<u8>>);

impl Source for InlineFile {
    fn len(&self) -> u64 {
        self.0.len() as u64
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> Result<()> {
        let begin = usize::try_from(offset).unwrap_or(usize::MAX).min(self.0.len());
        let there = &self.0[begin..self.0.len().min(begin.saturating_add(into.len()))];
        into[..there.len()].copy_from_slice(there);
        Ok(())
    }
}

/// A file that is read from the other node in chunks.
struct PeerFile {
    peers: Peers,
    node: String,
    kind: TierKind,
    name: String,
    length: u64,
    /// With the time of its last use.
    ticket: Mutex<Option<(super::Ticket, Duration)>>,
}

/// A ticket that was not used for this long may have expired.
const TICKET_IDLE: Duration = Duration::from_secs(30);

impl PeerFile {
    fn ticket(&self) -> Result<super::Ticket> {
        let mut known = locked(&self.ticket);
        let now = SystemClock.monotonic();
        if let Some((ticket, used)) = known.as_mut().filter(|(_, used)| now < *used + TICKET_IDLE) {
            *used = now;
            return Ok(*ticket);
        }
        let open = wire::Open {
            tier: convert::tier(self.kind).into(),
            name: self.name.clone(),
            chunk_bytes: CHUNK_BYTES,
        };
        let Answer::Opened(opened) = self.peers.ask(&self.node, Ask::Open(open))? else {
            return Err(unexpected_answer(&self.node));
        };
        if opened.length != self.length {
            let file = format!("{}:{}", self.node, self.name);
            return Err(Error::damaged(file, "its length changed during the read"));
        }
        let ticket = ticket(&self.node, &opened.ticket)?;
        *known = Some((ticket, now));
        Ok(ticket)
    }
}

impl Source for PeerFile {
    fn len(&self) -> u64 {
        self.length
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> Result<()> {
        let there = usize::try_from(self.length.saturating_sub(offset)).unwrap_or(usize::MAX);
        let want = there.min(into.len());
        if want == 0 {
            return Ok(());
        }
        let index = |at: u64| usize::try_from(at / CHUNK_BYTES).unwrap_or(usize::MAX);
        let first = index(offset);
        let last = index(offset + want as u64 - 1);
        let landing = Memory {
            length: self.length,
            offset,
            bytes: Mutex::new(&mut into[..want]),
            missing: Mutex::new((first..=last).collect()),
        };
        let chunks = Chunks::new(first..=last, CHUNK_BYTES);
        self.peers.network.pull(&self.node, &self.ticket()?, &landing, &chunks)?;
        if !locked(&landing.missing).is_empty() {
            let file = format!("{}:{}", self.node, self.name);
            return Err(Error::damaged(file, "some chunks did not arrive"));
        }
        Ok(())
    }
}

/// Receives chunks, and keeps only the bytes that are wanted.
struct Memory<'a> {
    length: u64,
    offset: u64,
    bytes: Mutex<&'a mut [u8]>,
    missing: Mutex<Vec<usize>>,
}

impl ChunkSink for Memory<'_> {
    fn chunk(&self, index: usize) -> Result<Box<dyn IncomingChunk + '_>> {
        let len = chunk_len(self.length, CHUNK_BYTES, index);
        let at = index as u64 * CHUNK_BYTES;
        Ok(Box::new(Part { memory: self, index, at, len }))
    }
}

struct Part<'a, 'b> {
    memory: &'a Memory<'b>,
    index: usize,
    at: u64,
    len: u64,
}

/// How many bytes are received at a time.
const PIECE_BYTES: usize = 128 << 10;

impl IncomingChunk for Part<'_, '_> {
    fn len(&self) -> u64 {
        self.len
    }

    fn take(self: Box<Self>, from: &mut dyn Flow) -> Result<bool, Broken> {
        let mut piece = AlignedBuf::new(PIECE_BYTES);
        let mut done = 0;
        while done < self.len {
            let left = usize::try_from(self.len - done).unwrap_or(usize::MAX).min(piece.len());
            let n = some_of(from, &mut piece[..left])?;
            self.keep(self.at + done, &piece[..n]);
            done += n as u64;
        }
        locked(&self.memory.missing).retain(|chunk| *chunk != self.index);
        Ok(true)
    }
}

impl Part<'_, '_> {
    /// Keeps those of `bytes` that are wanted. They begin at `at` in the file.
    fn keep(&self, at: u64, bytes: &[u8]) {
        let mut wanted = locked(&self.memory.bytes);
        let end = self.memory.offset + wanted.len() as u64;
        let from = at.max(self.memory.offset);
        let to = (at + bytes.len() as u64).min(end);
        if from < to {
            let part = |at: u64, zero: u64| usize::try_from(at - zero).unwrap_or(usize::MAX);
            let begin = part(from, self.memory.offset);
            let len = part(to, from);
            let source = part(from, at);
            wanted[begin..begin + len].copy_from_slice(&bytes[source..source + len]);
        }
    }
}

/// Asks a node for these files. The content of small ones comes with them.
fn look_at(peers: &Peers, node: &str, kind: TierKind, names: &[String]) -> Result<Vec<wire::File>> {
    let look = wire::Look { files: names.to_vec(), ..PeerTier::asked(kind) };
    let Answer::Seen(seen) = peers.ask(node, Ask::Look(look))? else {
        return Err(unexpected_answer(node));
    };
    Ok(seen.files.into_iter().filter(|file| names.contains(&file.name)).collect())
}

/// Reads small files on another node. Those that are gone are not in the result.
pub(crate) fn read_files(
    peers: &Peers,
    node: &str,
    kind: TierKind,
    names: &[String],
) -> Result<Vec<(String, Vec<u8>)>> {
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let files = look_at(peers, node, kind, names)?.into_iter();
    Ok(files.filter_map(|file| Some((file.name, file.bytes?))).collect())
}

/// Opens a file on another node.
pub(crate) fn open_file(
    peers: &Peers,
    node: &str,
    kind: TierKind,
    name: &str,
) -> Result<Box<dyn Source>> {
    let absent = || Error::NotFound { what: format!("{node}:{name}") };
    let found = look_at(peers, node, kind, &[name.to_owned()])?;
    let file = found.into_iter().next().ok_or_else(absent)?;
    if let Some(bytes) = file.bytes {
        return Ok(Box::new(InlineFile(bytes.into())));
    }
    Ok(known_file(peers, (node, kind), file.name, file.length))
}

/// A file on another node whose length is known. The first read opens it.
pub(crate) fn known_file(
    peers: &Peers,
    (node, kind): (&str, TierKind),
    name: String,
    length: u64,
) -> Box<dyn Source> {
    let peers = peers.clone();
    let node = node.to_owned();
    let ticket = Mutex::default();
    Box::new(PeerFile { peers, node, kind, name, length, ticket })
}

/// Reads records or manifests on another node, in the order of `names`. Fails if one is not there.
pub(crate) fn read_all(
    peers: &Peers,
    node: &str,
    kind: TierKind,
    names: &[String],
) -> Result<Vec<Vec<u8>>> {
    let mut files = look_at(peers, node, kind, names)?;
    let read = |name: &String| {
        let file = files.iter_mut().find(|file| file.name == *name);
        let file = file.ok_or_else(|| Error::NotFound { what: format!("{node}:{name}") })?;
        if let Some(bytes) = file.bytes.take() {
            return Ok(bytes);
        }
        // A longer one is cut off, and then fails its checksum.
        let mut bytes = vec![0; file.length.min(FRAME_BYTES_MAX as u64) as usize];
        known_file(peers, (node, kind), name.clone(), file.length)
            .read_at(0, &mut bytes)
            .map(|()| bytes)
    };
    names.iter().map(read).collect()
}

/// Lists the tiers of every live agent: first RAM, then disks. Also returns the agents that did not answer.
pub(crate) fn list_all(peers: &Peers) -> (Vec<Arc<PeerTier>>, Vec<(String, Error)>) {
    let nodes = peers.others().into_iter();
    let tiers = [TierKind::Ram, TierKind::Disk];
    let all: Vec<_> = nodes.flat_map(|node| tiers.map(|kind| (node.name.clone(), kind))).collect();
    let (found, silent) = list_places(peers, &all, None);
    let members = found.iter().map(Arc::downgrade).collect();
    let crowd = Arc::new(TierGroup { members, fetched: Mutex::default() });
    for remote in &found {
        let _ = remote.crowd.set(crowd.clone()); // The tier is new, so it has none yet.
    }
    (found, silent)
}

/// Lists these tiers: first RAM, then disks. With `key`, lists only the files of that checkpoint.
pub(crate) fn list_places(
    peers: &Peers,
    places: &[(String, TierKind)],
    key: Option<&CheckpointKey>,
) -> (Vec<Arc<PeerTier>>, Vec<(String, Error)>) {
    let mut found = Vec::new();
    let mut silent = Vec::new();
    let looked = parallel_map(ASKED_AT_ONCE, places, |(node, kind)| {
        PeerTier::list_files(peers, node, *kind, key)
    });
    for ((node, kind), looked) in places.iter().zip(looked) {
        match looked {
            Ok(remote) => found.push((*kind, Arc::new(remote))),
            Err(e) => silent.push((node.clone(), e)),
        }
    }
    found.sort_by(|a, b| (a.0, &a.1.node).cmp(&(b.0, &b.1.node)));
    (found.into_iter().map(|(_, remote)| remote).collect(), silent)
}
