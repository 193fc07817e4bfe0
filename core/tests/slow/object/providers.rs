//! A training whose only store is one that people have: a proxy refuses what their documents say that they
//! refuse. The training saves, loses its machine, and resumes.

use std::{collections::HashMap, sync::Mutex};

use tierkeep::{persist::save::Level, tier::Tier};

use crate::{
    common::{Places, close, resume, wait},
    slow::object::{
        diskless::start,
        jobs::{save, steps},
        open,
        proxy::{Behavior, Proxy, Request},
        servers::{self, Place, port_of},
        stores::ignoring_checksums,
    },
};

/// A shard that is uploaded in two parts.
const LARGE: [usize; 2] = [20_000_000, 13];

fn has(request: &Request, header: &str) -> bool {
    request.head.to_ascii_lowercase().contains(header)
}

fn trains(name: &str, proxy: &Proxy, place: &Place) {
    let places = Places::new();
    let ckpt = start(&places, place);
    assert_eq!(resume(&ckpt, &LARGE).expect("resume"), 0, "{name}");
    for step in [1, 2] {
        wait(&save(&ckpt, &LARGE, step), Level::Object);
    }
    close(&ckpt);
    drop(ckpt);
    places.settle();
    places.wipe_ram();
    if places.is_hosted() {
        return; // Its agent still knows what was in RAM.
    }
    let ckpt = start(&places, place);
    assert_eq!(resume(&ckpt, &LARGE).expect("resume"), 2, "{name}");
    close(&ckpt);
    assert_eq!(steps(place), [1, 2], "{name}");
    assert!(proxy.count(Request::is_part) >= 4, "{name}: nothing was sent in parts");
    // Retention deletes in the same way.
    let tier = open(place);
    for _ in 0..2 {
        tier.create("old/record.json", b"{}").expect("create");
        tier.delete("old/record.json").unwrap_or_else(|e| panic!("{name}: {}", e.chain()));
        assert!(tier.open("old/record.json").is_err_and(|e| e.is_not_found()), "{name}");
    }
}

fn character(name: &str, plan: impl Fn(&Request) -> Behavior + Send + Sync + 'static) {
    let proxy = Proxy::start(servers::s3_port(), plan);
    trains(name, &proxy, &servers::s3_at(proxy.port));
}

#[test]
fn job_saves_and_resumes_on_minio() {
    // The proxy refuses each completion without the parts' checksums.
    character("MinIO", |_| Behavior::Passes);
}

#[test]
fn job_saves_and_resumes_on_cloudflare_r2() {
    character("R2", |request| {
        if has(request, "x-amz-checksum-type: full_object") {
            Behavior::Refused(501, "NotImplemented")
        } else {
            Behavior::Passes
        }
    });
}

#[test]
fn job_saves_and_resumes_on_a_store_without_newer_checksums() {
    character("B2 before 2025", |request| {
        if has(request, "x-amz-checksum") {
            Behavior::Refused(400, "InvalidArgument")
        } else {
            Behavior::Passes
        }
    });
}

#[test]
fn job_saves_and_resumes_on_ceph() {
    let (proxy, place) = ignoring_checksums(|_| Behavior::Passes);
    trains("Ceph 19", &proxy, &place);
}

#[test]
fn job_saves_and_resumes_with_minimal_bucket_permissions() {
    character("tight rights", |request| {
        let lists = request.method == "GET" && request.target.contains("uploads=");
        let aborts = request.method == "DELETE" && request.target.contains("uploadId=");
        // A bucket's policy may allow `s3:authType` `REST-HEADER` alone.
        let is_presigned = request.target.contains("X-Amz-Signature");
        if lists || aborts || is_presigned {
            Behavior::Refused(403, "AccessDenied")
        } else {
            Behavior::Passes
        }
    });
}

#[test]
fn job_saves_and_resumes_on_s3_with_transient_errors() {
    // Each request counts by itself. With one count for all, a request whose retries fall in step with the
    // periodic ones is refused again and again.
    let tries = Mutex::new(HashMap::<_, usize>::new());
    character("Amazon", move |request| {
        let mut tries = tries.lock().unwrap();
        let tries = tries.entry((request.method.clone(), request.target.clone())).or_default();
        *tries += 1;
        match *tries {
            1 => Behavior::Refused(503, "SlowDown"),
            2 if request.is_conditional() => Behavior::Refused(409, "ConditionalRequestConflict"),
            2 if request.is_part() => Behavior::Refused(400, "RequestTimeout"),
            _ => Behavior::Passes,
        }
    });
}

#[test]
fn job_saves_and_resumes_with_virtual_hosted_buckets() {
    // As CoreWeave's. The proxy is one for HTTP, so it sees the host.
    let proxy = Proxy::rewriting(servers::s3_port(), |request| {
        match request.target.strip_prefix("http://bucket.store.invalid/") {
            Some(rest) => {
                request.target = format!("/bucket/{rest}");
                Behavior::Passes
            }
            None => Behavior::Refused(400, "PathStyleRequestNotAllowed"),
        }
    });
    let mut place = servers::s3_at(proxy.port);
    for (name, value) in [
        ("aws_endpoint", "http://store.invalid".to_owned()),
        ("aws_virtual_hosted_style_request", "true".into()),
        ("aws_skip_signature", "true".into()), // The signature has the host, too.
        ("proxy_url", format!("http://127.0.0.1:{}", proxy.port)),
    ] {
        place.options.insert(name.into(), value);
    }
    trains("CoreWeave", &proxy, &place);
}

/// What is deleted there stays as an old version.
#[test]
#[ignore = "make test-system: needs MinIO and Garage"]
fn job_saves_and_resumes_in_a_bucket_with_object_lock() {
    let mut place = servers::minio();
    let port = port_of(&place);
    servers::make_locked_bucket(port, "locked");
    // As Amazon's do.
    let proxy = Proxy::start(port, |request| {
        let has_checksum = has(request, "content-md5: ") || has(request, "x-amz-checksum-");
        if request.method == "PUT" && !has_checksum {
            Behavior::Refused(400, "InvalidRequest")
        } else {
            Behavior::Passes
        }
    });
    place.url = place.url.replace("s3://bucket/", "s3://locked/");
    place.options.insert("aws_endpoint".into(), format!("http://127.0.0.1:{}", proxy.port));
    trains("Object Lock", &proxy, &place);
}
