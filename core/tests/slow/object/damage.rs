//! Bytes that are damaged on their way to a store, in the requests that `object_store` makes.

use std::sync::atomic::{AtomicUsize, Ordering};

use tierkeep::{
    tier::{Payload, Tier, object::ObjectTier},
    util::buffer::AlignedBuf,
};

use crate::slow::object::{
    open,
    proxy::{Behavior, Proxy, Request},
    servers::{self, Place},
    uploads::{NAME, TestPayload, read_bytes},
};

/// The input whose checksum every catalogue of CRCs lists.
const BYTES: &[u8] = b"123456789";
const RECORD: &str = "record.json";

/// Opens `place` through a proxy. The first `times` uploads of `name` meet `behavior`.
fn behind(
    mut place: Place,
    name: &'static str,
    behavior: Behavior,
    times: usize,
) -> (Proxy, ObjectTier) {
    let url = place.options.values_mut().find(|value| value.starts_with("http://")).unwrap();
    let port = url.parse::<http::Uri>().unwrap().port_u16().unwrap();
    let seen = AtomicUsize::new(0);
    let is_google = place.url.starts_with("gs:");
    let proxy = Proxy::rewriting(port, move |request| {
        if is_google {
            // fake-gcs-server serves only its own host name.
            request.strip(&["host:"]);
            request.head = format!("{}host: 127.0.0.1:{port}\r\n", request.head);
        }
        if uploads(request, name) && seen.fetch_add(1, Ordering::Relaxed) < times {
            behavior
        } else {
            Behavior::Passes
        }
    });
    *url = url.replace(&format!(":{port}"), &format!(":{}", proxy.port));
    (proxy, open(&place))
}

fn uploads(request: &Request, name: &str) -> bool {
    let path = request.target.split('?').next().unwrap();
    request.method == "PUT" && path.replace("%2E", ".").ends_with(name)
}

#[test]
#[ignore = "make test-system: needs Azurite"]
fn a_part_that_is_damaged_on_its_way_to_azure_is_sent_again() {
    let (proxy, tier) = behind(servers::azure(), ".safetensors", Behavior::Flipped, 2);
    let payload = TestPayload::new(13);
    tier.put(NAME, &payload).map(drop).expect("put");
    let there = read_bytes(&*tier.open(NAME).expect("open"));
    let mut scratch = AlignedBuf::new(0);
    assert!(there == payload.block(0, there.len(), &mut scratch).expect("block"));
    assert!(proxy.count(|request| request.target.contains("blockid=")) > 2);
}

#[test]
#[ignore = "make test-system: needs Azurite"]
fn a_small_file_that_is_damaged_on_its_way_is_sent_again() {
    for place in [servers::azure(), servers::s3()] {
        let (proxy, tier) = behind(place, RECORD, Behavior::Flipped, 1);
        tier.create(RECORD, BYTES).map(drop).expect("create");
        assert_eq!(read_bytes(&*tier.open(RECORD).expect("open")), BYTES);
        assert_eq!(proxy.count(|request| uploads(request, RECORD)), 2);
    }
}

#[test]
#[ignore = "make test-system: needs Azurite"]
fn a_link_that_damages_every_upload_gives_an_error_and_no_object() {
    let (_proxy, tier) = behind(servers::azure(), RECORD, Behavior::Flipped, usize::MAX);
    let e = tier.create(RECORD, BYTES).map(drop).expect_err("damaged");
    assert!(e.chain().contains("Crc64Mismatch"), "{}", e.chain());
    assert!(tier.open(RECORD).is_err());
}

/// fake-gcs-server compares nothing, so the proxy refuses as Google does.
#[test]
fn gcs_upload_sends_crc32c_and_is_repeated_on_mismatch() {
    let (proxy, tier) = behind(servers::gcs(), RECORD, Behavior::Refused(400, "BadDigest"), 1);
    tier.create(RECORD, BYTES).map(drop).expect("create");
    let e3069283 = "x-goog-hash: crc32c=4waSgw==";
    assert_eq!(proxy.count(|r| uploads(r, RECORD) && r.head.contains(e3069283)), 2);
}
