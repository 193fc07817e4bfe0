//! `tierkeep agent` as a process, and what SIGTERM makes of it.

use std::{
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::Duration,
};

use crate::common::{Place, model, save};
use rustix::{
    fs::{CWD, RenameFlags, renameat_with},
    process::{Pid, Signal, kill_process},
};
use tierkeep::{Target, checkpointer::Checkpointer, config::Config, persist::save::Level};

/// One that is ended by SIGTERM; what it said.
fn ends(agent: Child) -> String {
    kill_process(Pid::from_child(&agent), Signal::TERM).unwrap();
    let output = agent.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

fn agent(place: &Place, args: &[&str]) -> (Child, PathBuf) {
    let socket = place.ram().join("agent.sock");
    let mut command = Command::new(env!("CARGO_BIN_EXE_tierkeep"));
    command.args(["agent", "--ram-dir"]).arg(place.ram()).arg("--socket").arg(&socket).args(args);
    // Nothing of the machine's own settings.
    command.env("TIERKEEP_AGENT_CONFIG", "/dev/null").stderr(Stdio::piped());
    (command.spawn().unwrap(), socket)
}

/// A trainer whose steps are not due for disk; it waits for an agent that is starting.
fn trainer(place: &Place, socket: PathBuf) -> Checkpointer {
    let mut config = Config::new(&place.run()).unwrap();
    config.ram_root = place.ram().into();
    config.agent = Some(socket);
    config.disk_every = 1_000_000;
    let trainer = Checkpointer::open(config).unwrap();
    trainer.begin(&Target::Newest.strict()).unwrap();
    trainer
}

fn saves(trainer: &Checkpointer, step: u64) {
    let save = save(trainer, step, &model(0, step));
    assert!(save.poll(Level::Ram, false, Duration::from_secs(30)).unwrap());
}

#[test]
fn agent_flushes_ram_to_disk_on_host_shutdown_but_not_on_upgrade() {
    let place = Place::new();
    let seal = |step: u64| {
        let listed = std::fs::read_dir(place.run().join(format!("{step:020}")));
        let attempts = listed.into_iter().flatten().flatten();
        attempts.filter(|attempt| attempt.path().join("CHECKPOINT.json").exists()).count()
    };
    let (first, socket) = agent(&place, &[]);
    let trainer = trainer(&place, socket);
    saves(&trainer, 7);
    let log = ends(first);
    assert!(log.contains("stopped; checkpoints in RAM stay for the next agent"), "{log}");
    assert_eq!(seal(7), 0);

    let (second, _) = agent(&place, &["--drain-on-sigterm", "20s"]);
    saves(&trainer, 8);
    let log = ends(second);
    assert!(log.contains("writing steps that are only in RAM to disk, for at most 20s"), "{log}");
    let line =
        format!("rank 0 of {}: no checkpoint is left to write to disk", place.run().display());
    assert!(log.contains(&line), "{log}");
    assert_eq!(seal(8), 1);

    // A host whose disk is gone: it says what is lost, in time.
    let (third, _) = agent(&place, &["--drain-on-sigterm", "1s"]);
    saves(&trainer, 9);
    let moved = place.root().join("moved");
    std::fs::File::create(&moved).unwrap();
    // At one moment: nobody makes a directory where there is none in between.
    renameat_with(CWD, &moved, CWD, place.run(), RenameFlags::EXCHANGE).unwrap();
    let log = ends(third);
    let line = format!("rank 0 of {}: step 9 is in RAM only", place.run().display());
    assert!(log.contains(&line), "{log}");
}
