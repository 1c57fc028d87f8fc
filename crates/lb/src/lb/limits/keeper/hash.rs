//! The hash that names keys and nodes in the whole fleet: SipHash-1-3 with a fixed key.
//!
//! Tables mix its result with a secret: see [`BucketBudget`](super::bucket::BucketBudget).

use siphasher::sip::SipHasher13;

/// The two halves of the fixed key.
const K0: u64 = 0x7068_616c_616e_7801;
const K1: u64 = 0x6b70;

#[inline(always)]
pub(super) fn hash(text: &str) -> u64 {
    SipHasher13::new_with_keys(K0, K1).hash(text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::hash;

    /// All nodes must give a key the same name and keeper.
    #[test]
    fn the_hash_is_siphash_1_3_with_the_fixed_key() {
        assert_eq!(hash(""), 0x9125_c52f_923d_083b);
        assert_eq!(hash("lb-1"), 0xfe9d_fc11_3336_ff8a);
        assert_eq!(hash("user=ann"), 0xe505_ac51_36f0_a81d);
        assert_eq!(hash("192.0.2.7"), 0xb07f_6652_c4b9_a96e);
        assert_eq!(
            hash("edge/remote_address=2001:db8:0:1::/64"),
            0x937c_52f6_f00a_68f8
        );
    }
}
