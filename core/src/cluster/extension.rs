//! A request of `session::extension`, from a trainer to its agent.

use tierkeep_proto::trainer::{List, request::Call};

const TIER: i32 = 1000;

pub(crate) fn trainer_request(json: String) -> Call {
    Call::List(List { tier: TIER, dir: json })
}

pub(crate) fn trainer_request_in(list: &List) -> Option<&str> {
    (list.tier == TIER).then_some(&list.dir)
}
