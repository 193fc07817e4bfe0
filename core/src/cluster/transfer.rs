//! Receives the chunks of a shard into a slot, and checks each one against the manifest before it counts.
//!
//! # Invariants
//!
//! - A chunk that counts was checked, and is not written again. If the same chunk arrives late or
//!   twice, nothing changes.
//! - A chunk that was cut off does not count.
//! - After the transfer has ended, no byte is written, because the slot belongs to somebody else.

use std::{
    collections::{BTreeSet, VecDeque},
    io,
    os::unix::fs::FileExt,
    sync::{
        Arc, Mutex, PoisonError, RwLock,
        atomic::{AtomicU8, Ordering},
    },
};

use crate::{
    error::{Context, Error, Result},
    format::manifest::ShardManifest,
    tier::memory::{map::SlotMap, slot::Slot, slots::SlotGuard},
    util::{
        buffer::AlignedBuf,
        notify::{before_lock, locked},
    },
};

/// The chunks that still have to be transferred. Each connection takes one at a time.
pub struct Chunks<'a> {
    todo: Mutex<VecDeque<usize>>,
    refused: Mutex<BTreeSet<usize>>,
    chunk_bytes: u64,
    on_chunk: Option<&'a (dyn Fn(usize) + Sync)>,
}

impl std::fmt::Debug for Chunks<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Chunks").field("todo", &self.todo).finish_non_exhaustive()
    }
}

impl<'a> Chunks<'a> {
    /// The chunks in `todo`, in this order.
    #[must_use]
    pub fn new(todo: impl IntoIterator<Item = usize>, chunk_bytes: u64) -> Self {
        let todo = Mutex::new(todo.into_iter().collect());
        Self { todo, refused: Mutex::default(), chunk_bytes, on_chunk: None }
    }

    /// Calls `on_chunk` for each chunk that got through.
    #[must_use]
    pub(crate) fn with_progress(self, on_chunk: &'a (dyn Fn(usize) + Sync)) -> Self {
        Self { on_chunk: Some(on_chunk), ..self }
    }

    /// The chunk got through undamaged.
    pub fn carried(&self, chunk: usize) {
        if let Some(on_chunk) = self.on_chunk {
            on_chunk(chunk);
        }
    }

    /// The number of connections for these chunks, if the state of one device gets `each`.
    #[must_use]
    pub fn connections(&self, each: usize) -> usize {
        let bytes = self.chunk_bytes.saturating_mul(locked(&self.todo).len() as u64);
        crate::util::share::scaled(each, bytes).min(each.max(64))
    }

    /// The next chunk to transfer.
    #[must_use]
    pub fn next(&self) -> Option<usize> {
        locked(&self.todo).pop_front()
    }

    /// How many chunks no connection has taken yet.
    #[must_use]
    pub fn remaining(&self) -> usize {
        locked(&self.todo).len()
    }

    /// The chunk did not get through, so it is transferred again.
    pub fn again(&self, chunk: usize) {
        locked(&self.todo).push_front(chunk);
    }

    /// The chunk got through, but does not match the manifest.
    pub fn refuse(&self, chunk: usize) {
        locked(&self.refused).insert(chunk);
    }

    /// The size in bytes of every chunk except the last.
    #[must_use]
    pub fn chunk_bytes(&self) -> u64 {
        self.chunk_bytes
    }

    /// Returns the chunks that were refused, and clears the list.
    pub(crate) fn take_refused(&self) -> BTreeSet<usize> {
        std::mem::take(&mut *locked(&self.refused))
    }
}

/// Receives the chunks of one file.
pub trait ChunkSink: Send + Sync {
    /// Begins to receive a chunk.
    ///
    /// # Errors
    /// There is no such chunk, or it is being received over another connection.
    fn chunk(&self, index: usize) -> Result<Box<dyn IncomingChunk + '_>>;
}

/// A chunk that is being received. If this is dropped before the end, nothing of the chunk counts.
pub trait IncomingChunk: Send {
    /// The size of the chunk in bytes.
    fn len(&self) -> u64;
    /// True if the chunk has no bytes.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }
    /// Receives the whole chunk; true if its bytes are undamaged.
    ///
    /// # Errors
    /// The bytes did not arrive, or could not be stored.
    fn take(self: Box<Self>, from: &mut dyn Flow) -> Result<bool, Broken>;
}

/// Bytes as they come over a network.
pub trait Flow {
    /// Waits until some bytes have arrived.
    ///
    /// # Errors
    /// The connection broke, or its deadline has passed.
    fn ready(&mut self) -> io::Result<()>;
    /// Reads some bytes. 0 means that there are no more.
    ///
    /// # Errors
    /// The connection broke. `WouldBlock`: no bytes have arrived yet.
    fn receive(&mut self, into: &mut [u8]) -> io::Result<usize>;
    /// True if [`Flow::receive`] never waits. Its buffer may then be a mapped slot.
    fn is_direct(&self) -> bool;
}

impl Flow for &[u8] {
    fn ready(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn receive(&mut self, into: &mut [u8]) -> io::Result<usize> {
        io::Read::read(self, into)
    }

    fn is_direct(&self) -> bool {
        false
    }
}

/// Why a chunk was not received.
#[derive(Debug)]
pub enum Broken {
    /// The bytes did not arrive.
    Flow(io::Error),
    /// The bytes could not be stored here.
    Place(Error),
}

impl From<Error> for Broken {
    fn from(e: Error) -> Self {
        Self::Place(e)
    }
}

/// Reads some bytes from `from` into `into`, and waits if none have arrived.
pub(crate) fn some_of(from: &mut dyn Flow, into: &mut [u8]) -> Result<usize, Broken> {
    loop {
        match taken(from.receive(into))? {
            Some(n) => return Ok(n),
            None => from.ready().map_err(Broken::Flow)?,
        }
    }
}

/// `None`: no bytes have arrived yet.
fn taken(answer: io::Result<usize>) -> Result<Option<usize>, Broken> {
    match answer {
        Ok(0) => Err(Broken::Flow(io::ErrorKind::UnexpectedEof.into())),
        Ok(n) => Ok(Some(n)),
        Err(e) if e.kind() == io::ErrorKind::WouldBlock => Ok(None),
        Err(e) => Err(Broken::Flow(e)),
    }
}

const AWAY: u8 = 0;
const ARRIVING: u8 = 1;
const THERE: u8 = 2;

/// A shard that is being received into a slot.
#[derive(Debug)]
pub struct IncomingShard {
    slot: Arc<Slot>,
    /// The mapped slot. Connections write to it in parallel, and checksum the bytes there.
    map: Option<Arc<SlotMap>>,
    filling: Mutex<Option<SlotGuard>>,
    /// Locked for reading while bytes are written. True: the transfer has ended.
    ended: RwLock<bool>,
    /// tmpfs allows one write to a file at a time, and a thread that waits for that spins. Here it sleeps
    /// instead, and other threads can use the core to receive.
    turn: Mutex<()>,
    pub(crate) manifest: ShardManifest,
    pub(crate) bytes: Vec<u8>,
    chunks: Vec<AtomicU8>,
}

impl IncomingShard {
    /// The slot's file.
    pub(crate) fn file(&self) -> &std::fs::File {
        self.slot.file()
    }

    /// Receives into `filling`, whose file has the payload's length. If the slot is filled `often`, it is
    /// mapped. For a single use, mapping costs as much as it saves.
    pub(crate) fn new(
        filling: SlotGuard,
        manifest: ShardManifest,
        bytes: Vec<u8>,
        often: bool,
    ) -> Self {
        let chunks = manifest.payload.chunks.iter().map(|_| AtomicU8::new(AWAY)).collect();
        let slot = filling.slot().clone();
        let map = if often { slot.map_for_arrivals().filter(|map| map.can_fill()) } else { None };
        let filling = Mutex::new(Some(filling));
        let ended = RwLock::new(false);
        Self { slot, map, filling, ended, turn: Mutex::default(), manifest, bytes, chunks }
    }

    /// The chunks that have not arrived yet.
    pub(crate) fn missing(&self) -> Vec<usize> {
        let there = |chunk: &AtomicU8| chunk.load(Ordering::Acquire) == THERE;
        self.chunks.iter().enumerate().filter(|(_, c)| !there(c)).map(|(i, _)| i).collect()
    }

    /// Whether the file still has its full length and all pages of its map: nobody has cut it short.
    pub(crate) fn has_its_length(&self) -> bool {
        self.map.as_ref().is_none_or(|map| !map.is_detached())
            && self.slot.file_len().is_ok_and(|len| len == self.manifest.payload.length)
    }

    /// Ends the transfer and returns the slot; `None` if another call has taken it. Nothing is
    /// written to it any more.
    pub(crate) fn take(&self) -> Option<SlotGuard> {
        before_lock();
        *self.ended.write().unwrap_or_else(PoisonError::into_inner) = true;
        locked(&self.filling).take()
    }

    /// Calls `operation`, which writes to the slot, unless the transfer has ended.
    fn writing<T>(&self, operation: impl FnOnce() -> Result<T, Broken>) -> Result<T, Broken> {
        before_lock();
        let ended = self.ended.read().unwrap_or_else(PoisonError::into_inner);
        if *ended {
            let why = "the transfer of this replica has already ended".into();
            return Err(Broken::Place(Error::Fenced { why }));
        }
        operation()
    }
}

impl ChunkSink for IncomingShard {
    fn chunk(&self, index: usize) -> Result<Box<dyn IncomingChunk + '_>> {
        let count = self.chunks.len();
        let state = self.chunks.get(index).ok_or_else(|| {
            Error::invalid(format!(
                "received chunk {index} of a replica that has only {count} chunks"
            ))
        })?;
        let crc = self.manifest.payload.chunks[index];
        let len = self.manifest.payload.chunk_len(index);
        let at = index as u64 * self.manifest.payload.chunk_bytes;
        let begun = state.compare_exchange(AWAY, ARRIVING, Ordering::AcqRel, Ordering::Acquire);
        let known = match begun {
            Ok(_) => false,
            Err(THERE) => true, // The new bytes are checked, but not stored.
            Err(_) => {
                return Err(Error::invalid(format!(
                    "chunk {index} of the replica is already being received"
                )));
            }
        };
        Ok(Box::new(Chunk { incoming: self, index, known, at, len, crc, done: false }))
    }
}

struct Chunk<'a> {
    incoming: &'a IncomingShard,
    index: usize,
    /// The chunk had already arrived before.
    known: bool,
    at: u64,
    len: u64,
    crc: u32,
    done: bool,
}

/// How many bytes are received, and then checksummed, at a time. The checksum then finds them in the cache.
const MAPPED_PIECE_BYTES: u64 = 1 << 20;
/// The same for bytes that pass through a buffer.
const PIECE_BYTES: usize = 128 << 10;

impl Chunk<'_> {
    /// Receives the chunk straight into the slot. Returns its checksum.
    fn receive_mapped(&self, from: &mut dyn Flow, map: &SlotMap) -> Result<u32, Broken> {
        let mut hasher = crc32fast::Hasher::new();
        let mut done = 0;
        while done < self.len {
            let len = (self.len - done).min(MAPPED_PIECE_BYTES) as usize;
            let receive = |bytes: &mut [u8]| {
                Ok(taken(from.receive(bytes))?.inspect(|count| hasher.update(&bytes[..*count])))
            };
            let failed = || Error::Io {
                what: format!("write {}", self.incoming.slot.path().display()),
                source: io::Error::other("the file was truncated, or its file system is full"),
            };
            match self
                .incoming
                .writing(|| map.fill(self.at + done, len, receive).ok_or_else(failed)?)?
            {
                Some(count) => done += count as u64,
                None => from.ready().map_err(Broken::Flow)?,
            }
        }
        Ok(hasher.finalize())
    }

    /// The same through a buffer.
    fn receive_buffered(&self, from: &mut dyn Flow) -> Result<u32, Broken> {
        let mut hasher = crc32fast::Hasher::new();
        let mut buffer = AlignedBuf::new(PIECE_BYTES);
        let slot = &self.incoming.slot;
        for done in (0..self.len).step_by(PIECE_BYTES) {
            let piece = &mut buffer[..(self.len - done).min(PIECE_BYTES as u64) as usize];
            let mut filled = 0;
            while filled < piece.len() {
                filled += some_of(from, &mut piece[filled..])?;
            }
            hasher.update(piece);
            if !self.known {
                self.incoming.writing(|| {
                    let _turn = locked(&self.incoming.turn);
                    Ok(slot.file().write_all_at(piece, self.at + done).at("write", &slot.path())?)
                })?;
            }
        }
        Ok(hasher.finalize())
    }
}

impl IncomingChunk for Chunk<'_> {
    fn len(&self) -> u64 {
        self.len
    }

    fn take(mut self: Box<Self>, from: &mut dyn Flow) -> Result<bool, Broken> {
        let crc = match &self.incoming.map {
            Some(map) if from.is_direct() && !self.known => self.receive_mapped(from, map)?,
            _ => self.receive_buffered(from)?,
        };
        let good = crc == self.crc;
        if good && !self.known {
            self.incoming.chunks[self.index].store(THERE, Ordering::Release);
            self.done = true;
        }
        Ok(good)
    }
}

impl Drop for Chunk<'_> {
    fn drop(&mut self) {
        if !self.done && !self.known {
            self.incoming.chunks[self.index].store(AWAY, Ordering::Release);
        }
    }
}
