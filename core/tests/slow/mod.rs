//! Tests that start object stores or large clusters. `make test-slow` runs every module of this name.

pub mod object;
pub mod thousand;
