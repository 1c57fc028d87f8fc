//! Adds up the entries that several balancers have for one key.
//!
//! HAProxy keeps a rate as three numbers: the age of the current period, its count, and the
//! previous period's count. It reads them as `current + previous × (1 − age / period)`. Periods
//! begin at different times in each HAProxy, so the counts cannot simply be added. But the sum
//! falls in a straight line until the first of the periods ends, and one triple describes that line
//! exactly.

use super::layout::{self, CONN_CUR, GPT0, StoredType, TableLayout};

/// The lifetime of an entry without summands, in milliseconds. The protocol cannot delete an entry.
const ZEROS_LIFETIME: u64 = 1;
/// Rates are added in these fractions of an event, so that rounding errors do not add up.
const FRACTIONS: u128 = 1_024;

/// One HAProxy's entry. Times are in milliseconds.
pub(super) struct Summand<'a> {
    pub(super) types: &'a [StoredType],
    pub(super) numbers: &'a [u64],
    /// The time since HAProxy sent the numbers.
    pub(super) age: u64,
    pub(super) lifetime: u64,
}

/// An entry of a table that receives sums. Times are in milliseconds.
pub(super) struct EntrySum {
    pub(super) numbers: Vec<u64>,
    pub(super) lifetime: u32,
    /// The time after which the entry must be sent again even if no summand changes.
    pub(super) valid_for: Option<u32>,
}

impl EntrySum {
    pub(super) fn new(table: &TableLayout, summands: &[Summand<'_>]) -> Self {
        let longest = summands
            .iter()
            .map(|summand| summand.lifetime)
            .max()
            .unwrap_or(ZEROS_LIFETIME);
        let lifetime = narrow(longest).min(table.expire);
        let mut sum = Self {
            numbers: Vec::new(),
            lifetime,
            valid_for: None,
        };
        for summand in summands
            .iter()
            .filter(|summand| summand.lifetime < longest || table.expire == 0)
        {
            sum.expire_in(summand.lifetime);
        }
        if table.expire != 0 && longest > table.expire.into() {
            sum.expire_in((table.expire / 2).into());
        }
        for stored in &table.types {
            // HAProxy ignores a peer's conn_cur unless the table is `recv-only`, which needs
            // version 3.2.
            let id = if stored.id == GPT0 {
                CONN_CUR
            } else {
                stored.id
            };
            let found = summands
                .iter()
                .filter_map(|one| Some((layout::find(id, one.types, one.numbers)?, one.age)));
            for element in 0..usize::from(stored.elements) {
                if stored.is_rate() {
                    let rates = found.clone().filter_map(|((source, numbers), delay)| {
                        Rate::after(delay, *numbers.as_chunks().0.get(element)?, source.period)
                    });
                    sum.push_rate(stored.period, &rates.collect::<Vec<_>>());
                } else {
                    let counts = found
                        .clone()
                        .filter_map(|((_, numbers), _)| numbers.get(element).copied());
                    sum.numbers
                        .push(counts.fold(0, u64::saturating_add).min(stored.count_max()));
                }
            }
        }
        sum
    }

    /// Appends the sum of `rates`, each scaled to `period`.
    fn push_rate(&mut self, period: u32, rates: &[Rate]) {
        let remaining = rates
            .iter()
            .map(|rate| rate.remaining)
            .fold(period, u32::min);
        let mut current = 0;
        let mut previous = 0;
        for rate in rates {
            let from = u128::from(rate.period);
            let to = u128::from(period);
            let at_end =
                rate.current * from + rate.previous * u128::from(rate.remaining - remaining);
            current += FRACTIONS * at_end * to / (from * from);
            previous += FRACTIONS * rate.previous * to * to / (from * from);
        }
        let rounded = |fractions: u128| narrow((fractions + FRACTIONS / 2) / FRACTIONS);
        // HAProxy reads the rate into 32 bits, where an overflow would look like a low rate.
        let room = u128::from(u32::MAX - rounded(current)) * u128::from(period)
            / u128::from(remaining.max(1));
        let triple = [
            period - remaining,
            rounded(current),
            rounded(previous).min(narrow(room)),
        ];
        self.numbers.extend(triple.map(u64::from));
        if rates.len() > 1 || rates.iter().any(|rate| rate.period != period) {
            self.expire_in(remaining.into());
        }
    }

    fn expire_in(&mut self, time: u64) {
        self.valid_for = Some(narrow(time).min(self.valid_for.unwrap_or(u32::MAX)));
    }
}

struct Rate {
    period: u32,
    /// The time until the current period ends.
    remaining: u32,
    current: u128,
    previous: u128,
}

impl Rate {
    /// The state of a rate `delay` after it was sent, or `None` if it has fallen to zero.
    fn after(delay: u64, [age, current, previous]: [u64; 3], period: u32) -> Option<Self> {
        // The age is negative, in 32 bits, if the thread that sent it lags behind the one that
        // began the period.
        let age = if age > u64::from(u32::MAX - 1_000) {
            delay
        } else {
            age.saturating_add(delay)
        };
        let (current, previous) = match age.checked_div(period.into())? {
            0 => (narrow(current).into(), narrow(previous).into()),
            1 => (0, narrow(current).into()),
            _ => return None,
        };
        let remaining = period - narrow(age % u64::from(period));
        (current + previous > 0).then_some(Self {
            period,
            remaining,
            current,
            previous,
        })
    }
}

fn narrow(number: impl TryInto<u32>) -> u32 {
    number.try_into().unwrap_or(u32::MAX)
}
