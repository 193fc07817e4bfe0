//! What tierkeep's processes say to each other, as types. The sentences are in `proto/*.proto`.
//! After a change there, run `make proto`.

/// The number of the protocols between trainers, commands and agents. Processes with different
/// numbers refuse each other. While it stays the same, messages only gain fields.
pub const PROTOCOL: u32 = 2;

/// A trainer and the agent of its node, over one unix socket.
///
/// A frame is four bytes of length (little-endian), then a message: [`Request`](trainer::Request)
/// from the trainer, [`Reply`](trainer::Reply) from the agent. Descriptors travel beside a frame's
/// first byte.
#[allow(unreachable_pub, clippy::all)]
pub mod trainer {
    include!("generated/tierkeep.trainer.rs");
}

/// One agent and another.
#[allow(unreachable_pub, clippy::all)]
pub mod peer {
    include!("generated/tierkeep.peer.rs");
}

/// One agent and another, by gRPC.
#[cfg(feature = "control")]
#[allow(unreachable_pub, clippy::all)]
pub mod peer_service {
    include!("generated/tierkeep.peer.Peer.rs");
}

/// A kubelet, and what offers an agent's socket to its pods.
#[cfg(feature = "control")]
#[allow(unreachable_pub, clippy::all)]
pub mod deviceplugin {
    include!("generated/v1beta1.rs");
}

/// People and programs, and an agent: gRPC over a unix socket that only the agent's user can open.
#[cfg(feature = "control")]
#[allow(unreachable_pub, clippy::all)]
pub mod control {
    include!("generated/tierkeep.control.rs");
}

#[cfg(feature = "control")]
mod json;
