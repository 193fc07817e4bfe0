//! Tokens that a cluster has signed, and forged ones.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)] // Tests.

use std::time::{SystemTime, UNIX_EPOCH};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD as url};
use ring::{
    hmac,
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _},
};
use serde_json::{Value, json};

use super::*;

/// A signing key, and what the cluster publishes of it.
struct Signer {
    key: EcdsaKeyPair,
    id: &'static str,
}

impl Signer {
    fn new(id: &'static str) -> Self {
        let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let random = SystemRandom::new();
        let key = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
        Self { key: EcdsaKeyPair::from_pkcs8(algorithm, key.as_ref(), &random).unwrap(), id }
    }

    fn published(&self) -> Value {
        let point = self.key.public_key().as_ref(); // 4, x, y
        let x = url.encode(&point[1..33]);
        let y = url.encode(&point[33..65]);
        json!({ "kty": "EC", "crv": "P-256", "alg": "ES256", "use": "sig", "kid": self.id, "x": x, "y": y })
    }

    fn sign(&self, claims: &Value) -> String {
        let message = unsigned("ES256", self.id, claims);
        let signature = self.key.sign(&SystemRandom::new(), message.as_bytes()).unwrap();
        format!("{message}.{}", url.encode(signature))
    }
}

fn unsigned(algorithm: &str, key: &str, claims: &Value) -> String {
    let header = json!({ "alg": algorithm, "kid": key });
    format!("{}.{}", url.encode(header.to_string()), url.encode(claims.to_string()))
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()
}

/// The claims of a token that the API server makes for a projected volume.
fn claims() -> Value {
    let bound = json!({
        "namespace": "team-a",
        "node": { "name": "gpu-1", "uid": "n" },
        "pod": { "name": "trainer-0", "uid": "p" },
        "serviceaccount": { "name": "trainer", "uid": "s" },
    });
    json!({
        "aud": ["tierkeep"], "exp": now() + 3600, "nbf": now(), "iat": now(),
        "iss": "https://kubernetes.default.svc.cluster.local",
        "sub": "system:serviceaccount:team-a:trainer", "kubernetes.io": bound,
    })
}

struct Cluster {
    dir: tempfile::TempDir,
}

impl Cluster {
    fn new(signers: &[&Signer]) -> Self {
        let cluster = Self { dir: tempfile::tempdir().unwrap() };
        cluster.publish(signers);
        cluster
    }

    fn publish(&self, signers: &[&Signer]) {
        let keys: Vec<_> = signers.iter().map(|signer| signer.published()).collect();
        std::fs::write(self.dir.path().join("keys"), json!({ "keys": keys }).to_string()).unwrap();
    }

    fn identity(&self) -> Identity {
        let source = Source::File(self.dir.path().join("keys"));
        Identity::new(source, &self.dir.path().join("copy"), "tierkeep", Some("gpu-1"))
    }
}

fn why(identity: &Identity, token: &str) -> String {
    identity.identify(token).unwrap_err().chain()
}

#[test]
fn only_the_token_determines_the_namespace_of_a_trainer() {
    let signer = Signer::new("k1");
    let cluster = Cluster::new(&[&signer]);
    let identity = cluster.identity();
    let tenant = identity.identify(&signer.sign(&claims())).unwrap();
    assert_eq!(tenant.to_string(), "team-a/trainer");
    // The tokens of older clusters do not name a node.
    let mut old = claims();
    old["kubernetes.io"].as_object_mut().unwrap().remove("node");
    identity.identify(&signer.sign(&old)).unwrap();

    let with = |key: &str, value: Value| {
        let mut claims = claims();
        claims[key] = value;
        signer.sign(&claims)
    };
    let without = |key: &str| {
        let mut claims = claims();
        claims.as_object_mut().unwrap().remove(key);
        signer.sign(&claims)
    };
    for (token, expected) in [
        (with("exp", json!(now() - 120)), "has expired"),
        (with("nbf", json!(now() + 120)), "valid service account token"),
        (with("aud", json!(["vault"])), "audience is \"tierkeep\""),
        (without("exp"), "has no \"exp\""),
        (without("aud"), "has no \"aud\""),
        (without("kubernetes.io"), "valid service account token"),
        ("a.b.c".into(), "valid service account token"),
        ("team-a/trainer".into(), "valid service account token"),
    ] {
        let why = why(&identity, &token);
        assert!(why.contains(expected), "{expected}: {why}");
    }
    let mut elsewhere = claims();
    elsewhere["kubernetes.io"]["node"]["name"] = json!("gpu-2");
    let refused = why(&identity, &signer.sign(&elsewhere));
    assert!(refused.contains("node \"gpu-2\", but this node is \"gpu-1\""), "{refused}");
    let mut climbing = claims();
    climbing["kubernetes.io"]["namespace"] = json!("../team-b");
    assert!(why(&identity, &signer.sign(&climbing)).contains("not a valid name of a namespace"));
}

#[test]
fn token_not_signed_by_the_cluster_is_rejected() {
    let signer = Signer::new("k1");
    let other = Signer::new("k1");
    let cluster = Cluster::new(&[&signer]);
    let identity = cluster.identity();
    assert!(why(&identity, &other.sign(&claims())).contains("signature does not match"));
    assert!(why(&identity, &Signer::new("k2").sign(&claims())).contains("does not publish"));
    // The claims of a valid token are changed.
    let good = signer.sign(&claims());
    let mut sly = claims();
    sly["kubernetes.io"]["namespace"] = json!("team-b");
    let (head, rest) = good.split_once('.').unwrap();
    let signature = rest.split_once('.').unwrap().1;
    let forged = signer.sign(&sly);
    let claims_of = forged.split('.').nth(1).unwrap();
    let mixed = format!("{head}.{claims_of}.{signature}");
    assert!(why(&identity, &mixed).contains("signature does not match"));
    // The token is signed with the published key, as if that were a secret.
    let public = hmac::Key::new(hmac::HMAC_SHA256, signer.key.public_key().as_ref());
    let message = unsigned("HS256", "k1", &claims());
    let shared = format!("{message}.{}", url.encode(hmac::sign(&public, message.as_bytes())));
    assert!(why(&identity, &shared).contains("unsupported algorithm HS256"));
    // The token is not signed at all.
    let none = url.encode(json!({ "alg": "none", "kid": "k1" }).to_string());
    let bare = format!("{none}.{claims_of}.");
    assert!(why(&identity, &bare).contains("valid service account token"));
}

/// The file has what `openssl dgst -sign` made of the word "message", each time with a new key.
#[test]
fn signatures_of_openssl_verify_only_with_their_own_message_key_and_algorithm() {
    #[derive(Deserialize)]
    struct Example {
        algorithm: Algorithm,
        key: jsonwebtoken::jwk::Jwk,
        signature: String,
    }
    signatures::install();
    let examples: Vec<Example> = serde_json::from_str(include_str!("signatures.json")).unwrap();
    for algorithm in ALGORITHMS {
        assert!(examples.iter().any(|example| example.algorithm == algorithm));
        for signed in &examples {
            for other in &examples {
                let key = DecodingKey::from_jwk(&other.key).unwrap();
                let verifies = |message: &[u8]| {
                    jsonwebtoken::crypto::verify(&signed.signature, message, &key, algorithm)
                        .unwrap_or(false)
                };
                let is_own = signed.algorithm == algorithm && signed.key == other.key;
                assert_eq!(verifies(b"message"), is_own, "{algorithm:?}, {:?}", signed.key);
                assert!(!verifies(b"massage"));
            }
        }
    }
}

#[test]
fn signing_keys_are_refetched_on_rotation_and_cached_during_an_outage() {
    let first = Signer::new("k1");
    let second = Signer::new("k2");
    let cluster = Cluster::new(&[&first]);
    let keys = || {
        Keys::new(Source::File(cluster.dir.path().join("keys")), cluster.dir.path().join("copy"))
    };
    let seconds = std::time::Duration::from_secs;
    let known = keys();
    known.find("k1", seconds(0)).unwrap();
    cluster.publish(&[&first, &second]);
    // Tokens with unknown keys do not cause a request each time.
    known.find("k2", seconds(1)).unwrap_err();
    known.find("k2", seconds(11)).unwrap();
    // A withdrawn key is refused an hour later.
    cluster.publish(&[&second]);
    known.find("k1", seconds(3_600)).unwrap();
    known.find("k1", seconds(3_612)).unwrap_err();
    // If the keys cannot be read, the known ones stay in use.
    std::fs::remove_file(cluster.dir.path().join("keys")).unwrap();
    known.find("k2", seconds(9_000)).unwrap();
    let away = known.find("k3", seconds(9_011)).unwrap_err();
    assert!(away.chain().contains("could not read"), "{}", away.chain());
}
