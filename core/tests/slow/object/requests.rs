//! Which rank asks the bucket for what, and what waits for the answer.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use tierkeep::{
    Reader, Target,
    catalog::{availability::Availability, resume_point::ResumeRequest},
    checkpointer::Checkpointer,
    config::Config,
    format::paths::{SEAL, TOMBSTONE},
    ids::{Rank, Step},
    persist::save::Level,
    testing::hooked::{Call, Hooked, Op},
    tier::{Tier, TierKind},
};

use crate::{
    common::{Places, SMALL, close, resume, wait},
    slow::object::{
        jobs::{config, save, steps, until},
        open,
        proxy::{Behavior, Proxy},
        servers::{self, Place},
    },
};

/// A rank that runs `hook` before each call to the bucket.
fn hooked(config: Config, hook: impl Fn(Call<'_>) + Clone + Send + Sync + 'static) -> Checkpointer {
    let hook = move |call: Call<'_>| {
        if call.kind == TierKind::Object {
            hook(call);
        }
        Ok(())
    };
    let config = Config { agent: None, ..config };
    Checkpointer::open_wrapped(config, &|tier| Arc::new(Hooked::before(tier, hook.clone())))
        .unwrap()
}

type Calls = Arc<Mutex<Vec<(Op, String)>>>;

/// Three ranks, and the calls of the last one.
fn job(places: &Places, place: &Place) -> ([Checkpointer; 3], Calls) {
    let calls = Calls::default();
    let ranks = [0, 1, 2].map(|rank| {
        let calls = if rank == 2 { calls.clone() } else { Calls::default() };
        let config = Config { bucket: config(places, place).bucket, ..places.config_of(rank, 3) };
        hooked(config, move |call| calls.lock().unwrap().push((call.op, call.name.into())))
    });
    (ranks, calls)
}

/// Resumes on an empty machine and saves `step`. Returns the last rank's calls for each of the two.
fn resume_and_save(place: &Place, step: u64) -> [Vec<(Op, String)>; 2] {
    let places = Places::new();
    let (ranks, calls) = job(&places, place);
    ranks.iter().for_each(|rank| assert_eq!(resume(rank, &SMALL).unwrap(), step - 1));
    let resumed = std::mem::take(&mut *calls.lock().unwrap());
    let saves = ranks.each_ref().map(|rank| save(rank, &SMALL, step));
    saves.iter().for_each(|save| wait(save, Level::Object));
    ranks.iter().rev().for_each(close);
    [resumed, std::mem::take(&mut *calls.lock().unwrap())]
}

#[test]
fn only_rank_0_lists_the_bucket_and_accesses_commit_files() {
    let place = servers::s3();
    resume_and_save(&place, 1);
    for (calls, most) in resume_and_save(&place, 2).iter().zip([5, 3]) {
        assert!(
            calls.iter().all(|(op, name)| *op != Op::List && !name.ends_with(SEAL)),
            "{calls:?}"
        );
        assert!(calls.len() <= most, "{calls:?}");
    }
}

#[test]
fn rank_gets_not_found_if_its_resume_step_is_being_deleted_from_the_bucket() {
    let places = Places::new();
    let place = servers::s3();
    resume_and_save(&place, 1);
    let [leader, late] = [0, 1].map(|rank| {
        let bucket = config(&places, &place).bucket;
        let attempt_wait = Duration::from_millis(50);
        hooked(Config { bucket, attempt_wait, ..places.config_of(rank, 3) }, |_| ())
    });
    let key = leader.begin(&Target::Newest.strict()).unwrap().unwrap().key.clone();
    open(&place).create(&key.file(TOMBSTONE), b"").unwrap();
    let e = resume(&late, &SMALL).unwrap_err();
    assert!(e.is_not_found(), "{}", e.chain());
    assert!(!places.destination().join("bad").exists());
}

#[test]
fn resumed_step_deleted_from_the_bucket_during_startup_is_uploaded_again() {
    let places = Places::new();
    let place = servers::s3();
    let ckpt = hooked(config(&places, &place), |_| ());
    wait(&save(&ckpt, &SMALL, 1), Level::Object);
    let dir = format!("{:020}/{}", 1, ckpt.attempt().unwrap().attempt.dir());
    close(&ckpt);
    let bucket = Arc::new(open(&place));
    let ckpt = hooked(config(&places, &place), move |call| {
        if (call.op, call.name) == (Op::Create, "attempts/00000002.json") {
            for entry in bucket.list(&dir).unwrap() {
                bucket.delete(&format!("{dir}/{}", entry.name)).unwrap();
            }
        }
    });
    assert_eq!(resume(&ckpt, &SMALL).unwrap(), 1);
    close(&ckpt);
    assert_eq!(steps(&place), [1]);
}

/// Holds the threads that pass, until the test opens it.
#[derive(Default)]
struct Barrier {
    reached: AtomicBool,
    open: AtomicBool,
}

impl Barrier {
    fn pass(&self) {
        self.reached.store(true, SeqCst);
        until("the barrier opens", || self.open.load(SeqCst));
    }
}

#[test]
fn slow_deletion_of_old_checkpoints_delays_close_but_not_new_uploads() {
    let places = Places::new();
    let place = servers::s3();
    let deletion = Arc::new(Barrier::default());
    let held = deletion.clone();
    let ckpt = hooked(config(&places, &place), move |call| {
        if call.op == Op::Delete {
            held.pass();
        }
    });
    (1..=4).for_each(|step| wait(&save(&ckpt, &SMALL, step), Level::Object));
    until("a deletion begins", || deletion.reached.load(SeqCst));
    (5..=7).for_each(|step| wait(&save(&ckpt, &SMALL, step), Level::Object));
    deletion.open.store(true, SeqCst);
    close(&ckpt);
    assert_eq!(steps(&place), [5, 6, 7]);
}

#[test]
fn gc_does_not_abort_an_upload_that_started_after_it() {
    let sweep = Arc::new(Barrier::default());
    let upload = Arc::new(Barrier::default());
    let aborted = Arc::new(Mutex::new(Vec::new()));
    let shared = (sweep.clone(), upload.clone(), aborted.clone());
    let plan = move |request: &mut crate::slow::object::proxy::Request| {
        let (sweep, upload, aborted) = &shared;
        let has = |word| request.target.contains(word);
        match &*request.method {
            "GET" if has("uploads") && !has("rank-") => sweep.pass(),
            "DELETE" if has("uploadId") => aborted.lock().unwrap().push(request.target.clone()),
            _ if request.is_complete() => upload.pass(),
            _ => {}
        }
        Behavior::Passes
    };
    let proxy = Proxy::changing(servers::s3_port(), plan, |_, answer| answer);
    let places = Places::new();
    let place = servers::s3_at(proxy.port);
    let ckpt = hooked(config(&places, &place), |_| ());
    wait(&save(&ckpt, &SMALL, 1), Level::Object);
    until("the collector looks for uploads", || sweep.reached.load(SeqCst));
    let large = save(&ckpt, &[17 << 20], 2);
    until("all parts are sent", || upload.reached.load(SeqCst));
    // A dead process's upload, which is listed last: when it is aborted, the collector has seen ours.
    let dead = format!("{:020}/00000001-deaddead/rank-000000-01020304.safetensors", 9);
    let direct = servers::s3_place(place.url.clone(), servers::s3_port());
    open(&direct)
        .put(&dead, &crate::slow::object::uploads::dying())
        .map(drop)
        .expect_err("it dies");
    sweep.open.store(true, SeqCst);
    until("an upload is aborted", || !aborted.lock().unwrap().is_empty());
    upload.open.store(true, SeqCst);
    wait(&large, Level::Object);
    close(&ckpt);
    let aborted = aborted.lock().unwrap();
    assert!(aborted.iter().all(|target| target.contains("deaddead")), "{aborted:?}");
}

#[test]
fn step_is_deleted_once_while_its_readers_have_time() {
    let places = Places::new();
    let place = servers::s3();
    let mut config = config(&places, &place);
    let bucket = config.bucket.as_mut().unwrap();
    bucket.keep_last = Some(1);
    bucket.grace = Duration::from_secs(3600);
    let marked = Arc::new(Mutex::new(Vec::new()));
    let log = marked.clone();
    let ckpt = hooked(config, move |call| {
        if call.op == Op::Create && call.name.ends_with(TOMBSTONE) {
            log.lock().unwrap().push(call.name.to_owned());
        }
    });
    for step in 1..=6 {
        wait(&save(&ckpt, &SMALL, step), Level::Object);
    }
    close(&ckpt);
    let marked = marked.lock().unwrap();
    assert_eq!(marked.len(), 5, "{marked:?}");
}

mod long {
    use super::*;

    #[test]
    fn requests_of_readers_and_starts_do_not_grow_with_kept_steps() {
        let kept = 28_u64;
        let world = 2_u32;
        let proxy = Proxy::start(servers::s3_port(), |_| Behavior::Passes);
        let place = servers::s3_at(proxy.port);
        let start = |places: &Places, rank| {
            let mut bucket = config(places, &place).bucket;
            bucket.as_mut().unwrap().keep_every = Some(1);
            hooked(Config { bucket, ..places.config_of(rank, world) }, |_| ())
        };
        let places = Places::new();
        let ranks = Vec::from_iter((0..world).map(|rank| start(&places, rank)));
        ranks.iter().for_each(|rank| assert_eq!(resume(rank, &[8]).unwrap(), 0));
        for step in 1..=kept {
            let saves = Vec::from_iter(ranks.iter().map(|rank| save(rank, &[8], step)));
            saves.iter().for_each(|save| wait(save, Level::Object));
        }
        ranks.iter().rev().for_each(close);

        let at_most = |max: u64, what: &str, work: &dyn Fn()| {
            // The renewals of a job's lease depend on time.
            let count = || proxy.count(|request| !request.target.contains(".live"));
            let before = count();
            work();
            let made = count() - before;
            println!("{what}: {made} requests");
            assert!(made as u64 <= max, "{what}: {made} requests\n{}", proxy.last(60));
        };
        let reader = || Reader::open_with(place.url.as_ref(), None, &place.options).unwrap();
        let flat_listings = || {
            proxy.count(|it| it.target.contains("list-type") && !it.target.contains("delimiter"))
        };
        let before = flat_listings();
        at_most(30, "latest_step", &|| {
            assert_eq!(reader().latest_step().unwrap(), Some(Step(kept)))
        });
        assert_eq!(flat_listings() - before, 1, "with many ranks, a listing of all steps is long");
        for step in [None, Some(Step(2))] {
            at_most(30, "load", &|| {
                let reader = reader();
                let (key, ..) =
                    reader.choose(&ResumeRequest { step, ..Default::default() }).unwrap();
                assert_eq!(
                    reader.state(&key, Rank(0)).unwrap().key.step,
                    step.unwrap_or(Step(kept))
                );
            });
        }
        let listed = || reader().overview_checking(|_| false).unwrap().steps;
        at_most(2 * kept, "ls", &|| assert_eq!(listed().len() as u64, kept));
        let empty = Places::new();
        let leader = start(&empty, 0);
        at_most(30, "start", &|| assert_eq!(resume(&leader, &[8]).unwrap(), kept));
        drop(leader);

        // Each of these steps loses another file. A check of all manifests is the reference.
        let bucket = open(&place);
        let files = 2 * world as usize;
        for (index, info) in listed().iter().enumerate().take(files + 1) {
            bucket
                .delete(&info.key.file(&bucket.list(&info.key.dir()).unwrap()[index].name))
                .unwrap();
        }
        let short = listed();
        let full = reader().steps().unwrap();
        assert_eq!(
            short.iter().filter(|it| matches!(it.reach, Availability::Broken(_))).count(),
            files
        );
        for (mut short, full) in short.into_iter().zip(full) {
            short.saved_unix_ms = full.saved_unix_ms;
            assert_eq!(format!("{short:?}"), format!("{full:?}"));
        }
    }
}
