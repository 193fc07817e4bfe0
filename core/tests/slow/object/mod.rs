//! The object tier against real servers, and against a proxy between it and them.

mod attempts;
mod conditional;
mod credentials;
mod damage;
mod diskless;
mod faults;
mod jobs;
mod kills;
mod lagging;
mod packed;
mod providers;
mod proxy;
mod requests;
mod runs;
mod servers;
mod stores;
mod uploads;

use servers::Place;
use tierkeep::{
    testing::contract::{self, Lack},
    tier::{
        Tier,
        object::{ObjectTier, address::Options},
    },
};

fn open(place: &Place) -> ObjectTier {
    ObjectTier::open(&place.url.parse().expect("address"), &place.options).expect("open")
}

#[test]
fn s3_bucket_passes_the_storage_contract() {
    let place = servers::s3();
    open(&place).check().expect("the bucket is there");
    contract::holds(&|| Box::new(open(&place)) as Box<dyn Tier>);
}

#[test]
fn file_url_passes_the_storage_contract() {
    let dir = tempfile::tempdir().expect("tempdir");
    let url = format!("file://{}/root/run", dir.path().display());
    let open = || tierkeep::tier::object::open(&url, &Options::new()).expect("open");
    contract::holds(&|| Box::new(open()) as Box<dyn Tier>);
    let option = Options::from([("aws_region".into(), "x".into())]);
    let e = tierkeep::tier::object::open(&url, &option).map(drop).expect_err("no options");
    assert!(e.chain().contains("aws_region"), "{}", e.chain());
    assert!(tierkeep::tier::object::open("file://relative", &Options::new()).is_err());
}

#[test]
fn gcs_bucket_passes_the_storage_contract() {
    let place = servers::gcs();
    open(&place).check().expect("the bucket is there");
    assert!(!open(&place).decides_who_was_first().expect("an answer"), "this server can do it");
    // fake-gcs-server knows no uploads in parts in the protocol that `object_store` speaks.
    let lacks = [Lack::Parts];
    contract::holds_but(&|| Box::new(open(&place)) as Box<dyn Tier>, &lacks);
}

#[test]
#[ignore = "make test-system: needs Azurite"]
fn azure_container_passes_the_storage_contract() {
    let place = servers::azure();
    open(&place).check().expect("the container is there");
    contract::holds(&|| Box::new(open(&place)) as Box<dyn Tier>);
}
