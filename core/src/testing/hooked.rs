//! A tier that runs code of the test before or after its operations. The code can make an operation wait
//! or fail.

use std::{fmt, sync::Arc};

use crate::{
    error::Result,
    format::paths::CheckpointKey,
    ids::Rank,
    tier::{CheckedShards, Created, Entry, Payload, Receipt, Source, Tier, TierKind},
};

/// An operation of a tier that a hook can see. `sweep` is not among them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    Put,
    Create,
    Open,
    List,
    Confirm,
    Delete,
    Repair,
    Retire,
}

/// One call of an operation.
#[derive(Clone, Copy, Debug)]
pub struct Call<'a> {
    /// The kind of the tier.
    pub kind: TierKind,
    /// The operation.
    pub op: Op,
    /// The file or directory that the operation is for.
    pub name: &'a str,
}

type Hook = Box<dyn Fn(Call<'_>) -> Result<()> + Send + Sync>;

/// A tier with hooks.
pub struct Hooked {
    inner: Arc<dyn Tier>,
    before: Hook,
    after: Hook,
}

impl fmt::Debug for Hooked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hooked").field("inner", &self.inner).finish_non_exhaustive()
    }
}

impl Hooked {
    /// Runs `before` before each operation. If it returns an error, the operation returns that error and
    /// does nothing.
    pub fn before(
        inner: Arc<dyn Tier>,
        before: impl Fn(Call<'_>) -> Result<()> + Send + Sync + 'static,
    ) -> Self {
        Self { inner, before: Box::new(before), after: Box::new(|_| Ok(())) }
    }

    /// Runs `after` after each operation that has succeeded. If it returns an error, the operation
    /// returns that error.
    pub fn after(
        inner: Arc<dyn Tier>,
        after: impl Fn(Call<'_>) -> Result<()> + Send + Sync + 'static,
    ) -> Self {
        Self { inner, before: Box::new(|_| Ok(())), after: Box::new(after) }
    }

    fn around<T>(&self, op: Op, name: &str, operation: impl FnOnce() -> Result<T>) -> Result<T> {
        let call = Call { kind: self.inner.kind(), op, name };
        (self.before)(call)?;
        let done = operation()?;
        (self.after)(call)?;
        Ok(done)
    }
}

#[deny(clippy::missing_trait_methods)]
impl Tier for Hooked {
    fn kind(&self) -> TierKind {
        self.inner.kind()
    }
    fn set_shared(&self) {
        self.inner.set_shared();
    }
    fn is_shared(&self) -> bool {
        self.inner.is_shared()
    }
    fn address(&self) -> String {
        self.inner.address()
    }
    fn put(&self, name: &str, payload: &dyn Payload) -> Result<Receipt> {
        self.around(Op::Put, name, || self.inner.put(name, payload))
    }
    fn create(&self, name: &str, bytes: &[u8]) -> Result<Created> {
        self.around(Op::Create, name, || self.inner.create(name, bytes))
    }
    fn create_unsynced(&self, name: &str, bytes: &[u8]) -> Result<Created> {
        self.create(name, bytes)
    }
    fn open(&self, name: &str) -> Result<Box<dyn Source>> {
        self.around(Op::Open, name, || self.inner.open(name))
    }
    fn list(&self, dir: &str) -> Result<Vec<Entry>> {
        self.around(Op::List, dir, || self.inner.list(dir))
    }
    fn check_shards(&self, key: &CheckpointKey, ranks: &[Rank]) -> Result<Option<CheckedShards>> {
        self.inner.check_shards(key, ranks)
    }
    fn list_flat(&self, dir: &str, max: usize) -> Result<Option<Vec<(String, u64)>>> {
        self.around(Op::List, dir, || self.inner.list_flat(dir, max))
    }
    fn confirm(&self, dir: &str) -> Result<()> {
        self.around(Op::Confirm, dir, || self.inner.confirm(dir))
    }
    fn delete(&self, name: &str) -> Result<()> {
        self.around(Op::Delete, name, || self.inner.delete(name))
    }
    fn delete_all(&self, names: &[String]) -> Result<()> {
        names.iter().try_for_each(|name| self.delete(name))
    }
    fn repair(&self, name: &str, offset: u64, bytes: &[u8]) -> Result<()> {
        self.around(Op::Repair, name, || self.inner.repair(name, offset, bytes))
    }
    fn retire(&self, name: &str) -> Result<()> {
        self.around(Op::Retire, name, || self.inner.retire(name))
    }
    fn sweep(&self, stays: &dyn Fn(&str) -> bool) -> Result<usize> {
        self.inner.sweep(stays)
    }
}
