//! Steps that should stay reach the disk of every node, although only the leader knows their metrics.

use tierkeep::{
    Target,
    checkpointer::Checkpointer,
    config::best::Mode,
    ids::{Id, Rank},
    persist::save::Level,
    restore::reader::Reader,
};

use crate::{
    common::{Model, SMALL, close, read_all, time::simulated_time, wait},
    peers::world::{Job, World},
};

#[test]
fn every_node_writes_the_best_and_the_long_term_checkpoints_to_disk() {
    let Some(_time) = simulated_time() else { return };
    let nodes = ["a", "b", "c"];
    let world = World::new(&nodes);
    let start = Id::random().unwrap();
    let open = |(rank, node): (u32, &str)| {
        let mut config = world.config(node, rank, 3, 0);
        (config.attempt_id, config.slots) = (Some(start), 3);
        (config.disk_every, config.keep_last, config.keep_every) = (2, Some(1), Some(10));
        (config.keep_best, config.metric) = (Some(1), Some("loss".into()));
        config.mode = Some(Mode::Min);
        (node.to_owned(), Checkpointer::open(config).unwrap())
    };
    let job = Job { ckpts: (0..).zip(nodes).map(open).collect() };
    job.each(|ckpt| {
        ckpt.begin(&Target::Newest.strict()).unwrap();
        for step in 1..=32 {
            let model = Model::at(ckpt.config().rank, &SMALL, step);
            let mut request = model.request(step);
            if ckpt.config().leads() {
                request.meta.metrics.insert("loss".into(), step.abs_diff(7) as f64);
            }
            // SAFETY: the memory is read only during the call.
            let save = unsafe { ckpt.save(request) }.unwrap();
            wait(&save, if step == 32 { Level::Disk } else { Level::Ram });
        }
        close(ckpt);
    });
    for (rank, node) in (0..).zip(nodes) {
        let reader = Reader::open(&world.machine(node).destination(), None).unwrap();
        let found = reader.steps().unwrap();
        for step in [7, 10, 20, 30, 32] {
            let info = found.iter().find(|info| info.key.step.0 == step);
            let info = info.unwrap_or_else(|| panic!("{node} lacks step {step}"));
            read_all(&reader.shard(&info.key, Rank(rank)).unwrap(), &SMALL).unwrap();
        }
    }
}
