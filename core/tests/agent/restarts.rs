//! RAM that outlives the trainer, and trainers that outlive the agent.

use crate::{
    agent::world::{Actor, Hosted, agent, trainer, trainer_with, until},
    common::{Places, files, settings},
};

fn sealed(places: &Places) -> usize {
    files(&places.destination()).iter().filter(|f| f.ends_with("CHECKPOINT.json")).count()
}

#[test]
fn agent_writes_the_checkpoint_to_disk_after_the_trainer_is_killed() {
    let places = Places::new();
    let _agent = agent(places.ram());
    let mut first = trainer(&places.destination(), places.ram(), 0, 1);
    first.receive("open");
    assert_eq!(first.ask("resume"), "0");
    assert_eq!(first.ask("save 1"), "ok");
    first.kill();
    until("step 1 is sealed on disk by the agent", || sealed(&places) == 1);
    let mut second = trainer(&places.destination(), places.ram(), 0, 1);
    second.receive("open");
    assert_eq!(second.ask("resume"), "1");
    assert_eq!(second.ask("save 2"), "ok");
    assert_eq!(second.ask("wait disk"), "true");
    assert_eq!(second.ask("close"), "");
}

#[test]
fn restarted_agent_finishes_the_saves_of_a_dead_trainer() {
    let places = Places::new();
    let first = agent(places.ram());
    let mut trainer = trainer(&places.destination(), places.ram(), 0, 1);
    trainer.receive("open");
    assert_eq!(trainer.ask("resume"), "0");
    assert_eq!(trainer.ask("save 1"), "ok");
    assert_eq!(trainer.ask("wait disk"), "true");
    // Both die with a step that may be in RAM alone.
    assert_eq!(trainer.ask("save 2"), "ok");
    first.kill();
    trainer.kill();
    for seal in files(&places.destination()).iter().filter(|f| f.ends_with("CHECKPOINT.json")) {
        if seal.starts_with("00000000000000000002") {
            std::fs::remove_file(places.destination().join(seal)).unwrap();
        }
    }
    let _second = agent(places.ram());
    until("step 2 is sealed by an agent that nobody has asked", || {
        let is = |f: &std::path::PathBuf| {
            f.starts_with("00000000000000000002") && f.ends_with("CHECKPOINT.json")
        };
        files(&places.destination()).iter().any(is)
    });
    let begun = std::time::Instant::now();
    let mut third = self::trainer(&places.destination(), places.ram(), 0, 1);
    third.receive("open");
    println!("opened after {:?}", begun.elapsed());
    assert_eq!(third.ask("resume"), "2");
    assert_eq!(third.ask("close"), "");
}

#[test]
fn forked_child_with_the_socket_does_not_keep_the_rank_locked() {
    let places = Places::new();
    let _agent = agent(places.ram());
    let mut first = trainer(&places.destination(), places.ram(), 0, 1);
    first.receive("open");
    assert_eq!(first.ask("resume"), "0");
    assert_eq!(first.ask("save 1"), "ok");
    let child: i32 = first.ask("fork").parse().unwrap();
    first.kill();
    let mut second = trainer(&places.destination(), places.ram(), 0, 1);
    second.receive("open");
    assert_eq!(second.ask("resume"), "1");
    assert_eq!(second.ask("close"), "");
    // SAFETY: a signal to a process of this test.
    unsafe { libc::kill(child, libc::SIGKILL) };
}

#[test]
fn second_trainer_for_a_rank_is_refused_with_the_pid_of_the_first() {
    let places = Places::new();
    let _agent = agent(places.ram());
    let first = trainer(&places.destination(), places.ram(), 0, 1);
    first.receive("open");
    let refused = trainer(&places.destination(), places.ram(), 0, 1).receive("refused");
    assert!(refused.contains(&format!("owned by live process {}", first.pid())), "{refused}");
}

#[test]
fn a_second_agent_of_one_directory_is_refused() {
    let places = Places::new();
    let _agent = agent(places.ram());
    let error = tierkeep::agent::server::AgentServer::open(crate::common::settings(places.ram()))
        .unwrap_err();
    assert!(error.to_string().contains("is owned by live process"), "{error}");
}

#[test]
fn trainer_reconnects_after_its_agent_is_killed_and_restarted() {
    let places = Places::new();
    let first = agent(places.ram());
    let mut trainer = trainer(&places.destination(), places.ram(), 0, 1);
    trainer.receive("open");
    assert_eq!(trainer.ask("resume"), "0");
    for step in 1..=3 {
        assert_eq!(trainer.ask(&format!("save {step}")), "ok");
    }
    assert_eq!(trainer.ask("wait disk"), "true");
    first.kill();
    let second = agent(places.ram());
    for step in 4..=6 {
        assert_eq!(trainer.ask(&format!("save {step}")), "ok");
    }
    assert_eq!(trainer.ask("wait disk"), "true");
    let logged = trainer.ask("events");
    assert!(
        logged.contains("agent_away: the agent went away") && logged.contains("agent_back"),
        "{logged}"
    );
    second.kill();
    // A save that begins while there is none waits, and is told nothing that is not so.
    trainer.send_line("save 7");
    std::thread::sleep(std::time::Duration::from_millis(300));
    let _third = agent(places.ram());
    assert_eq!(trainer.receive("save"), "ok");
    assert_eq!(trainer.ask("wait disk"), "true");
    assert_eq!(trainer.ask("close"), "");
    assert_eq!(sealed(&places), 2);
}

#[test]
fn restarted_agent_does_not_warn_about_an_already_committed_step() {
    let places = Places::new();
    let first = agent(places.ram());
    // A lone rank records no decisions, so its new agent would seal the step again.
    let start = |rank: u32| {
        let more = [
            ("TIERKEEP_TEST_RANK", rank),
            ("TIERKEEP_TEST_WORLD", 2),
            ("TIERKEEP_TEST_DISK_EVERY", 2),
            ("TIERKEEP_TEST_KEEP_EVERY", 2),
        ];
        let more = more.map(|(name, value)| (name, value.to_string()));
        trainer_with(&places.destination(), places.ram(), &more)
    };
    let mut ranks = [start(0), start(1)];
    let mut all = |line: &str, answer: &str| {
        ranks.iter_mut().for_each(|rank| rank.send_line(line));
        let word = line.split(' ').next().unwrap();
        ranks.iter().for_each(|rank| assert_eq!(rank.receive(word), answer));
    };
    all("resume", "0");
    let mut save = |step: u64, level: &str| {
        all(&format!("save {step}"), "ok");
        all(&format!("wait {level}"), "true");
    };
    save(2, "disk");
    save(3, "ram");
    first.kill();
    let _second = agent(places.ram());
    save(4, "disk"); // It takes the slot of step 2.
    save(6, "disk");
    let logged = ranks[0].ask("events");
    assert!(!logged.contains("not_kept"), "{logged}");
    assert_eq!(sealed(&places), 3);
}

#[test]
fn agent_upgrade_during_a_write_loses_no_checkpoint() {
    let places = Places::new();
    let first = Hosted::new(settings(places.ram()));
    let start = |rank| {
        let actor = trainer(&places.destination(), places.ram(), rank, 2);
        actor.receive("open");
        actor
    };
    let mut ranks: Vec<Actor> = (0..2).map(start).collect();
    ranks.iter_mut().for_each(|rank| rank.send_line("resume"));
    ranks.iter().for_each(|rank| assert_eq!(rank.receive("resume"), "0"));
    ranks.iter_mut().for_each(|rank| rank.send_line("save 1 192"));
    ranks.iter().for_each(|rank| assert_eq!(rank.receive("save"), "ok"));
    until("bytes are on their way to disk", || {
        first.host.ranks().iter().any(|rank| rank.carrying == Some(1))
    });
    drop(first);
    let there = sealed(&places);
    let _second = Hosted::new(settings(places.ram()));
    ranks.iter_mut().for_each(|rank| rank.send_line("wait disk"));
    ranks.iter().for_each(|rank| assert_eq!(rank.receive("wait"), "true"));
    for rank in &mut ranks {
        let logged = rank.ask("events");
        let expected = logged.split(" | ").all(|e| e.is_empty() || e.starts_with("agent_"));
        assert!(expected, "{logged}");
        rank.send_line("close");
    }
    ranks.iter().for_each(|rank| assert_eq!(rank.receive("close"), ""));
    assert_eq!(there, 0, "it was upgraded too late to say anything");
}
