//! What it costs rank 0's agent when the ranks of a large job join.

use std::time::Duration;

use tierkeep::{Target, checkpointer::Checkpointer, ids::Id};
use tierkeep_proto::peer::{reply::Answer, request::Ask};

use crate::slow::thousand::{inventory::cpu, names, nodes_max, world::World};

/// Ranks of the job, of which only the first two are real. `TIERKEEP_SIM_NODES=10000` makes them 80,000.
fn ranks() -> u32 {
    u32::try_from(8 * nodes_max()).unwrap().max(5000) // Above 4,096 a record has ranges of ranks.
}

/// How many of them join here.
const JOINS: u32 = 200;

fn begin(world: &World, node: &str, rank: u32, start: Id) -> Checkpointer {
    let ckpt = Checkpointer::open(world.config(node, rank, ranks(), start)).unwrap();
    assert!(ckpt.begin(&Target::Newest.strict()).unwrap().is_none());
    ckpt
}

mod long {
    use super::*;

    #[test]
    fn joining_rank_puts_little_load_on_the_agent_of_rank_0() {
        let at = names(2);
        let world = World::new(&at, Duration::ZERO);
        for attempts in [1, 50] {
            let mut leader = None;
            let mut start = Id::random().unwrap();
            for _ in 0..attempts {
                drop(leader.take());
                start = Id::random().unwrap();
                leader = Some(begin(&world, &at[0], 0, start));
            }
            let second = begin(&world, &at[1], 1, start);
            let mut request = world.joined.lock().unwrap().take().expect("rank 1 has joined");
            let begun = cpu();
            let mut bytes = 0;
            for rank in 2..2 + JOINS {
                let Some(Ask::Joins(joins)) = &mut request.ask else { panic!("{request:?}") };
                let join = &mut joins.claims[0];
                (join.rank, join.nonce) = (rank, Id::random().unwrap().0.to_vec());
                let reply = world.answer(&at[0], request.clone());
                assert!(
                    matches!(reply.answer, Some(Answer::Admitted(ref all)) if all.ranks[0].failure.is_none()),
                    "{reply:?}"
                );
                bytes += prost::Message::encoded_len(&reply);
            }
            let each = (cpu() - begun) / f64::from(JOINS);
            println!(
                "attempt {}: a join costs {:.3} ms of CPU and {} bytes, {} joins {:.1} s",
                if attempts == 1 { 1 } else { attempts + 1 },
                each * 1e3,
                bytes / JOINS as usize,
                ranks(),
                each * f64::from(ranks())
            );
            assert!(bytes / (JOINS as usize) < 1024, "records go to nodes that have them");
            drop((leader, second));
        }
        world.end();
    }
}
