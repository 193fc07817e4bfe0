//! How agents learn what the ranks of a job have decided.

use tierkeep::{Target, persist::save::Level};
use tierkeep_proto::peer::{self as wire, reply::Answer, request::Ask};

use crate::{
    common::{Model, SIZES, wait},
    peers::{
        PATIENCE,
        world::{Job, World},
    },
};

/// The agents of ten thousand nodes listen to the leader's at the same time. A thread for each would leave
/// none for other requests.
#[test]
fn long_poll_returns_the_next_update_without_holding_a_thread() {
    // Real time: tokio does not run on the simulated clock.
    let world = World::new(&["a", "b"]);
    let job = Job::start(&world, &["a", "b"], 2, 1);
    let save = |step| {
        job.each(|ckpt| {
            let model = Model::at(ckpt.config().rank, &SIZES, step);
            wait(&model.save(ckpt, step).unwrap(), Level::Disk);
        });
    };
    job.each(|ckpt| assert!(ckpt.begin(&Target::Newest.strict()).unwrap().is_none()));
    save(1);
    let a = world.machine("a");
    let location = wire::Location {
        destination: a.destination().into_os_string().into_encoded_bytes(),
        uid: rustix::process::getuid().as_raw(),
        ..Default::default()
    };
    let attempt = job.ckpts[0].1.attempt().unwrap().attempt.dir();
    let listens = |known: &wire::Update| {
        let life = known.life.clone();
        let since = known.upto;
        let news = wire::News { attempt: attempt.clone(), life, since, wait_ms: 60_000 };
        let from = "c".into();
        let ask = Some(Ask::News(news));
        a.host.answer_now(wire::Request { from, location: Some(location.clone()), ask })
    };
    let update_of = |reply: wire::Reply| match reply.answer {
        Some(Answer::Update(update_of)) => update_of,
        other => panic!("{other:?}"),
    };
    let (reply, listener) = listens(&wire::Update::default());
    let mut known = update_of(reply);
    assert!(known.is_snapshot && listener.is_none(), "who knows nothing hears all at once");
    // What is still said about the first step comes at once too.
    let listener = (0..100).find_map(|_| {
        let (reply, listener) = listens(&known);
        known = update_of(reply);
        listener
    });
    let listener = listener.expect("nothing more is said about the first step");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let next = std::thread::scope(|scope| {
        scope.spawn(|| save(2));
        runtime.block_on(async { tokio::time::timeout(PATIENCE, listener.next()).await })
    });
    let next = update_of(next.expect("in time").expect("news"));
    assert!(!next.is_snapshot && !next.words.is_empty(), "{next:?}");
}
