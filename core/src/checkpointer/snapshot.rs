//! Copies the training state into a slot, and takes the checksums on the way.
//!
//! This module turns a [`State`] into a filled slot and a manifest. It does not own which slot that is
//! (`tier::memory::slots`), nor what happens to the slot afterwards (`persist`).

mod proof;

use std::{
    ops::Range,
    sync::{Arc, LazyLock},
};

use self::proof::Proof;
use super::device::{CopiesInFlight, Placement};
use crate::{
    error::{Error, Result},
    format::{
        chunk::CHUNK_BYTES,
        floats::Floats,
        layout::Layout,
        manifest::{
            Identity, Meta, Parts, PayloadInfo, SlotDescription, combine, encode_judged,
            replicated::{NOTHING, Replicated, words},
        },
    },
    state::{
        Memory, State, Tensor,
        copy::{
            Part, Piece, Plan, Sums, capture_chunks, capture_now, capture_rest_of,
            checksum::{UnstoredTensor, Witness, of_chunks},
            combine_parts,
            floats::{Numbers, inspect},
            threads_for, threads_for_device,
        },
        packed,
        strided::Address,
        value::{EncodeError, Value},
    },
    tier::memory::map::SlotMap,
};

/// How many chunks are checksummed while a device copies the next ones. These are 128 MiB, which take about
/// 2 ms for either. The first and the last stage overlap with nothing, and are short enough not to matter.
const CHUNKS_A_STAGE: usize = 32;

/// The plan for copying a state into a slot: where each byte comes from and where it goes.
#[derive(Debug)]
pub(crate) struct Snapshot {
    layout: Arc<Layout>,
    plan: Plan,
    tree: Value,
    threads: Option<usize>,
    on_device: Vec<Placement>,
    /// How many bytes of host memory are copied late.
    late_bytes: usize,
    proof: Proof,
    /// The replicated tensors that other ranks store. This rank only reads them for their checksums.
    witness: Witness,
    /// The checksums of these tensors so far.
    seen: Vec<Part>,
    /// The replicated tensors that lie on a device, as indices into the layout's table.
    /// Nobody compares them.
    unseen: Vec<usize>,
}

/// The checksums that were taken during the copy.
#[derive(Debug)]
pub(crate) struct CopyChecksums {
    chunks: Vec<u32>,
    /// The checksums of the replicated tensors, in the order of the layout's table.
    replicas: Vec<Option<u32>>,
    /// What the copy found in the floats.
    pub(crate) floats: Floats,
    /// The tensors with NaN or infinity that the manifest will name.
    pub(crate) non_finite: Vec<String>,
}

impl Snapshot {
    /// Plans the copy of `state`, which has the form of `layout`.
    ///
    /// # Errors
    /// The tree cannot be stored, or the state's memory does not fit its shapes.
    pub(crate) fn new(state: State, layout: Arc<Layout>, threads: Option<usize>) -> Result<Self> {
        layout.check_memory(&state.tensors)?;
        let size = |n: u64| {
            usize::try_from(n).map_err(|_| {
                Error::Bug("the checkpoint is too large for this machine's address space".into())
            })
        };
        let mut pieces = Vec::with_capacity(layout.order.len() + 1);
        let mut on_device = Vec::new();
        let mut late_bytes = 0;
        let mut proof = Proof::default();
        pieces.push(Piece {
            offset: 0,
            len: layout.header.len(),
            // The address stays valid, because the layout lives as long as this plan.
            memory: crate::state::copy::Memory::Bytes(Address::read_only(layout.header.as_ptr())),
            now: true,
            tag: None,
        });
        let is_part = |tensor: &Tensor| *tensor.spec.name == *packed::PART;
        let packed = layout.order.last().filter(|_| state.tensors.last().is_some_and(is_part));
        for (index, at, bytes) in
            &layout.order[..layout.order.len() - usize::from(packed.is_some())]
        {
            let tensor = &state.tensors[*index];
            let offset = size(*at)?;
            let len = size(*bytes)?;
            let memory = match &tensor.memory {
                Memory::Contiguous(address) => crate::state::copy::Memory::Bytes(*address),
                Memory::Strided(strided) => crate::state::copy::Memory::Strided(strided.clone()),
                Memory::InSlot => {
                    if len > 0 {
                        on_device.push(Placement { tensor: *index, offset, len });
                    }
                    crate::state::copy::Memory::InPlace
                }
            };
            if tensor.late && !matches!(memory, crate::state::copy::Memory::InPlace) {
                late_bytes += len;
            }
            let tag = match memory {
                crate::state::copy::Memory::InPlace => None,
                _ => layout.tags[*index],
            };
            let piece = Piece { offset, len, memory, now: !tensor.late, tag };
            proof.add(*index, &piece);
            pieces.push(piece);
        }
        let mut floats = layout.floats.clone();
        if let Some((index, at, _)) = packed {
            let parts = &state.tensors[index + 1..];
            let now = !state.tensors[*index].late;
            let more = packed_pieces(parts, size(*at)?, size(layout.len)?, now)?;
            Arc::make_mut(&mut floats).extend(more.iter().skip(1).map(|_| None));
            pieces.extend(more);
        }
        let mut seen = Vec::with_capacity(layout.elsewhere.len());
        for (index, bytes) in &layout.elsewhere {
            let tensor = &state.tensors[*index];
            let memory = match &tensor.memory {
                Memory::Contiguous(address) => crate::state::copy::Memory::Bytes(*address),
                Memory::Strided(strided) => crate::state::copy::Memory::Strided(strided.clone()),
                Memory::InSlot => continue, // Another rank stores it.
            };
            let Some(tag) = layout.tags[*index] else { continue };
            let len = size(*bytes)?;
            late_bytes += if tensor.late { len } else { 0 };
            seen.push(UnstoredTensor { tag, len, memory, now: !tensor.late });
        }
        let plan = Plan::new(pieces, size(layout.len)?, size(CHUNK_BYTES)?)?;
        let plan = plan.with_floats(floats);
        // The JSON is written later, with `overlap` in the background. Check now for what
        // could make that fail.
        state.tree.check().map_err(unstorable)?;
        let witness = Witness::new(seen)?;
        let tags = state.tensors.iter().zip(&layout.tags);
        let unseen = tags.filter(|(tensor, _)| matches!(tensor.memory, Memory::InSlot));
        let unseen = unseen.filter_map(|(_, tag)| *tag).collect();
        let tree = state.tree;
        let seen = Vec::new();
        Ok(Self {
            layout,
            plan,
            tree,
            threads,
            on_device,
            late_bytes,
            proof,
            witness,
            seen,
            unseen,
        })
    }

    /// The exact length of the payload in bytes.
    #[must_use]
    pub(crate) fn len(&self) -> u64 {
        self.layout.len
    }

    /// True if nothing is left for [`finish`](Self::finish) to copy.
    #[must_use]
    pub(crate) fn is_all_now(&self) -> bool {
        self.plan.now_bytes() == self.plan.len() && self.witness.bytes(false) == 0
    }

    /// The tensors that a device copies into the slot. Start these copies before [`take`](Self::take) or
    /// [`finish`](Self::finish).
    #[must_use]
    pub(crate) fn on_device(&self) -> &[Placement] {
        &self.on_device
    }

    /// True if [`finish`](Self::finish) reads host memory, so that its owners have to wait.
    #[must_use]
    pub(crate) fn reads_host_late(&self) -> bool {
        self.late_bytes > 0
    }

    fn threads(&self) -> usize {
        let for_all = threads_for(self.plan.len() + self.witness.bytes(true));
        self.threads.unwrap_or_else(|| for_all.max(threads_for_device(self.device_bytes())))
    }

    fn device_bytes(&self) -> usize {
        self.on_device.iter().map(|place| place.len).sum()
    }

    fn check(&self, slot: &SlotMap) {
        assert!(slot.capacity() >= self.plan.len(), "a slot that is too small");
    }

    /// Copies and checksums everything. Bytes from a device are checksummed as soon as they have arrived.
    ///
    /// # Errors
    /// The device failed.
    ///
    /// # Safety
    /// The state's memory is readable, and nobody writes to it until this returns. Only this caller and
    /// `flight` write to the slot.
    pub(crate) unsafe fn take(
        &mut self,
        slot: &SlotMap,
        flight: &mut CopiesInFlight,
    ) -> Result<CopyChecksums> {
        self.check(slot);
        let threads = self.threads();
        for now in [true, false] {
            // SAFETY: the caller's promise.
            self.seen.extend(unsafe { self.witness.compute(now, threads) });
        }
        // SAFETY: the caller's promise; the slot has room for the plan, and the stage has arrived.
        let capture =
            |stage| unsafe { capture_chunks(&self.plan, slot.as_mut_ptr(), stage, threads) };
        let sums = self.in_stages(flight, threads, capture)?;
        Ok(self.taken(sums))
    }

    /// Calls `capture` for each range of chunks, as soon as its bytes from a device have arrived.
    fn in_stages(
        &self,
        flight: &mut CopiesInFlight,
        threads: usize,
        capture: impl Fn(Range<usize>) -> Sums,
    ) -> Result<Sums> {
        let chunks = self.plan.chunks();
        // More threads take longer to start and finish a stage sooner, so it grows with their square.
        let stage = CHUNKS_A_STAGE.max(threads.saturating_mul(threads) / 2);
        let stage = if self.on_device.is_empty() { chunks } else { stage };
        let mut sums = Sums::default();
        for first in (0..chunks).step_by(stage.max(1)) {
            let stage = first..chunks.min(first + stage);
            flight.land(self.plan.chunk(stage.end - 1).end)?;
            let found = capture(stage);
            sums.chunks.extend(found.chunks);
            sums.parts.extend(found.parts);
            sums.numbers.extend(found.numbers);
        }
        Ok(sums)
    }

    /// Copies what may change as soon as the caller goes on.
    ///
    /// # Safety
    /// As [`take`](Self::take), for the tensors that are not `late`.
    pub(crate) unsafe fn begin(&mut self, slot: &SlotMap) {
        self.check(slot);
        let bytes = self.plan.now_bytes() + self.witness.bytes(true);
        let threads = self.threads.unwrap_or(usize::MAX).min(threads_for(bytes));
        // SAFETY: the caller's promise.
        self.seen.extend(unsafe { self.witness.compute(true, threads) });
        // SAFETY: the caller's promise; the slot has room for the plan.
        unsafe {
            self.proof.take(self.threads());
            capture_now(&self.plan, slot.as_mut_ptr(), threads);
        }
    }

    /// Copies the rest, and checksums everything.
    ///
    /// # Errors
    /// The device failed, or somebody wrote to a tensor during the copy.
    ///
    /// # Safety
    /// As [`take`](Self::take), for the tensors that are `late`. [`begin`](Self::begin) was called before.
    pub(crate) unsafe fn finish(
        &mut self,
        slot: &SlotMap,
        flight: &mut CopiesInFlight,
    ) -> Result<CopyChecksums> {
        self.check(slot);
        // Training on the CPU needs the other cores, so use one thread. Training on a device leaves more.
        let threads = self.threads.unwrap_or_else(|| threads_for(self.device_bytes()).div_ceil(2));
        // SAFETY: the caller's promise.
        self.seen.extend(unsafe { self.witness.compute(false, threads) });
        // SAFETY: the caller's promise; the slot has room for the plan, and the stage has arrived.
        let capture =
            |stage| unsafe { capture_rest_of(&self.plan, slot.as_mut_ptr(), stage, threads) };
        let sums = self.in_stages(flight, threads, capture)?;
        let on_device = self.on_device.iter().find(|place| Some(place.offset) == flight.changed);
        // SAFETY: the caller's promise; the slot is filled.
        let on_host = unsafe { self.proof.changed(slot.as_mut_ptr(), threads) }?;
        if let Some(tensor) = on_host.or(on_device.map(|place| place.tensor)) {
            return Err(Error::invalid(format!(
                "{} changed while a thread copied it, or its device copied it wrongly, so this step is not \
                 saved. Later saves do not overlap with training. To keep capture=\"overlap\", call \
                 `fence()` of the Checkpointer before you modify the state outside the optimizer. If you \
                 do not modify it, run `tierkeep doctor --devices`",
                self.layout.name_of(tensor)
            )));
        }
        Ok(self.taken(sums))
    }

    fn taken(&mut self, mut sums: Sums) -> CopyChecksums {
        sums.parts.append(&mut self.seen);
        let tags = self.layout.replicated.as_ref().map_or(0, |table| table.tensors.len());
        let mut replicas: Vec<_> = combine_parts(sums.parts, tags).into_iter().map(Some).collect();
        self.unseen.iter().for_each(|tag| replicas[*tag] = None);
        let mut seen = vec![Numbers::default(); self.layout.floats.len()];
        sums.numbers.into_iter().for_each(|(piece, numbers)| seen[piece].add(numbers));
        let floats = Floats::of(&self.layout, seen.into_iter().map(Some));
        CopyChecksums { chunks: sums.chunks, replicas, floats, non_finite: Vec::new() }
    }

    /// What a copy would find in the floats that lie in host memory.
    ///
    /// # Safety
    /// As [`take`](Self::take), without a slot.
    pub(crate) unsafe fn inspect(&self) -> Floats {
        // SAFETY: the caller's promise.
        let seen = unsafe { inspect(&self.plan, self.threads()) };
        Floats::of(&self.layout, seen.into_iter())
    }

    /// Whether no tensor is on a device.
    pub(crate) fn is_on_host(&self) -> bool {
        self.on_device.is_empty()
    }

    /// Whether a copy would give `payload`. False if a tensor is on a device.
    ///
    /// # Safety
    /// As [`take`](Self::take), without a slot.
    pub(crate) unsafe fn equals(&self, payload: &PayloadInfo) -> bool {
        // SAFETY: the caller's promise, and all pieces are in host memory.
        self.on_device.is_empty()
            && unsafe { of_chunks(&self.plan, self.threads()) } == payload.chunks
    }

    /// The shard's manifest for the filled slot, with its checksums.
    ///
    /// # Errors
    /// None that a caller can cause.
    pub(crate) fn manifest(
        &self,
        identity: &Identity,
        meta: &Meta,
        taken: CopyChecksums,
    ) -> Result<SlotDescription> {
        let crcs = taken.chunks;
        let payload = PayloadInfo {
            file: identity.payload_name(),
            length: self.len(),
            chunk_bytes: CHUNK_BYTES,
            algorithm: "crc32".into(),
            codec: "none".into(),
            crc: combine(&crcs, self.len(), CHUNK_BYTES),
            chunks: crcs,
            stored: None,
        };
        let mut tree_json = Vec::new();
        self.tree.write_json(&mut tree_json).map_err(unstorable)?;
        let replicated = self.layout.replicated.clone();
        let replicated = replicated.map(|table| Replicated { crcs: taken.replicas, ..table });
        let parts = Parts {
            identity,
            payload: &payload,
            tensors_json: &self.layout.tensors_json,
            tree_json: &tree_json,
            replicated: replicated.as_ref(),
            has_boxes: self.layout.has_boxes,
            meta,
        };
        let manifest = encode_judged(&parts, &taken.non_finite)?;
        let words = replicated.as_ref().map_or_else(|| NOTHING.into(), words);
        Ok(SlotDescription { manifest, chunks: payload.chunks, words })
    }
}

/// The pieces of the tensor with the packed values: its parts from `offset` on, then zeros up to `end`.
fn packed_pieces(parts: &[Tensor], mut offset: usize, end: usize, now: bool) -> Result<Vec<Piece>> {
    static ZEROS: LazyLock<Vec<u8>> = LazyLock::new(|| vec![0; 256 << 10]);
    let mut pieces = Vec::new();
    let mut parts = parts.iter();
    while offset < end {
        let (start, len) = match parts.next() {
            Some(Tensor { spec, memory: Memory::Contiguous(start), .. }) => {
                (*start, spec.bytes()? as usize)
            }
            Some(_) => {
                return Err(Error::Bug(
                    "the buffer of serialized Python values is not contiguous".into(),
                ));
            }
            None => (Address::read_only(ZEROS.as_ptr()), ZEROS.len().min(end - offset)),
        };
        let memory = crate::state::copy::Memory::Bytes(start);
        pieces.extend((len > 0).then_some(Piece { offset, len, memory, now, tag: None }));
        offset += len;
    }
    Ok(pieces)
}

fn unstorable(e: EncodeError) -> Error {
    Error::Unstorable { why: e.problem.to_string(), path: e.path }
}
