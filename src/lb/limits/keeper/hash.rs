//! The hash that names keys and nodes in the whole fleet: SipHash-1-3 with a fixed key.
//!
//! It is written out so that it inlines into a check, and reads the end of a key without branching on its length. Tables
//! place its result by a secret: see [`BucketBudget`](super::bucket::BucketBudget).

const K0: u64 = 0x7068_616c_616e_7801;
const K1: u64 = 0x6b70;

#[inline(always)]
pub(super) fn hash(text: &str) -> u64 {
    let mut state = [
        K0 ^ 0x736f_6d65_7073_6575,
        K1 ^ 0x646f_7261_6e64_6f6d,
        K0 ^ 0x6c79_6765_6e65_7261,
        K1 ^ 0x7465_6462_7974_6573,
    ];
    let (words, rest) = text.as_bytes().as_chunks();
    for word in words {
        state = round(state, u64::from_le_bytes(*word));
    }
    let end = match text.as_bytes().last_chunk() {
        Some(last) => u64::from_le_bytes(*last) >> 8 >> (56 - 8 * rest.len()),
        None => rest.iter().rfold(0, |end, byte| end << 8 | u64::from(*byte)),
    };
    state = round(state, end | (text.len() as u64) << 56);
    state[2] ^= 0xff;
    let [a, b, c, d] = round(round(round(state, 0), 0), 0);
    a ^ b ^ c ^ d
}

/// Mixes `word` into the state with one round.
#[inline]
const fn round([a, b, c, d]: [u64; 4], word: u64) -> [u64; 4] {
    let a = a.wrapping_add(b);
    let c = c.wrapping_add(d ^ word);
    let b = b.rotate_left(13) ^ a;
    let d = (d ^ word).rotate_left(16) ^ c;
    let a = a.rotate_left(32).wrapping_add(d);
    let c = c.wrapping_add(b);
    [a ^ word, b.rotate_left(17) ^ c, c.rotate_left(32), d.rotate_left(21) ^ a]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use siphasher::sip::SipHasher13;

    proptest! {
        #[test]
        fn the_hash_is_siphash_1_3(text in ".{0,12}|[a-z]{0,300}") {
            let expected = SipHasher13::new_with_keys(0x7068_616c_616e_7801, 0x6b70).hash(text.as_bytes());
            prop_assert_eq!(super::hash(&text), expected);
        }
    }
}
