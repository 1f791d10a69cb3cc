//! A member indexes new and due jobs between requests. No reply may depend on how far it has got.

use std::time::Duration;

use coterie_core::base::random::Random;
use coterie_core::store::{
    CommandOutcome, Enqueue, KeyRange, QueueAction, StoreCommand, StoreLimits, Take, Timestamp,
};

use super::members::{Members, key};
use super::tasks::{JobSpec, TASKS, Worker};

#[test]
fn a_member_that_indexes_ahead_replies_as_one_that_does_not() {
    let mut random = Random::new(1);
    let mut members = Members::new(StoreLimits::default(), Duration::from_secs(600));
    let worker = Worker::new(0, &TASKS, 2, 1);
    assert!(members.add_worker(&worker));
    members.reload_replica();
    let (mut last_id, mut partial_moves, mut taken) = (0, 0, 0);
    for round in 0..12 {
        let soon = |random: &mut Random| Timestamp(members.now().0 + 1000 * (1 + random.below(3)));
        let (due, expires) = (Some(soon(&mut random)), (round % 3 == 0).then(|| soon(&mut random)));
        let jobs = (0..1500).map(|number| {
            last_id += 1;
            JobSpec { line: (number % 9 == 0).then_some(number % 2), ..JobSpec::new(last_id, "simple") }
                .encode()
        });
        send(
            &mut members,
            QueueAction::Enqueue(Enqueue { jobs: jobs.collect(), due, expires, ..Enqueue::default() }),
        );
        if round % 4 == 0 {
            members.delete([KeyRange::One(key(format!("live/item/{last_id:032x}").as_bytes()))]);
        }
        if random.below(2) == 0 {
            members.store.index_new_jobs();
        }
        // The member's clock may be ahead of the worker's, or behind it.
        let time = Timestamp(members.now().0 + 1000 * random.below(5));
        partial_moves += u32::from(members.store.index_due_jobs(time));
        members.pass(random.below(4));
        let take = Some(Take { isolates: true, ..worker.take(20) });
        taken += send(&mut members, QueueAction::Settle { ends: Vec::new(), take });
        members.check_index();
    }
    assert!(partial_moves > 0 && taken > 0);
}

/// Sends a command to the member and its replica, and returns the number of jobs that it has taken.
fn send(members: &mut Members, action: QueueAction) -> usize {
    let command = members.command(action).into();
    match members.apply(StoreCommand::Queue { queue: key(b""), command }) {
        CommandOutcome::Queue(reply) => reply.offer.map_or(0, |offer| offer.taken.len()),
        other => panic!("{other:?}"),
    }
}
