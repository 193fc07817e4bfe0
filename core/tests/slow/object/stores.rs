//! Stores that are not like the one that the tests have: a proxy refuses what they refuse.

use std::{collections::HashSet, sync::Mutex, thread::ThreadId};

use tierkeep::{
    Result,
    testing::contract,
    tier::{Created, Payload, Source, Tier},
    util::buffer::AlignedBuf,
};

use crate::slow::object::{
    open,
    proxy::{Behavior, Proxy, Request},
    servers::{self, Place},
    uploads::{NAME, TestPayload, dying, first, read_bytes, survives},
};

fn has(request: &Request, header: &str) -> bool {
    request.head.to_ascii_lowercase().contains(header)
}

fn lists_uploads(request: &Request) -> bool {
    request.method == "GET" && request.target.contains("uploads=")
}

#[test]
fn store_without_full_object_checksums_verifies_part_checksums() {
    // Cloudflare R2 refuses the type at the beginning.
    let proxy = survives("R2", |request| {
        let is_full_object = has(request, "x-amz-checksum-type: full_object");
        if is_full_object && request.is_begin() {
            Behavior::Refused(501, "NotImplemented")
        } else if is_full_object && request.is_complete() {
            Behavior::Refused(400, "InvalidRequest")
        } else {
            Behavior::Passes
        }
    });
    let checked = |request: &Request| request.is_part() && has(request, "x-amz-checksum-crc32:");
    assert_eq!(proxy.count(checked), 4, "each part has its checksum");
    assert_eq!(proxy.count(Request::is_begin), 2, "it is asked once");
    // Another process does not know that yet, and takes up what a dead one left.
    let place = servers::s3_at(proxy.port);
    open(&place).put(NAME, &dying()).map(drop).expect_err("it broke off");
    let held = TestPayload::new(7);
    open(&place).put(NAME, &held).map(drop).expect("put");
    assert!(read_bytes(&*open(&place).open(NAME).expect("open")) == held.bytes);
    // Garage compares the checksum of the parts' checksums at the end.
    survives("Garage", |request| {
        if request.is_complete() && has(request, "x-amz-checksum-crc32:") {
            Behavior::Refused(400, "InvalidDigest")
        } else {
            Behavior::Passes
        }
    });
}

/// A store that takes the newer checksums and ignores them, as Ceph 19 does.
pub(crate) fn ignoring_checksums(
    plan: impl Fn(&Request) -> Behavior + Send + Sync + 'static,
) -> (Proxy, Place) {
    let proxy = Proxy::rewriting(servers::s3_port(), move |request| {
        let behavior = plan(request);
        request.strip(&["x-amz-checksum"]);
        behavior
    });
    let mut place = servers::s3_at(proxy.port);
    place.options.insert("aws_skip_signature".into(), "1".into()); // It would cover these headers.
    (proxy, place)
}

#[test]
fn corrupted_upload_is_caught_even_if_the_store_ignores_newer_checksum_headers() {
    let (_proxy, place) = ignoring_checksums(|request| {
        if request.method == "PUT" && !has(request, "content-md5:") {
            Behavior::Flipped
        } else {
            Behavior::Passes
        }
    });
    let small = NAME.replace("01020304", "01020305");
    for (name, payload) in [(NAME, &TestPayload::new(13) as &dyn Payload), (&*small, &Few)] {
        let tier = open(&place);
        tier.put(name, payload).map(drop).expect("put");
        let there = read_bytes(&*tier.open(name).expect("open"));
        let mut scratch = AlignedBuf::new(0);
        assert!(there == payload.block(0, there.len(), &mut scratch).expect("block"), "{name}");
        assert_eq!(tier.compares(), Some("the MD5 of each request"));
        assert_eq!(tier.unfinished().expect("list"), Some(0));
    }
}

#[test]
fn permissions_to_list_and_abort_uploads_are_optional() {
    let proxy = Proxy::start(servers::s3_port(), |request| {
        let aborts = request.method == "DELETE" && request.target.contains("uploadId=");
        if lists_uploads(request) || aborts {
            Behavior::Refused(403, "AccessDenied")
        } else {
            Behavior::Passes
        }
    });
    let tier = open(&servers::s3_at(proxy.port));
    tier.put(NAME, &TestPayload::new(9)).map(drop).expect("put");
    assert_eq!(tier.unfinished().expect("it does not matter"), None);
    assert_eq!(tier.sweep(&|_| false).expect("nor here"), 0);
    assert_eq!(proxy.count(lists_uploads), 3, "no refusal is asked again");
}

#[test]
fn conflict_response_is_not_mistaken_for_an_existing_object() {
    // Amazon answers so to one of two requests at the same moment, and asks for another try.
    let creates = |request: &Request| request.is_conditional() && request.target.contains("seal");
    let conflict = Behavior::Refused(409, "ConditionalRequestConflict");
    let proxy = Proxy::start(servers::s3_port(), first(creates, conflict));
    let tier = open(&servers::s3_at(proxy.port));
    assert_eq!(tier.create("seal.json", b"{}").expect("create"), Created::New);
    assert_eq!(tier.create("seal.json", b"{}").expect("create"), Created::Exists);
}

#[test]
fn uploads_of_other_programs_are_left_alone() {
    let place = servers::s3();
    let tier = open(&place);
    // Below the run's address, as when the run lies at the root of a bucket.
    for name in ["data/x.bin", "00000000000000000001/notes/rank-000000-01020304.safetensors"] {
        tier.put(name, &dying()).map(drop).expect_err("it broke off");
    }
    tier.put(NAME, &dying()).map(drop).expect_err("it broke off");
    assert_eq!(tier.unfinished().expect("unfinished"), Some(1), "our own one counts");
    assert_eq!(tier.sweep(&|_| false).expect("sweep"), 1);
    assert_eq!(tier.unfinished().expect("unfinished"), Some(0));
}

#[test]
fn externally_aborted_upload_is_restarted() {
    let ended = first(Request::is_part, Behavior::Refused(404, "NoSuchUpload"));
    let proxy = Proxy::start(servers::s3_port(), ended);
    let tier = open(&servers::s3_at(proxy.port));
    let held = TestPayload::new(11);
    tier.put(NAME, &held).map(drop).expect("put");
    assert!(read_bytes(&*tier.open(NAME).expect("open")) == held.bytes);
    assert_eq!(proxy.count(Request::is_begin), 2);
}

#[test]
fn requested_encryption_applies_to_tensor_files() {
    // The server encrypts nothing, so it must not see the header. Without a signature nobody misses it.
    let proxy = Proxy::rewriting(servers::s3_port(), |request| {
        request.strip(&["x-amz-server-side-encryption"]);
        Behavior::Passes
    });
    let mut place = servers::s3_at(proxy.port);
    place.options.insert("aws_skip_signature".into(), "1".into());
    place.options.insert("aws_server_side_encryption".into(), "AES256".into());
    let tier = open(&place);
    tier.put(NAME, &TestPayload::new(10)).map(drop).expect("put");
    let small = NAME.replace("01020304", "01020305");
    tier.put(&small, &Few).map(drop).expect("put");
    let encrypts = |request: &Request| has(request, "x-amz-server-side-encryption: aes256");
    let creates =
        |request: &Request| request.is_begin() || (request.method == "PUT" && !request.is_part());
    assert_eq!(proxy.count(creates), 2);
    assert_eq!(proxy.count(|request| creates(request) && encrypts(request)), 2);
    assert_eq!(proxy.count(|request| !creates(request) && encrypts(request)), 0);
}

#[test]
fn public_bucket_is_read_with_unsigned_requests() {
    let proxy = Proxy::start(servers::s3_port(), |_| Behavior::Passes);
    let mut place = servers::s3_at(proxy.port);
    open(&place).put(NAME, &Few).map(drop).expect("put");
    let signed = |request: &Request| {
        request.target.contains("X-Amz-Signature") || has(request, "authorization:")
    };
    let before = proxy.count(signed);
    assert!(before > 0);
    place.options.retain(|name, _| !name.contains("key"));
    place.options.insert("aws_skip_signature".into(), "True".into());
    let _ = open(&place).open(NAME); // The server may refuse it, but not for a wrong signature.
    assert_eq!(proxy.count(signed), before);
    assert!(proxy.count(|request| !signed(request)) > 0);
}

#[test]
fn virtual_hosted_bucket_addressing_works() {
    let dir = tempfile::tempdir().expect("tempdir");
    let config = dir.path().join("config");
    let profile = "[default]\nregion = x\ns3 =\n  addressing_style = virtual\n";
    std::fs::write(&config, profile).expect("write");
    let mut place = servers::s3_at(1);
    place.options.insert("aws_endpoint".into(), "http://store.invalid".into());
    place.options.insert("aws_config_file".into(), config.display().to_string());
    let bucket = place.url.split('/').nth(2).expect("a bucket").to_owned();
    let e = open(&place).list("").expect_err("there is no such host");
    assert!(e.chain().contains(&format!("{bucket}.store.invalid")), "{}", e.chain());
    place.options.insert("aws_ca_bundle".into(), "/none.pem".into());
    let e = tierkeep::tier::object::open(&place.url, &place.options).map(drop).expect_err("none");
    assert!(e.chain().contains("/none.pem"), "{}", e.chain());
}

#[test]
#[ignore = "make test-system: needs MinIO and Garage"]
fn minio_passes_the_storage_contract_and_resumes_an_interrupted_upload() {
    let place = servers::minio();
    contract::holds(&|| Box::new(open(&place)) as Box<dyn Tier>);
    // It lists unfinished uploads only by their whole name.
    goes_on(&servers::minio(), 0);
    assert!(open(&place).decides_who_was_first().expect("an answer"));
}

#[test]
#[ignore = "make test-system: needs MinIO and Garage"]
fn minio_accepts_encrypted_uploads_over_tls() {
    let key = ("aws_sse_customer_key_base64", "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=");
    let ways = [
        vec![],
        vec![("aws_server_side_encryption", "AES256")],
        vec![("aws_server_side_encryption", "aws:kms"), ("aws_sse_kms_key_id", "test")],
        vec![("aws_server_side_encryption", "sse-c"), key],
    ];
    for way in ways {
        let mut place = servers::minio_with_tls();
        place.options.extend(way.iter().map(|(name, value)| ((*name).into(), (*value).into())));
        let tier = open(&place);
        let held = TestPayload::new(14);
        for name in [NAME.to_owned(), NAME.replace("01020304", "01020305")] {
            tier.put(&name, &held).map(drop).unwrap_or_else(|e| panic!("{way:?}: {}", e.chain()));
        }
        assert_eq!(tier.create("seal.json", b"{}").expect("create"), Created::New, "{way:?}");
        assert!(read_bytes(&*tier.open(NAME).expect("open")) == held.bytes, "{way:?}");
        let is_of_customer = way.contains(&key);
        let without = servers::Place { url: place.url, ..servers::minio_with_tls() };
        let read = open(&without).open(NAME).map(|there| read_all_or_error(&*there));
        assert_eq!(matches!(read, Ok(Ok(()))), !is_of_customer, "{way:?}: {read:?}");
    }
    // Nobody else trusts this authority.
    let mut place = servers::minio_with_tls();
    place.options.remove("aws_ca_bundle");
    assert!(open(&place).list("").is_err());
}

fn read_all_or_error(source: &dyn Source) -> Result<()> {
    source.read_at(0, &mut [0; 4096])
}

#[test]
#[ignore = "make test-system: needs MinIO and Garage"]
fn bucket_versioning_is_detected() {
    let mut place = servers::minio();
    let port = servers::port_of(&place);
    place.url = place.url.replace("s3://bucket/", "s3://versioned/");
    let made = servers::put_on_bucket(port, "versioned", &[], "");
    assert!(made.contains(" 200 "), "{made}");
    let tier = open(&place);
    tier.create("seal.json", b"{}").map(drop).expect("create");
    assert!(!tier.has_versions("seal.json").expect("an answer"));
    let on = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    let changed = servers::put_on_bucket(port, "versioned", &[("versioning", "")], on);
    assert!(changed.contains(" 200 "), "{changed}");
    tier.create("next.json", b"{}").map(drop).expect("create");
    assert!(tier.has_versions("next.json").expect("an answer"));
}

#[test]
fn many_files_are_deleted_with_one_request() {
    let proxy = Proxy::start(servers::s3_port(), |_| Behavior::Passes);
    let tier = open(&servers::s3_at(proxy.port));
    let names: Vec<String> = (0..5).map(|index| format!("{index}.json")).collect();
    for name in &names {
        tier.create(name, b"{}").map(drop).expect("create");
    }
    let deletes = |request: &Request| {
        request.method == "DELETE"
            || (request.method == "POST" && request.target.contains("delete"))
    };
    let before = proxy.count(deletes);
    tier.delete_all(&names).expect("delete");
    assert_eq!(proxy.count(deletes) - before, 1);
    let left = tier.list("").expect("list");
    assert!(left.iter().all(|entry| !names.contains(&entry.name)), "{left:?}");
    tier.delete_all(&names).expect("what is not there is deleted");
}

#[test]
fn failed_upload_is_aborted_if_it_cannot_be_resumed() {
    let proxy = Proxy::start(servers::s3_port(), |request| {
        if lists_uploads(request) {
            Behavior::Refused(403, "AccessDenied")
        } else {
            Behavior::Passes
        }
    });
    let place = servers::s3_at(proxy.port);
    open(&place).put(NAME, &dying()).map(drop).expect_err("it broke off");
    let direct = open(&servers::Place { url: place.url, ..servers::s3() });
    assert_eq!(direct.unfinished().expect("unfinished"), Some(0));
}

/// A payload that counts the threads which read it: one for each connection.
struct CountingPayload {
    held: TestPayload,
    rate: Option<u64>,
    threads: Mutex<HashSet<ThreadId>>,
}

impl Payload for CountingPayload {
    fn len(&self) -> u64 {
        self.held.len()
    }

    fn block<'a>(
        &'a self,
        offset: u64,
        len: usize,
        scratch: &'a mut AlignedBuf,
    ) -> Result<&'a [u8]> {
        self.threads.lock().expect("lock").insert(std::thread::current().id());
        self.held.block(offset, len, scratch)
    }

    fn bytes_per_second_max(&self) -> Option<u64> {
        self.rate
    }

    fn crc32(&self, offset: u64, len: u64) -> Option<u32> {
        self.held.crc32(offset, len)
    }
}

#[test]
fn throttled_upload_uses_few_connections() {
    let connections = |rate| {
        let counted =
            CountingPayload { held: TestPayload::new(13), rate, threads: Mutex::default() };
        open(&servers::s3()).put(NAME, &counted).map(drop).expect("put");
        counted.threads.into_inner().expect("lock").len()
    };
    // Each of them would wait for its bytes until the store closes it.
    assert_eq!(connections(Some(1_000_000)), 1);
    assert_eq!(connections(Some(2_000_000)), 2);
    assert!(connections(None) > 2);
}

#[test]
#[ignore = "make test-system: needs MinIO and Garage"]
fn garage_store_resumes_uploads_and_works_without_conditional_writes() {
    let place = servers::garage();
    goes_on(&place, 1);
    // The whole contract holds too, in a minute and a half, because each `create` waits for other writers.
    let tier = open(&place);
    assert!(!tier.decides_who_was_first().expect("an answer"));
    assert_eq!(tier.create("seal.json", b"{}").expect("create"), Created::New);
    assert_eq!(tier.create("seal.json", b"{}").expect("create"), Created::Exists);
    tier.delete("seal.json").expect("delete");
    tier.delete("seal.json").expect("what is not there is deleted");
}

fn goes_on(place: &Place, listed: usize) {
    let tier = open(place);
    tier.put(NAME, &dying()).map(drop).expect_err("it broke off");
    assert_eq!(tier.unfinished().expect("unfinished"), Some(listed));
    let held = TestPayload::new(7);
    tier.put(NAME, &held).map(drop).expect("put");
    assert!(read_bytes(&*tier.open(NAME).expect("open")) == held.bytes);
    assert_eq!(tier.unfinished().expect("unfinished"), Some(0));
}

/// A payload that one request sends.
struct Few;

impl Payload for Few {
    fn len(&self) -> u64 {
        5000
    }

    fn block<'a>(&'a self, _: u64, len: usize, scratch: &'a mut AlignedBuf) -> Result<&'a [u8]> {
        scratch.ensure(len);
        scratch[..len].fill(7);
        Ok(&scratch[..len])
    }
}

mod long {
    use super::*;

    #[test]
    fn store_that_rejects_newer_checksums_falls_back_to_md5() {
        let plan = |request: &Request| {
            if has(request, "x-amz-checksum") {
                Behavior::Refused(400, "InvalidArgument")
            } else {
                Behavior::Passes
            }
        };
        let proxy = survives("B2", plan);
        let checked = |request: &Request| request.is_part() && has(request, "content-md5:");
        assert_eq!(proxy.count(checked), 4, "each part has its checksum");
        let asked = |request: &Request| has(request, "x-amz-checksum-mode");
        assert_eq!(proxy.count(asked), 1, "it is asked for checksums once");
        // Whose users have set this switch for the AWS tools.
        let proxy = Proxy::start(servers::s3_port(), plan);
        let mut place = servers::s3_at(proxy.port);
        let switch = "aws_request_checksum_calculation";
        place.options.insert(switch.into(), "when_required".into());
        open(&place).put(NAME, &TestPayload::new(8)).map(drop).expect("put");
        assert_eq!(proxy.count(|request| has(request, "x-amz-checksum")), 0);
        // No checksum of the whole object would notice parts of another payload.
        let other = NAME.replace("01020304", "01020305");
        open(&place).put(&other, &dying()).map(drop).expect_err("it broke off");
        let held = TestPayload::new(12);
        open(&place).put(&other, &held).map(drop).expect("put");
        assert!(read_bytes(&*open(&place).open(&other).expect("open")) == held.bytes);
        place.options.insert(switch.into(), "never".into());
        let e =
            tierkeep::tier::object::open(&place.url, &place.options).map(drop).expect_err("never");
        assert!(e.chain().contains("when_required"), "{}", e.chain());
    }
}
