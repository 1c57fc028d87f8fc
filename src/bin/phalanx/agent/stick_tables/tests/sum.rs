//! Compares sums with a model of the way HAProxy reads a rate.

use proptest::{collection::vec, prelude::*};

use super::fleet::{HTTP_REQ_CNT, PERIOD, RATE, counter, layout, read_rate};
use crate::agent::stick_tables::{
    layout::{StoredType, TableLayout},
    sum::{EntrySum, Summand},
};

const BYTES_OUT_CNT: u8 = 15;

/// Sums entries of the data type `from` into a table of `to`. Each entry has its numbers and age.
/// The numbers of a rate are the age of its current period, that period's count, and the previous
/// period's count.
fn sum_of<const N: usize>(
    from: StoredType,
    to: StoredType,
    entries: &[([u64; N], u64)],
) -> EntrySum {
    let types = &[from];
    let summands = entries.iter().map(|(numbers, age)| Summand {
        types,
        numbers,
        age: *age,
        lifetime: 50_000,
    });
    let summands: Vec<_> = summands.collect();

    let table = TableLayout {
        types: vec![to],
        ..layout("/t_fleet")
    };
    EntrySum::new(&table, &summands)
}

proptest! {
    #[test]
    fn a_summed_rate_reads_as_the_sum_of_the_rates_for_as_long_as_it_is_valid(
        rates in vec(([0..2 * PERIOD, 0..100_000, 0..100_000], 0..PERIOD), 0..6),
        percent in 0..=100_u64,
    ) {
        let sum = sum_of(RATE, RATE, &rates);
        let validity = sum.valid_for.map_or(3 * PERIOD, u64::from); // then all rates have decayed
        let delay = validity * percent / 100;

        let readings = rates.iter().map(|(numbers, age)| read_rate(numbers, age + delay));
        let expected: u64 = readings.sum();
        let actual = read_rate(&sum.numbers, delay);

        // Each reading is rounded down.
        prop_assert!(actual.abs_diff(expected) <= rates.len() as u64);
    }
}

#[test]
fn a_rate_of_another_period_is_scaled() {
    let short_rate = StoredType {
        period: RATE.period / 10,
        ..RATE
    };

    let period_age = 500;
    let current_count = 30;
    let previous_count = 40;
    let entry = ([period_age, current_count, previous_count], 0);

    let sum = sum_of(short_rate, RATE, &[entry]);
    assert_eq!(read_rate(&sum.numbers, 0), 500);
}

#[test]
fn a_rate_with_a_slightly_negative_age_counts() {
    let minus_one_ms = u64::from(u32::MAX);

    let sum = sum_of(RATE, RATE, &[([minus_one_ms, 3, 4], 0)]);
    assert_eq!(sum.numbers, [0, 3, 4]);
}

#[test]
fn sums_saturate_where_haproxy_would_wrap_around() {
    let large = 3_000_000_000;
    let max = u64::from(u32::MAX);

    let sum = sum_of(RATE, RATE, &[([0, large / 2, large / 2], 0); 2]);
    assert_eq!(read_rate(&sum.numbers, 0), max);

    let requests = counter(HTTP_REQ_CNT);
    let bytes = counter(BYTES_OUT_CNT);
    let entries = [([large], 0); 2];
    assert_eq!(sum_of(requests, requests, &entries).numbers, [max]);
    assert_eq!(sum_of(bytes, bytes, &entries).numbers, [2 * large]);
}
