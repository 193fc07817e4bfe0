"""The installed agents are replaced one after the other while a job trains, as in an upgrade."""

from __future__ import annotations

import pytest
from nodes_job import Job, cluster

pytestmark = pytest.mark.long


@pytest.mark.parametrize("misses_a_save", [False, True])
def test_restart_of_the_agents_costs_no_save(misses_a_save: bool) -> None:
    """With many slots, some hold steps whose records rank 0 has deleted long ago."""
    with cluster(2) as lab:
        running = [node.start_agent() for node in lab.nodes]
        lab.gathered(lab.nodes)
        job = Job(lab.nodes, TIERKEEP_AGENT=str(lab.nodes[0].socket))
        assert job.restore(f"file://{lab.root}/gpt", disk=f"{lab.here}/disk", slots=5) == 0
        steps = iter(range(1, 100))

        def train() -> None:
            for _ in range(6):
                job.save(next(steps), "object")

        for node, agent in zip(lab.nodes, running, strict=True):
            train()
            agent.terminate()
            agent.wait()
            if misses_a_save:
                job.send(f"save({next(steps)}, 'object')")
            node.start_agent()
            lab.gathered(lab.nodes)
            if misses_a_save:
                job.values()
        train()
        assert "not saved" not in str(job.each("logged"))
        job.close()
