//! The agent that a job starts for itself answers only for that job's run.

use std::{fs, os::unix::ffi::OsStrExt, path::Path};

use serde_json::json;
use tierkeep::agent::server::AgentServer;
use tierkeep_proto::{
    peer::{self as wire, reply::Answer, request::Ask},
    trainer::Tier,
};

use crate::common::settings;

const RECORD: &str = "attempts/00000001.json";

fn query(query: &serde_json::Value) -> Ask {
    Ask::Query(query.to_string())
}

fn reads(name: &str) -> [Ask; 2] {
    let tier = Tier::Disk.into();
    [
        Ask::Open(wire::Open { tier, name: name.into(), chunk_bytes: 16 << 20 }),
        Ask::Look(wire::Look { tier, files: vec![name.into()], ..Default::default() }),
    ]
}

#[test]
fn job_agent_serves_peers_and_readers_only_its_own_run() {
    let disk = tempfile::tempdir().unwrap();
    let ram = tierkeep::testing::folders::ram();
    let [own, other, nested, link] =
        ["gpt", "other/gpt", "gpt/nested", "link"].map(|name| disk.path().join(name));
    for run in [&own, &other, &nested] {
        fs::create_dir_all(run.join("attempts")).unwrap();
        fs::write(run.join(RECORD), "{}").unwrap();
    }
    std::os::unix::fs::symlink(&own, &link).unwrap();
    let (agent, _listener) = AgentServer::open_for_job(settings(ram.path()), &own).unwrap();
    for from in ["n1", "(a reader)"] {
        let answer = |run: &Path, ask: Ask| {
            let destination = run.as_os_str().as_bytes().into();
            let uid = rustix::process::geteuid().as_raw();
            let location = wire::Location { destination, uid, ..Default::default() };
            let request =
                wire::Request { from: from.into(), location: Some(location), ask: Some(ask) };
            agent.answer(request).answer.unwrap()
        };
        let assert_refused = |run: &Path, ask: Ask| {
            let text = format!("{:?}", answer(run, ask.clone()));
            assert!(text.contains("does not serve"), "{ask:?} for {run:?}: {text}");
        };
        let removal = json!({"removal": {"attempts": [], "unix_ms": 0}, "is_late": false});
        let others = [
            Ask::TakeInventory(Default::default()),
            Ask::Records(Default::default()),
            Ask::Offer(Default::default()),
            Ask::Release(Default::default()),
            Ask::Decide(Default::default()),
            Ask::Batch(Default::default()),
            Ask::Relay(Default::default()),
            query(&json!({"Remove": removal})),
        ];
        for ask in reads(RECORD).into_iter().chain(others) {
            assert_refused(&other, ask.clone());
            assert_refused(&nested, ask);
        }
        for ask in reads(&format!("nested/{RECORD}")) {
            assert_refused(&own, ask);
        }
        for (run, ask) in [&own, &link].into_iter().zip(reads(RECORD)) {
            let answer = answer(run, ask);
            assert!(matches!(answer, Answer::Opened(_) | Answer::Seen(_)), "{answer:?}");
        }
        for run in [&own, &other] {
            let list = query(&json!({"Runs": {"scope": "All", "named": run}}));
            let Answer::Json(runs) = answer(Path::new("/all"), list) else { panic!("no list") };
            assert_eq!(runs.contains("gpt"), *run == own);
        }
    }
    assert!(other.join(RECORD).exists() && nested.join(RECORD).exists());
    agent.end();
}
