//! Batches, runs and entries share memory with their source buffers, and must still hold the right commands.

use std::sync::Arc;

use bytes::Bytes;
use coterie_core::base::id::NodeId;
use coterie_core::raft::{CommandBatch, CommandBatchBuilder, Entries, Membership, Position, Run, RunPayload};
use proptest::prelude::*;

fn commands() -> impl Strategy<Value = Vec<Vec<u8>>> {
    prop::collection::vec(prop::collection::vec(any::<u8>(), 0..20), 0..12)
}

fn listed(batch: &CommandBatch) -> Vec<Vec<u8>> {
    batch.iter().map(<[u8]>::to_vec).collect()
}

/// Returns the size of a command including its length prefix.
fn size(command: &[u8]) -> usize {
    command.len() + 4
}

/// Returns whether `inner` points into the memory of `outer`.
fn points_into(inner: &Bytes, outer: &Bytes) -> bool {
    outer.as_ptr_range().start <= inner.as_ptr_range().start
        && inner.as_ptr_range().end <= outer.as_ptr_range().end
}

mod batches {
    use super::*;

    proptest! {
        #[test]
        fn hold_their_commands(commands in commands()) {
            let batch = CommandBatch::new(&commands);
            prop_assert_eq!(batch.len(), commands.len());
            prop_assert_eq!(batch.is_empty(), commands.is_empty());
            prop_assert_eq!(listed(&batch), commands);
        }

        #[test]
        fn decode_only_with_the_right_count(commands in commands(), other in 0..20u32) {
            let batch = CommandBatch::new(&commands);
            let read = CommandBatch::from_bytes(batch.bytes().clone(), other);
            prop_assert_eq!(read, (other as usize == commands.len()).then_some(batch));
        }

        #[test]
        fn do_not_decode_from_truncated_or_padded_bytes(
            commands in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..20), 1..8),
            cut in 1..200usize,
        ) {
            let whole = CommandBatch::new(&commands).bytes().clone();
            let count = commands.len() as u32;
            prop_assert_eq!(CommandBatch::from_bytes(whole.slice(..whole.len().saturating_sub(cut)), count), None);
            let longer: Vec<u8> = whole.iter().copied().chain([0]).collect();
            prop_assert_eq!(CommandBatch::from_bytes(longer.into(), count), None);
        }

        #[test]
        fn decode_from_random_bytes_only_if_those_are_a_valid_encoding(noise in prop::collection::vec(any::<u8>(), 0..40), count in 0..6u32) {
            if let Some(batch) = CommandBatch::from_bytes(noise.clone().into(), count) {
                prop_assert_eq!(listed(&batch).len(), count as usize);
                prop_assert_eq!(CommandBatch::new(listed(&batch)).bytes().to_vec(), noise);
            }
        }

        #[test]
        fn slice_like_lists_and_share_the_bytes(commands in commands(), from in 0..14usize, more in 0..14usize) {
            let batch = CommandBatch::new(&commands);
            let slice = batch.slice(from, from + more);
            let (start, end) = (from.min(commands.len()), (from + more).min(commands.len()));
            prop_assert_eq!(listed(&slice), &commands[start..end]);
            prop_assert!(slice.is_empty() || points_into(slice.bytes(), batch.bytes()));
        }

        #[test]
        fn give_each_command_without_copying(commands in commands()) {
            let batch = CommandBatch::new(&commands);
            for (shared, command) in batch.shared().zip(&commands) {
                prop_assert_eq!(&shared[..], &command[..]);
                prop_assert!(shared.is_empty() || points_into(&shared, batch.bytes()));
            }
            prop_assert_eq!(batch.shared().count(), commands.len());
        }

        #[test]
        fn count_the_commands_that_fit_a_byte_limit(commands in commands(), bytes in 0..120usize) {
            let naive = (0..=commands.len())
                .rev()
                .find(|&count| commands[..count].iter().map(|command| size(command)).sum::<usize>() <= bytes);
            prop_assert_eq!(Some(CommandBatch::new(&commands).fit(bytes)), naive);
        }

        #[test]
        fn are_equal_however_they_were_built(one in commands(), two in commands()) {
            let mut builder = CommandBatchBuilder::default();
            for command in &one {
                builder.push(command);
            }
            builder.extend(&CommandBatch::new(&two));
            prop_assert_eq!(builder.len(), one.len() + two.len());
            prop_assert_eq!(builder.bytes(), one.iter().chain(&two).map(|command| size(command)).sum::<usize>());
            let sealed = builder.seal();
            prop_assert!(builder.is_empty() && builder.bytes() == 0);
            prop_assert_eq!(sealed, CommandBatch::new(one.iter().chain(&two)));
        }
    }

    #[test]
    fn refuse_a_huge_length_or_count() {
        assert_eq!(CommandBatch::from_bytes(Bytes::from_static(&[0xff; 4]), 1), None);
        assert_eq!(CommandBatch::from_bytes(Bytes::from_static(&[0xff; 9]), 1), None);
        assert_eq!(CommandBatch::from_bytes(Bytes::new(), u32::MAX), None);
    }
}

mod runs {
    use super::*;

    fn run(term: u64, first: u64, commands: &[&str]) -> Run {
        Run { term, first, payload: RunPayload::Commands(CommandBatch::new(commands)) }
    }

    #[test]
    fn report_their_last_index() {
        assert_eq!(run(2, 5, &["a", "b", "c"]).last(), 7);
        let blank = Run { term: 3, first: 8, payload: RunPayload::Blank };
        let membership = Membership::of([NodeId(1)]);
        let change = Run { term: 3, first: 9, payload: RunPayload::Membership(Arc::new(membership)) };
        assert_eq!((blank.len(), blank.last(), change.len(), change.last()), (1, 8, 1, 9));
    }

    proptest! {
        #[test]
        fn slice_by_index_within_their_bounds(first in 1..50u64, count in 1..10u64, from in 0..60u64, length in 0..60u64) {
            let commands: Vec<String> = (first..first + count).map(|index| format!("c{index}")).collect();
            let run = Run { term: 4, first, payload: RunPayload::Commands(CommandBatch::new(&commands)) };
            let to = from + length;
            // The requested range must overlap the run.
            prop_assume!(from <= run.last() && to >= first);
            let slice = run.slice(from, to);
            prop_assert_eq!((slice.first, slice.last(), slice.term), (from.max(first), to.min(run.last()), 4));
            let RunPayload::Commands(batch) = &slice.payload else { panic!("still commands") };
            let expected: Vec<String> = (slice.first..=slice.last()).map(|index| format!("c{index}")).collect();
            prop_assert!(batch.iter().eq(expected.iter().map(String::as_bytes)));
            // Cutting a run into pieces must not change the total size.
            let pieces = (first..first + count).map(|index| run.slice(index, index).bytes()).sum::<usize>();
            prop_assert_eq!(pieces, run.bytes());
        }
    }

    #[test]
    fn with_consecutive_indexes_and_nondecreasing_terms_are_well_formed() {
        let good: Entries =
            [run(1, 1, &["a"]), run(1, 2, &["b", "c"]), run(4, 4, &["d"])].into_iter().collect();
        assert!(good.well_formed() && Entries::new().well_formed());
        assert_eq!(good.last(), Some(Position { term: 4, index: 4 }));
        assert_eq!((good.first(), good.len()), (Some(1), 4));
        assert!(good.bytes() > 4);
    }

    #[test]
    fn with_a_gap_a_lower_term_no_entries_or_an_invalid_index_are_malformed() {
        let cases: [&[Run]; 6] = [
            &[run(1, 1, &["a"]), run(1, 3, &["b"])],
            &[run(1, 1, &["a", "b"]), run(1, 2, &["c"])],
            &[run(2, 1, &["a"]), run(1, 2, &["b"])],
            &[run(1, 1, &[])],
            &[run(1, 0, &["a"])],
            &[run(1, u64::MAX, &["a"])],
        ];
        for runs in cases {
            // `collect` accepts any runs, as a decoder may read them. `push` is for runs that the core builds
            // itself.
            assert!(!runs.iter().cloned().collect::<Entries>().well_formed(), "{runs:?}");
        }
    }

    #[test]
    fn have_positions_ordered_by_term_and_then_by_index() {
        // §3.6.1: the log with the later last term is more up-to-date; if the terms are equal, the longer log
        // is.
        let at = |term, index| Position { term, index };
        assert!(at(2, 1) > at(1, 9) && at(2, 2) > at(2, 1) && at(0, 0) < at(1, 1));
    }
}
