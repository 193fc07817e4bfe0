//! Trainers with an agent: what is saved through it, what it keeps when a trainer dies, what a trainer
//! keeps when the agent dies, and what a client that lies can do (nothing).
//!
//! Trainers and agents that are killed are this test binary run again.

mod clock;
mod invalid_requests;
mod memory;
mod own_run;
mod restarts;
mod round_trip;
mod runs;
mod users;
pub mod world;
