//! Readers outside the job, with and without an agent.

use std::{
    fs,
    path::{Path, PathBuf},
};

use tierkeep::{
    agent::client::reader::Access,
    catalog::resume_point::ResumeRequest,
    config::retention::Policy,
    ids::Step,
    persist::save::Level,
    restore::reader::Purpose,
    restore::reader::Reader,
    restore::{copy::copy_out, gc},
};

use crate::{
    common::{self, time::simulated_time},
    peers::{
        late_nodes::{NODES, disconnect, trained},
        world::{Job, World},
    },
};

pub(super) fn access(world: &World, node: &str) -> Access {
    let config = world.config(node, 0, 1, 0);
    Access::of(&config, config.agent.clone().map(Into::into))
}

pub(super) fn open(world: &World, node: &str) -> Reader {
    let reader = access(world, node).open(&world.machine(node).destination(), &Default::default());
    reader.unwrap().refreshed().unwrap()
}

#[test]
fn copying_a_checkpoint_from_other_nodes_survives_a_node_loss() {
    let Some(_time) = simulated_time() else { return };
    let world = trained(1);
    let to = tempfile::tempdir().unwrap();
    world.begin("z");
    let (reader, (key, savers, _)) =
        open(&world, "z").choose_now(&Default::default(), Purpose::Resume).unwrap();
    let cut = |_| world.cut.lock().unwrap().extend([("z".into(), "a".into())]);
    let copied =
        copy_out(&reader, &key, &savers, &to.path().join("run"), None, &Default::default(), &cut);
    assert_eq!((key.step, copied.unwrap().written.len()), (Step(2), 3));
}

#[test]
fn older_step_is_not_deleted_or_read_by_default_while_the_newest_is_unreachable() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    for (step, nodes) in [(1, ["a", "b"]), (2, ["a", "c"])] {
        let job = Job::start(&world, &nodes, 2, 0);
        assert_eq!(job.resume(), step - 1);
        job.train_large([step], Level::Disk);
    }
    disconnect(&world, &["c"]);
    let reader = open(&world, "a");
    let mut request = ResumeRequest::default();
    let error = reader.choose(&request).unwrap_err().chain();
    assert!(error.contains("no answer from c") && error.contains("--step 1"), "{error}");
    assert_eq!(reader.latest_step().unwrap(), Some(Step(2)));
    request.step = Some(Step(1));
    assert_eq!(reader.choose(&request).unwrap().1, [0, 1]);
    let policy =
        Policy { keep_last: 1, every: 1, keep_every: None, keep_hours: None, abandoned: false };
    assert!(gc::plan(&reader, &policy).unwrap().victims.is_empty());
}

#[test]
fn single_node_reader_explains_how_to_get_shards_from_other_nodes() {
    let Some(_time) = simulated_time() else { return };
    let world = trained(1);
    let copy = tempfile::tempdir().unwrap();
    let no_ram = tempfile::tempdir().unwrap();
    let request = ResumeRequest { step: Some(Step(2)), ..Default::default() };
    let choose = |run: &Path| Reader::open(run, Some(no_ram.path())).unwrap().choose(&request);
    let own = world.machine("a").destination();
    let error = choose(&own).unwrap_err().chain();
    assert!(error.contains("the other shards are on"), "{error}");
    // The agents still create and delete other files.
    let dirs = ["attempts".into(), format!("{:020}", 2)];
    let is_needed = |file: &PathBuf| dirs.iter().any(|dir: &String| file.starts_with(dir));
    for run in NODES.map(|node| world.machine(node).destination()) {
        for file in common::files(&run).into_iter().filter(is_needed) {
            let to = copy.path().join(&file);
            fs::create_dir_all(to.parent().unwrap()).unwrap();
            if !to.exists() {
                fs::copy(run.join(file), to).unwrap();
            }
        }
    }
    assert_eq!(choose(copy.path()).unwrap().1, [0, 1, 2]);
}
