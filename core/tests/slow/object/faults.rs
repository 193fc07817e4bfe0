//! Stores that stall, break off, are busy, or take nothing any more.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tierkeep::{
    ids::Rank,
    persist::save::Level,
    restore::reader::Reader,
    testing::contract,
    tier::{Tier, read_record},
};

use crate::{
    common::{Places, SMALL, close, events, resume, wait},
    slow::object::{
        jobs::{reaches, save, start, steps, until},
        open,
        proxy::{Behavior, Proxy, Request},
        servers::{self, Place},
        uploads::{NAME, TestPayload, first, read_bytes},
    },
};

/// The same deed on the same thing, however it is signed.
fn operation(request: &Request) -> String {
    let target = request.target.split("X-Amz-").next().unwrap_or("");
    format!("{} {target} {:?}", request.method, request.part_number())
}

/// Does this to the first so many tries of each deed.
fn each(times: usize, behavior: Behavior) -> impl Fn(&Request) -> Behavior {
    let tries = Mutex::<BTreeMap<String, usize>>::default();
    move |request| {
        let mut tries = tries.lock().expect("lock");
        let tries = tries.entry(operation(request)).or_default();
        *tries += 1;
        if *tries <= times { behavior } else { Behavior::Passes }
    }
}

fn is_listing(request: &Request) -> bool {
    request.method == "GET" && request.target.contains("list-type=2")
}

#[test]
fn stalled_upload_part_is_resent_on_another_connection() {
    let stall = Behavior::Late(Duration::from_secs(10));
    let proxy = Proxy::start(servers::s3_port(), first(Request::is_part, stall));
    let place = servers::s3_at(proxy.port);
    let tier = open(&place).stalls_after(Duration::from_secs(2));
    let held = TestPayload::new(21);
    tier.put(NAME, &held).map(drop).unwrap_or_else(|e| panic!("{}", e.chain()));
    assert!(proxy.count(Request::is_part) > 4, "it was waited for");
    assert!(read_bytes(&*tier.open(NAME).expect("open")) == held.bytes);
}

#[test]
fn stalled_response_is_retried() {
    let is_get: fn(&Request) -> bool = |request| request.method == "GET" && !is_listing(request);
    let stall = Behavior::Late(Duration::from_secs(10));
    let read = first(is_get, stall);
    let listing = first(is_listing, stall);
    let proxy = Proxy::start(servers::s3_port(), move |request| match read(request) {
        Behavior::Passes => listing(request),
        other => other,
    });
    let mut place = servers::s3_at(proxy.port);
    place.options.insert("timeout".into(), "2s".into());
    let tier = open(&place);
    let held = TestPayload::new(22);
    tier.put(NAME, &held).map(drop).expect("put");
    assert_eq!(tier.list("").expect("list").len(), 1);
    let source = tier.open(NAME).expect("open");
    let mut chunk = vec![0; 4 << 20];
    source.read_at(4 << 20, &mut chunk).expect("read");
    assert!(chunk[..] == held.bytes[4 << 20..8 << 20]);
    assert!(proxy.count(is_get) > 1 && proxy.count(is_listing) > 1, "it was waited for");
}

#[test]
fn interrupted_listings_and_reads_are_retried_and_never_truncated() {
    let proxy = Proxy::start(servers::s3_port(), {
        let cut = each(2, Behavior::AnswerCut);
        move |request| if request.method == "GET" { cut(request) } else { Behavior::Passes }
    });
    let tier = open(&servers::s3_at(proxy.port));
    let names: Vec<String> = (0..40).map(|n| format!("{n:02}.json")).collect();
    for name in &names {
        tier.create(&format!("many/{name}"), name.as_bytes()).map(drop).expect("create");
    }
    let listed: Vec<String> =
        tier.list("many").expect("list").into_iter().map(|e| e.name).collect();
    assert_eq!(listed, names);
    assert_eq!(read_record(&tier, "many/07.json").expect("read"), b"07.json");
    assert!(proxy.count(is_listing) == 3, "it broke off twice");
}

#[test]
fn burst_of_rejections_and_connection_resets_only_delays_uploads() {
    for behavior in [
        Behavior::Refused(503, "SlowDown"),
        Behavior::Refused(429, "TooManyRequests"),
        Behavior::Reset,
    ] {
        let times = if behavior == Behavior::Reset { 1 } else { 3 };
        let proxy = Proxy::start(servers::s3_port(), each(times, behavior));
        let tier = open(&servers::s3_at(proxy.port));
        let held = TestPayload::new(23);
        tier.put(NAME, &held).map(drop).unwrap_or_else(|e| panic!("{behavior:?}: {}", e.chain()));
        assert!(read_bytes(&*tier.open(NAME).expect("open")) == held.bytes, "{behavior:?}");
        assert_eq!(tier.unfinished().expect("unfinished"), Some(0), "{behavior:?}");
    }
}

#[test]
fn bucket_rejecting_writes_is_logged_once_blocks_nothing_and_catches_up() {
    let is_closed = Arc::new(AtomicBool::new(false));
    let flag = is_closed.clone();
    let proxy = Proxy::start(servers::s3_port(), move |request| {
        let reads = matches!(&*request.method, "GET" | "HEAD");
        if flag.load(Ordering::Relaxed) && !reads {
            Behavior::Refused(403, "AccessDenied")
        } else {
            Behavior::Passes
        }
    });
    let places = Places::new();
    let place = servers::s3_at(proxy.port);
    let ckpt = start(&places, &place);
    resume(&ckpt, &SMALL).expect("resume");
    reaches(&save(&ckpt, &SMALL, 1));
    is_closed.store(true, Ordering::Relaxed);
    let mut newest = None;
    for step in 2..=12 {
        let save = save(&ckpt, &SMALL, step);
        wait(&save, Level::Disk);
        newest = Some(save);
    }
    let waits = |text: &String| text.contains("object_away");
    let mut logged = Vec::new();
    until("that it takes nothing is told", || {
        logged.extend(events(&ckpt));
        logged.iter().any(waits)
    });
    // What is there is read all the same.
    let reader =
        Reader::open_with(Path::new(&place.url), Some(Path::new("/nowhere")), &place.options);
    let reader = reader.expect("open");
    let info = reader.steps().expect("steps").into_iter().find(|info| info.sealed).expect("a step");
    assert!(reader.shard(&info.key, Rank(0)).expect("shard").verify().is_empty());
    let refused = |request: &Request| request.method == "PUT";
    let before = proxy.count(refused);
    until("it is tried again", || proxy.count(refused) > before);
    is_closed.store(false, Ordering::Relaxed);
    reaches(&newest.expect("a save"));
    logged.extend(events(&ckpt));
    assert_eq!(logged.iter().filter(|text| waits(text)).count(), 1, "{logged:?}");
    assert!(logged.iter().any(|text| text.contains("have no permission to do that")), "{logged:?}");
    assert!(!logged.iter().any(|text| text.contains("did not reach the bucket")), "{logged:?}");
    close(&ckpt);
    assert_eq!(steps(&Place { url: place.url, ..servers::s3() }).last(), Some(&12));
}

mod long {
    use super::*;

    #[test]
    fn bucket_that_throttles_every_first_request_passes_the_storage_contract() {
        let proxy = Proxy::start(servers::s3_port(), each(1, Behavior::Refused(503, "SlowDown")));
        let place = servers::s3_at(proxy.port);
        contract::holds(&|| Box::new(open(&place)) as Box<dyn Tier>);
    }
}
