//! Stores that do not decide which of two writers was first.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use tierkeep::{
    persist::save::Level,
    testing::contract,
    tier::{Created, Tier, read_record},
};

use crate::{
    common::{Places, SMALL, close, resume},
    slow::object::{
        jobs::{reaches, save, start, steps},
        open,
        proxy::{Behavior, Proxy, Request},
        servers::{self, Place},
    },
};

/// A server that takes a condition for a remark: what has it comes without, and unsigned, since the condition
/// was signed as well.
fn ignoring() -> Proxy {
    Proxy::rewriting(servers::s3_port(), |request| {
        if request.is_conditional() {
            request.strip(&["if-none-match:", "authorization:"]);
        }
        Behavior::Passes
    })
}

/// One that says that it has never heard of it.
fn refusing() -> Proxy {
    Proxy::start(servers::s3_port(), |request| {
        if request.is_conditional() {
            Behavior::Refused(501, "NotImplemented")
        } else {
            Behavior::Passes
        }
    })
}

#[test]
fn store_that_ignores_conditional_writes_falls_back_to_existence_checks() {
    let proxy = ignoring();
    let place = servers::s3_at(proxy.port);
    let tier = open(&place);
    tier.check().expect("it is there");
    assert!(!tier.decides_who_was_first().expect("an answer"));
    let probes = proxy.count(Request::is_conditional);
    assert_eq!(probes, 2, "asked once, by two of one name");
    let left = tier.list("_probe").expect("list");
    assert!(left.is_empty(), "probes are left: {left:?}");
    contract::holds(&|| Box::new(open(&place)) as Box<dyn Tier>);
}

#[test]
fn store_that_rejects_conditional_writes_falls_back_to_existence_checks() {
    let proxy = refusing();
    let place = servers::s3_at(proxy.port);
    assert!(!open(&place).decides_who_was_first().expect("an answer"));
    contract::holds(&|| Box::new(open(&place)) as Box<dyn Tier>);
}

#[test]
fn conditional_writes_are_not_sent_if_disabled() {
    let proxy = Proxy::start(servers::s3_port(), |_| Behavior::Passes);
    let mut place = servers::s3_at(proxy.port);
    assert!(open(&place).decides_who_was_first().expect("an answer"));
    let asked = proxy.count(Request::is_conditional);
    place.options.insert("aws_conditional_put".into(), "disabled".into());
    let tier = open(&place);
    assert_eq!(tier.create("a/x.json", b"x").expect("create"), Created::New);
    assert_eq!(tier.create("a/x.json", b"y").expect("create"), Created::Exists);
    assert_eq!(read_record(&tier, "a/x.json").expect("read"), b"x");
    assert_eq!(proxy.count(Request::is_conditional), asked);
}

#[test]
fn probe_for_conditional_writes_is_retried_after_an_outage() {
    let away = Arc::new(AtomicBool::new(true));
    let flag = away.clone();
    let proxy = Proxy::start(servers::s3_port(), move |request| {
        if request.is_conditional() && flag.swap(false, Ordering::Relaxed) {
            Behavior::Refused(503, "SlowDown")
        } else {
            Behavior::Passes
        }
    });
    let tier = open(&servers::s3_at(proxy.port));
    assert!(tier.decides_who_was_first().expect("an answer"));
    // Whoever may only read is not asked.
    let proxy = Proxy::start(servers::s3_port(), |request| match &*request.method {
        "GET" | "HEAD" => Behavior::Passes,
        _ => Behavior::Refused(403, "AccessDenied"),
    });
    open(&servers::s3_at(proxy.port)).check().expect("it may be read");
}

#[test]
fn job_saves_and_resumes_on_a_store_without_conditional_writes() {
    let proxy = ignoring();
    let place = servers::s3_at(proxy.port);
    let first = Places::new();
    let second = Places::new();
    let ckpt = start(&first, &place);
    resume(&ckpt, &SMALL).expect("resume");
    for step in 1..=2 {
        reaches(&save(&ckpt, &SMALL, step));
    }
    close(&ckpt);
    let ckpt = start(&second, &place);
    assert_eq!(resume(&ckpt, &SMALL).expect("resume"), 2);
    reaches(&save(&ckpt, &SMALL, 3));
    close(&ckpt);
    assert_eq!(steps(&Place { url: place.url, ..servers::s3() }), [1, 2, 3]);
}

#[test]
fn if_two_launches_of_a_job_race_the_loser_cannot_commit_to_the_bucket() {
    let places = Places::new();
    let place = servers::s3();
    let other = servers::s3();
    let ckpt = start(&places, &place);
    resume(&ckpt, &SMALL).expect("resume");
    reaches(&save(&ckpt, &SMALL, 1));
    // What a store without conditions can do: the other's record, written late over this one's.
    let elsewhere = Places::new();
    let rival = start(&elsewhere, &other);
    resume(&rival, &SMALL).expect("resume");
    close(&rival);
    let tier = open(&place);
    let name = "attempts/00000001.json";
    let record = read_record(&open(&other), name).expect("read");
    tier.delete(name).expect("delete");
    assert_eq!(tier.create(name, &record).expect("create"), Created::New);
    let late = save(&ckpt, &SMALL, 2);
    let e = late.poll(Level::Object, false, std::time::Duration::from_secs(300));
    let e = e.map(drop).expect_err("its number is another's");
    assert!(e.chain().contains("another launch of this run"), "{}", e.chain());
    assert!(!steps(&place).contains(&2));
    close(&ckpt);
}
