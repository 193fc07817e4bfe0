//! One node's files of a step as a shard: the byte tensor [`INDEX`] has an [`Index`] in JSON, and the
//! tensors `data-000000`, ... have the contents of its files, one after the other in the order of their
//! names. So the manifest stays small however many files there are.

use std::{
    fs::File,
    ops::Range,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use serde::{Deserialize, Serialize};
use tierkeep::{
    Error, SaveRequest, State,
    checkpointer::device::{DeviceCopier, PendingCopy, Placement},
    format::manifest::Meta,
    ids::Step,
    restore::{fill::ShardRestore, shard::ShardReader},
    state::{
        Memory, Tensor, TensorSpec, copy,
        dtype::Dtype,
        strided::Address,
        value::{Lib, TensorRef, Value},
    },
    tier::Access,
};

use super::{
    layout::Pointers,
    listing::{Entry, Listing, Permissions, is_users, parent},
    messages::{At, Result, failure},
};

const INDEX: &str = "tierkeep-files";
/// A restore holds one tensor per thread in memory. Tensors are larger only to limit their number.
const SEGMENT_BYTES: u64 = 32 << 20;
const SEGMENTS_MAX: u64 = 4096;
const THREADS_MAX: usize = 8;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Index {
    /// The step's folder or file.
    pub(super) name: String,
    pub(super) entries: Listing,
    pub(super) pointers: Pointers,
}

impl Index {
    pub(super) fn bytes(&self) -> u64 {
        self.entries.values().map(Entry::bytes).fold(0, u64::saturating_add)
    }

    /// Who may read all its content.
    fn access(&self, folder: &Path) -> Access {
        let mut permissions = Permissions::of(folder);
        let files = self.entries.iter().filter(|(_, entry)| entry.bytes() > 0);
        files.map(|(name, entry)| permissions.access(name, entry)).min().unwrap_or_default()
    }

    /// Fails if writing the entries could touch anything outside the step, by name or through a link.
    pub(super) fn check(&self) -> Result<()> {
        let is_inside = |name: &str| {
            name == self.name
                || is_users(name) && self.entries.get(parent(name)) == Some(&Entry::Dir)
        };
        let wrong = self.pointers.keys().find(|name| !is_users(name) || name.contains('/'));
        let wrong = wrong.or(Some(&self.name).filter(|name| !is_users(name)));
        match wrong.or_else(|| self.entries.keys().find(|name| !is_inside(name))) {
            Some(name) => Err(failure(format!("the checkpoint's file {name:?} leaves its folder"))),
            None => Ok(()),
        }
    }

    /// The parts of files in each tensor, given the tensors' lengths.
    fn pieces(&self, lengths: &[u64]) -> Vec<Vec<Piece<'_>>> {
        let mut pieces: Vec<_> = lengths.iter().map(|_| Vec::new()).collect();
        let mut segment = 0;
        let mut used = 0;
        for (name, entry) in &self.entries {
            let mut offset = 0;
            while offset < entry.bytes() {
                let len = (entry.bytes() - offset).min(lengths[segment] - used);
                let range = used as usize..(used + len) as usize;
                pieces[segment].push(Piece { name, offset, range });
                (offset, used) = (offset + len, used + len);
                if used == lengths[segment] {
                    (segment, used) = (segment + 1, 0);
                }
            }
        }
        pieces
    }
}

/// The bytes from `offset` of a file are at `range` of a tensor.
struct Piece<'a> {
    name: &'a str,
    offset: u64,
    range: Range<usize>,
}

fn segment_name(number: usize) -> String {
    format!("data-{number:06}")
}

/// Calls `work` with each number below `count` and a buffer of its thread, until one call fails.
pub(super) fn in_parallel(
    count: usize,
    work: impl Fn(usize, &mut Vec<u8>) -> Result<()> + Sync,
) -> Result<()> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    in_threads(cores.min(THREADS_MAX), count, work)
}

/// The same for work that mostly waits, so that the number of cores does not matter.
pub(super) fn in_threads(
    threads: usize,
    count: usize,
    work: impl Fn(usize, &mut Vec<u8>) -> Result<()> + Sync,
) -> Result<()> {
    let next = AtomicUsize::new(0);
    let run = || {
        let mut buffer = Vec::new();
        std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed))
            .take_while(|number| *number < count)
            .try_for_each(|number| work(number, &mut buffer))
            .inspect_err(|_| next.store(count, Ordering::Relaxed))
    };
    std::thread::scope(|scope| {
        let others: Vec<_> = (1..threads.min(count)).map(|_| scope.spawn(run)).collect();
        run()?;
        others.into_iter().try_for_each(|it| it.join().map_err(|_| failure("a thread panicked"))?)
    })
}

/// Gets the result of reading the files, and returns whether to publish the shard.
pub(super) type Confirm = Box<dyn FnOnce(Result<()>) -> bool + Send>;

/// Reads files straight into a slot, as a device would. They are not mapped, because the trainer may
/// truncate them.
struct FileCopier {
    step: u64,
    folder: PathBuf,
    index: Index,
    lengths: Vec<u64>,
    confirm: Confirm,
}

struct Copied;

impl PendingCopy for Copied {
    fn wait(&mut self, _: usize) -> tierkeep::Result<()> {
        Ok(())
    }
}

impl DeviceCopier for FileCopier {
    fn begin(
        self: Box<Self>,
        slot: usize,
        _: usize,
        places: &[Placement],
    ) -> tierkeep::Result<Box<dyn PendingCopy>> {
        let Self { step, folder, index, lengths, confirm } = *self;
        let pieces = index.pieces(&lengths);
        let read = in_parallel(places.len(), |number, _| {
            let Placement { tensor, offset, len } = places[number];
            // SAFETY: placements are disjoint parts of the slot, and each goes to one thread.
            let bytes = unsafe { std::slice::from_raw_parts_mut((slot + offset) as *mut u8, len) };
            pieces[tensor].iter().try_for_each(|piece| {
                read_at(&folder.join(piece.name), piece.offset, &mut bytes[piece.range.clone()])
            })
        });
        if confirm(read) {
            Ok(Box::new(Copied))
        } else {
            // The core lets a skipped step be saved later.
            Err(Error::Skipped { step: Step(step), why: "its files have changed".into() })
        }
    }
}

/// Neither follows a link nor waits for a pipe, if one has replaced the file.
pub(super) fn read_at(path: &Path, offset: u64, into: &mut [u8]) -> Result<()> {
    let file =
        File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path);
    file.and_then(|file| file.read_exact_at(into, offset)).at("read", path)
}

/// A request that owns all memory that it points to.
pub(super) fn request(step: u64, folder: &Path, index: Index, confirm: Confirm) -> SaveRequest {
    let total = index.bytes();
    let size = SEGMENT_BYTES.max((total / SEGMENTS_MAX).next_power_of_two());
    let lengths: Vec<_> = (0..total.div_ceil(size)).map(|n| size.min(total - n * size)).collect();
    let json = serde_json::to_vec(&index).expect("an index has only strings as keys");
    let tensor = |name: &str, len, memory| {
        let name = name.into();
        let shape = vec![len];
        let spec = TensorSpec { name, dtype: Dtype::U8, shape, part_of: None, held_by: Vec::new() };
        Tensor { spec: Arc::new(spec), memory, late: false }
    };
    let segment =
        |(number, len): (usize, &u64)| tensor(&segment_name(number), *len, Memory::InSlot);
    let mut tensors: Vec<_> = lengths.iter().enumerate().map(segment).collect();
    let memory = Memory::Contiguous(Address::read_only(json.as_ptr()));
    tensors.push(tensor(INDEX, json.len() as u64, memory));
    let leaves = tensors.iter().map(|tensor| {
        let name = &*tensor.spec.name;
        let leaf = TensorRef { name: name.into(), lib: Lib::Numpy, param: false, global: None };
        (Value::Str(name.into()), Value::Tensor(leaf))
    });
    let tags = Vec::from_iter(index.access(folder).tag().map(String::from));
    SaveRequest {
        step,
        state: State { tree: Value::Dict(leaves.collect()), tensors },
        meta: Meta { tags, ..Meta::default() },
        overlap: false,
        bring: Some(Box::new(FileCopier { step, folder: folder.into(), index, lengths, confirm })),
        skip_if_busy: false,
        keep_alive: Box::new(json),
        interrupted: None,
    }
}

/// Whether `tierkeep run` or `tierkeep put` has saved this shard.
pub(crate) fn has_files(shard: &ShardReader) -> bool {
    shard.tensors().any(|tensor| tensor.name == INDEX)
}

pub(super) fn check_has_files(shard: &ShardReader) -> Result<()> {
    let why = "this run was saved by a Checkpointer, and not from a folder: give another RUN";
    if has_files(shard) { Ok(()) } else { Err(failure(why)) }
}

/// A shard that is being read.
pub(super) struct FileShard {
    pub(super) rank: u32,
    pub(super) index: Index,
    pub(super) access: Access,
    lengths: Vec<u64>,
    restore: Mutex<ShardRestore>,
}

impl FileShard {
    pub(super) fn open(reader: ShardReader) -> Result<Self> {
        check_has_files(&reader)?;
        let sizes: std::collections::HashMap<_, _> =
            reader.tensors().map(|it| (it.name.clone(), it.at[1] - it.at[0])).collect();
        let lengths = (0..).map_while(|number| sizes.get(&segment_name(number)).copied()).collect();
        let mut shard = Self {
            rank: reader.rank.0,
            index: Index::default(),
            access: Access::of_shard(&reader.manifest().meta),
            lengths,
            restore: Mutex::new(ShardRestore::of(reader)),
        };
        let mut json = Vec::new();
        shard.fill(INDEX.into(), sizes[INDEX], &mut json)?;
        shard.index = serde_json::from_slice(&json).map_err(|e| {
            failure(format!("unknown list of files ({e}): written by a newer tierkeep?"))
        })?;
        if shard.index.bytes() != shard.lengths.iter().sum::<u64>() {
            return Err(failure("the checkpoint's list of files does not match its size"));
        }
        shard.index.check().map(|()| shard)
    }

    fn fill(&self, tensor: String, len: u64, buffer: &mut Vec<u8>) -> Result<()> {
        if buffer.len() < len as usize {
            *buffer = vec![0; len as usize];
        }
        let targets = [(tensor, copy::Memory::Bytes(Address::new(buffer.as_mut_ptr())))].into();
        let mut restore = self.restore.lock().map_err(|_| failure("a thread panicked"))?;
        // SAFETY: `len` is the tensor's size in the manifest, and the buffer is borrowed exclusively.
        Ok(unsafe { restore.fill(&targets, Some(1)) }?)
    }

    /// Calls `take` with the name, the offset and the verified bytes of each part of the wanted files.
    pub(super) fn read(
        &self,
        is_wanted: impl Fn(&str) -> bool,
        take: impl Fn(&str, u64, &[u8]) -> Result<()> + Sync,
    ) -> Result<()> {
        let mut pieces = self.index.pieces(&self.lengths);
        pieces.iter_mut().for_each(|pieces| pieces.retain(|piece| is_wanted(piece.name)));
        in_parallel(pieces.len(), |number, buffer| {
            if !pieces[number].is_empty() {
                self.fill(segment_name(number), self.lengths[number], buffer)?;
            }
            pieces[number]
                .iter()
                .try_for_each(|it| take(it.name, it.offset, &buffer[it.range.clone()]))
        })
    }

    /// Repairs damaged copies. Returns the name of the tier that most bytes came from.
    pub(super) fn finish(self) -> String {
        self.restore.into_inner().map(|it| it.finish().tier.to_string()).unwrap_or_default()
    }
}
