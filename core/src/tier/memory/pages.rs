//! Allocates the pages of a file, so that a later store cannot find its file system full.

use std::{fs::File, io, ops::Range, os::unix::fs::FileExt, path::Path};

use rustix::{
    fs::{FallocateFlags, fallocate},
    io::Errno,
};

use crate::{
    error::{Context, Error, Result},
    util::{huge_pages, size::human},
};

/// Bytes to allocate or map in one system call, which takes some tens of milliseconds.
pub(super) const PIECE_BYTES: u64 = 256 << 20;

/// What a range of a file contains.
#[derive(Clone, Copy)]
pub(super) enum Content {
    /// Nothing that is needed, and no other thread uses the file.
    Unused,
    /// Possibly a checkpoint, and the file may shrink meanwhile. Neither bytes nor length may be changed.
    Live,
}

/// Allocates a range inside the file. Calls `before_piece` with the offset of each piece.
///
/// # Errors
/// [`Error::Budget`] if the file system is full, or the error of `before_piece`.
pub(super) fn allocate(
    file: &File,
    path: &Path,
    range: Range<u64>,
    content: Content,
    before_piece: &dyn Fn(u64) -> Result<()>,
) -> Result<()> {
    let mut has_huge_pages = true;
    for start in range.clone().step_by(PIECE_BYTES as usize) {
        before_piece(start)?;
        let piece = start..range.end.min(start + PIECE_BYTES);
        has_huge_pages = has_huge_pages && huge_pages::allocate(file, piece.clone());
        match allocate_piece(file, piece, content) {
            Err(e) if e.kind() == io::ErrorKind::StorageFull => {
                let len = human(range.end);
                let path = path.display();
                let sum = format!("no room for {len} in {path}: the file system is full");
                return Err(Error::Budget { sum });
            }
            other => other.at("allocate", path)?,
        }
    }
    Ok(())
}

/// gVisor and NFS 4.2 have `fallocate` only without flags. Older NFS does not have it at all.
fn allocate_piece(file: &File, piece: Range<u64>, content: Content) -> io::Result<()> {
    let flags = match content {
        Content::Unused => FallocateFlags::empty(),
        Content::Live => FallocateFlags::KEEP_SIZE,
    };
    match fallocate(file, flags, piece.start, piece.end - piece.start) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::PERM) => match content {
            Content::Unused => write_zeros(file, piece),
            Content::Live => Ok(()),
        },
        other => Ok(other?),
    }
}

fn write_zeros(file: &File, range: Range<u64>) -> io::Result<()> {
    let zeros = vec![0; 256 << 10];
    let write = |at| file.write_all_at(&zeros[..zeros.len().min((range.end - at) as usize)], at);
    range.clone().step_by(zeros.len()).try_for_each(write)?;
    file.sync_data() // A file server reports only now that it is full.
}

/// The error for a caller that `is_open` no longer.
pub(super) fn check_open(is_open: bool) -> Result<()> {
    is_open
        .then_some(())
        .ok_or_else(|| Error::Fenced { why: "this Checkpointer was closed".into() })
}
