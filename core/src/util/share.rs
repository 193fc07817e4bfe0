//! Estimates how much of its node one rank may use. With JAX, one rank has all devices of the node.

/// A larger shard is taken to be the state of several devices.
const DEVICE_BYTES: u64 = 64 << 30;

/// The threads or connections for a shard of `bytes`, if the state of one device gets `each`. This goes
/// by size, because agents do not know the devices of a rank.
pub(crate) fn scaled(each: usize, bytes: u64) -> usize {
    each * (bytes / DEVICE_BYTES).clamp(1, 8) as usize
}

/// The number of ranks that the launcher has started on this node. 1 if it is unknown.
pub(crate) fn local_ranks(variable: impl Fn(&str) -> Option<String>) -> usize {
    let names = [
        "LOCAL_WORLD_SIZE",
        "OMPI_COMM_WORLD_LOCAL_SIZE",
        "MPI_LOCALNRANKS",
        "SLURM_STEP_TASKS_PER_NODE",
    ];
    // Slurm writes lists such as "8(x2),4".
    let count = |name| variable(name)?.split(['(', ',']).next()?.parse().ok();
    names.into_iter().find_map(count).unwrap_or(1).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thread_count_scales_with_the_state_size_up_to_a_limit() {
        assert_eq!([0, 100, 256, 1200].map(|gib| scaled(4, gib << 30)), [4, 4, 16, 32]);
    }

    #[test]
    fn number_of_ranks_on_a_node_is_read_from_launcher_variables() {
        let with = |set: &str, value: &str| local_ranks(|name| (name == set).then(|| value.into()));
        assert_eq!(with("LOCAL_WORLD_SIZE", "4"), 4);
        assert_eq!(with("SLURM_STEP_TASKS_PER_NODE", "8(x2),4"), 8);
        assert_eq!([with("LOCAL_WORLD_SIZE", "0"), with("WORLD_SIZE", "8")], [1, 1]);
    }
}
