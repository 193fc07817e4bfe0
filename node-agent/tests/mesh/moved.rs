//! An agent that is lost during a call, or restarts at another address, as a pod that is replaced does.

use std::{collections::BTreeMap, net::TcpListener, sync::mpsc, time::Duration};

use tierkeep::{
    cluster::{Chunks, Network},
    tier::{Tier as _, disk::DiskTier},
};
use tierkeep_agent::cluster::{Cluster, Key, Settings};
use tierkeep_proto::peer::{self as wire, reply::Answer, request::Ask};

use crate::mesh::world::{Agent, PATIENCE};

/// An agent named "b" that accepts connections and never answers, as a node that has just been lost does.
fn silent_agent(a: &Agent) -> (TcpListener, Cluster, tokio::runtime::Runtime) {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let at = silent.local_addr().unwrap();
    let settings = Settings {
        name: "b".into(),
        cluster: "test".into(),
        key: Key::new(b"key"),
        listen: at,
        advertise: at,
        seeds: vec![a.at.to_string()],
        labels: BTreeMap::new(),
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let first = runtime.block_on(Cluster::join(settings, BTreeMap::new())).unwrap();
    a.sees(&["a", "b"]);
    (silent, first, runtime)
}

fn ask_b(a: &Agent) -> mpsc::Receiver<tierkeep::Result<wire::Reply>> {
    let (sender, answer) = mpsc::channel();
    let mesh = a.mesh.clone();
    std::thread::spawn(move || {
        let location = wire::Location { destination: b"/nowhere/run".into(), ..Default::default() };
        let ask = Some(Ask::WhoLeads(wire::WhoLeads {}));
        let request = wire::Request { from: "a".into(), location: Some(location), ask };
        let _ = sender.send(mesh.ask("b", request, Duration::from_secs(600)));
    });
    answer
}

#[test]
fn request_in_flight_follows_an_agent_that_restarts_at_a_new_address() {
    let a = Agent::start("a", &[], None);
    let (_silent, first, runtime) = silent_agent(&a);
    let answer = ask_b(&a);
    assert!(answer.recv_timeout(Duration::from_millis(500)).is_err(), "who answered?");
    drop((first, runtime));
    let b = Agent::start("b", &[a.at], None);
    let reply = answer.recv_timeout(PATIENCE).expect("it is asked at its new address").unwrap();
    assert!(matches!(reply.answer, Some(Answer::Failure(_) | Answer::Led(_))), "{reply:?}");
    drop(b);
}

#[test]
fn calls_to_a_lost_agent_end_because_it_is_lost_and_not_by_their_time_limits() {
    let a = Agent::start("a", &[], None);
    let (silent, b, runtime) = silent_agent(&a);
    let answer = ask_b(&a);
    let _asking = silent.accept().unwrap();
    let mesh = a.mesh.clone();
    std::fs::write(a.ram.path().join("shard"), [0; 1000]).unwrap();
    let shard = DiskTier::reader(a.ram.path()).open("shard").unwrap();
    let transfer =
        std::thread::spawn(move || mesh.push("b", &[0; 16], &*shard, &Chunks::new([0], 1000)));
    let _sending = silent.accept().unwrap();
    drop((b, runtime));
    for error in [answer.recv().unwrap().unwrap_err(), transfer.join().unwrap().unwrap_err()] {
        assert!(error.chain().contains("not a live member"), "{}", error.chain());
    }
}
