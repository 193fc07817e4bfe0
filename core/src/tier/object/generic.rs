//! Stores that are used through `object_store` alone: those of Google and Azure, and test doubles.
//!
//! Each part is collected in memory before it is sent. These protocols do not use the CRC-32 of the save, so
//! `checked.rs` adds the checksum that each one takes.

use std::{fmt, sync::Arc};

use async_trait::async_trait;
use object_store::{
    ObjectStore, ObjectStoreExt, PutPayload,
    multipart::{MultipartStore, PartId},
    path::Path,
};

use super::{
    checksums::{Accepted, Checksums, Digest},
    requests::{Body, Failure, Part, Stat, StoreProtocol, Tag, Unfinished, UploadedPart},
};

/// A store that is used through the library.
pub(super) struct Library<S> {
    store: Arc<S>,
    checksums: Accepted,
}

impl<S> Library<S> {
    pub(super) fn new(store: Arc<S>) -> Self {
        // The HTTP client computes what the protocol has.
        Self { store, checksums: Accepted::only(Checksums::Parts) }
    }
}

impl<S: fmt::Display> fmt::Debug for Library<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.store.fmt(f)
    }
}

async fn collected(mut body: Body) -> Result<PutPayload, Failure> {
    let mut blocks = Vec::new();
    while let Some(block) = body.blocks.recv().await {
        blocks.push(block.map_err(|e| Failure::NoAnswer(e.to_string()))?);
    }
    let payload = PutPayload::from_iter(blocks);
    if payload.content_length() as u64 != body.len {
        return Err(Failure::NoAnswer("the data to upload ended before its expected size".into()));
    }
    Ok(payload)
}

#[async_trait]
impl<S: ObjectStore + MultipartStore + fmt::Display> StoreProtocol for Library<S> {
    fn checksums(&self) -> &Accepted {
        &self.checksums
    }

    fn collects(&self) -> bool {
        true
    }

    async fn put(&self, to: &Path, body: Body, _digest: Digest) -> Result<(), Failure> {
        let payload = collected(body).await?;
        self.store.put(to, payload).await.map(drop).map_err(Failure::from)
    }

    async fn begin(&self, to: &Path, _checksums: Checksums) -> Result<String, Failure> {
        Ok(self.store.create_multipart(to).await?)
    }

    async fn part(
        &self,
        to: &Path,
        id: &str,
        index: u32,
        body: Body,
        _digest: Digest,
    ) -> Result<Tag, Failure> {
        let payload = collected(body).await?;
        let part = self.store.put_part(to, &id.to_owned(), index as usize, payload).await?;
        Ok(Tag(part.content_id))
    }

    async fn complete(
        &self,
        to: &Path,
        id: &str,
        parts: Vec<Part>,
        _crc: u32,
        _checksums: Checksums,
    ) -> Result<(), Failure> {
        let parts = parts.into_iter().map(|part| PartId { content_id: part.tag.0 }).collect();
        self.store
            .complete_multipart(to, &id.to_owned(), parts)
            .await
            .map(drop)
            .map_err(Failure::from)
    }

    async fn stat(&self, at: &Path) -> Result<Option<Stat>, Failure> {
        match self.store.head(at).await {
            Ok(meta) => Ok(Some(Stat { len: meta.size, crc32: None })),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(e) => Err(e.into()),
        }
    }

    async fn unfinished(&self, _below: &Path) -> Result<Option<Vec<Unfinished>>, Failure> {
        Ok(None)
    }

    async fn parts(&self, _to: &Path, _id: &str) -> Result<Vec<UploadedPart>, Failure> {
        Ok(Vec::new())
    }

    async fn abort(&self, to: &Path, id: &str) -> Result<(), Failure> {
        self.store.abort_multipart(to, &id.to_owned()).await.map_err(Failure::from)
    }
}
