//! A real job in this process. Its state is one tensor that is cut over its ranks, so a job with other
//! ranks has to cut it anew.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tierkeep::{
    Checkpointer, Config, Level, Named, Reader, Save, SaveRequest, State, Target,
    restore::{fill::ShardRestore, parts::Wanted, shard::ShardReader},
    state::{
        Memory, Tensor, TensorSpec,
        dtype::Dtype,
        region::{Region, box_name, name_of_all},
        strided::Address,
        value::{GlobalTensor, Lib, TensorRef, Value},
    },
    testing::contract::pattern,
};

use crate::{
    common::{Model, Places, close, wait},
    model::reference::{Run, Settings},
};

const BYTES: u64 = 6_000;

pub(crate) struct Job<'a> {
    places: &'a Places,
    ranks: Vec<Checkpointer>,
}

/// A rank's part of the tensor, and the bytes that it has there.
fn part(config: &Config, content: u64) -> (Region, Vec<u8>) {
    let len = BYTES / u64::from(config.world);
    let offset = len * u64::from(config.rank);
    let bytes = pattern(BYTES as usize, content)[offset as usize..][..len as usize].to_vec();
    (Region { offset: vec![offset], shape: vec![len] }, bytes)
}

fn save(ckpt: &Checkpointer, step: u64, content: u64) -> Save {
    let (region, bytes) = part(ckpt.config(), content);
    let global = Some(Arc::new(GlobalTensor { dtype: Dtype::U8, shape: vec![BYTES] }));
    let leaf = TensorRef { name: name_of_all("w").into(), lib: Lib::Numpy, param: false, global };
    let spec = Arc::new(TensorSpec {
        name: box_name("w", &region.offset).into(),
        dtype: Dtype::U8,
        shape: region.shape,
        part_of: Some((vec![BYTES], region.offset)),
        held_by: vec![ckpt.config().rank],
    });
    let memory = Memory::Contiguous(Address::read_only(bytes.as_ptr()));
    let state = State {
        tree: Value::Dict(vec![(Value::Str("w".into()), Value::Tensor(leaf))]),
        tensors: vec![Tensor { spec, memory, late: false }],
    };
    // SAFETY: the save copies `bytes` before it returns.
    unsafe { ckpt.save(SaveRequest { state, ..Model::new(0, &[]).request(step) }) }.unwrap()
}

fn has_content(found: ShardReader, config: &Config, content: u64) -> bool {
    let (region, saved) = part(config, content);
    let mut read = vec![0; saved.len()];
    let wanted = Wanted {
        name: name_of_all("w"),
        rank: None,
        dtype: Dtype::U8,
        shape: vec![BYTES],
        region,
        start: Address::new(read.as_mut_ptr()),
        strides: vec![1],
    };
    // SAFETY: `read` has the bytes of the region.
    unsafe { ShardRestore::of(found).fill_parts(&[wanted], None) }.unwrap();
    read == saved
}

impl<'a> Job<'a> {
    /// Starts all ranks, and checks that each restores what the model says.
    pub(crate) fn start(places: &'a Places, run: &Run, rollback: Option<u64>) -> Self {
        let Settings { ranks, disk_every, keep_last, keep_every } = run.settings;
        let options =
            &rollback.map_or(Target::Newest, |step| Target::Rollback(Named::step(step))).strict();
        let begin = |rank| {
            let config = places.config_of(rank, ranks);
            let config = Config {
                agent: None,
                disk_every,
                keep_last: Some(keep_last),
                keep_every: keep_every.or(Some(0)),
                ..config
            };
            let ckpt = Checkpointer::open(config).unwrap();
            let found = ckpt.begin(options).unwrap();
            assert_eq!(found.as_ref().map(|it| it.step().0), run.newest().map(|(step, _)| step));
            if let Some((found, (step, content))) = found.zip(run.newest()) {
                assert!(has_content(found, ckpt.config(), content), "step {step} has other bytes");
            }
            ckpt
        };
        let ranks = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..ranks).map(|rank| scope.spawn(move || begin(rank))).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        Self { places, ranks }
    }

    pub(crate) fn save(&self, step: u64, content: u64) {
        let is_due = step.is_multiple_of(self.ranks[0].config().disk_every);
        let saves: Vec<Save> = self.ranks.iter().map(|ckpt| save(ckpt, step, content)).collect();
        saves.iter().for_each(|save| wait(save, if is_due { Level::Disk } else { Level::Ram }));
    }

    /// Begins a checkpoint that never becomes complete. A rank alone cannot.
    pub(crate) fn save_on_first_rank(&self, run: &Run, content: u64) {
        if let [first, _, ..] = &*self.ranks {
            save(first, run.newest().map_or(1, |(step, _)| step + 1), content);
        }
    }

    pub(crate) fn pin(&self, step: u64, pinned: bool) {
        self.ranks[0].pin(step, pinned).unwrap();
    }

    pub(crate) fn close(&self) {
        std::thread::scope(|scope| {
            for ckpt in &self.ranks {
                scope.spawn(|| close(ckpt));
            }
        });
    }

    /// Waits until the disk has the model's checkpoints and no others, because seals and deletions happen
    /// in the background.
    pub(crate) fn comes_to(&self, run: &Run) {
        let reader = Reader::open(&self.places.destination(), Some(self.places.ram())).unwrap();
        let begun = Instant::now();
        loop {
            let steps = reader.steps().unwrap();
            let on_disk = steps.iter().filter(|info| info.sealed && info.in_lineage);
            let on_disk: Vec<u64> = on_disk.map(|info| info.key.step.0).collect();
            if on_disk == run.on_disk() {
                return;
            }
            assert!(begun.elapsed() < Duration::from_secs(20), "{on_disk:?} on disk, {run:?}");
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}
