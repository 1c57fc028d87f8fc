//! Sorts requests by the size of their heads, so that only similar ones share a connection.
//!
//! An HTTP/2 server may end the whole connection for a head that is too large, since all heads
//! share their compression (RFC 9113, 10.5.1). Many servers do not announce their limit. Refusing
//! such a request here would be wrong for those that allow more.

use http::Request;

/// The lowest common limit: nginx applies it to each field, and gRPC's servers to all fields
/// together.
const HEAD_LEN_MAX: usize = 8 * 1024;
/// The number of size classes. Each has heads up to twice as long as the one before, and the last
/// has all heads over 128 KiB.
pub(super) const SIZE_CLASSES: usize = 6;
/// The bytes that a field counts besides its name and value (RFC 9113, 6.5.2).
const FIELD_OVERHEAD: usize = 32;
/// An allowance for the fields of the method, the scheme, the authority and the path.
const PSEUDO_FIELDS_LEN: usize = 256;
/// The maximum number of bytes to which Huffman coding expands a rare byte (RFC 7541, appendix B).
const EXPANSION_MAX: usize = 4;

/// The size class of a request's head: 0 up to `HEAD_LEN_MAX`, and one more for each doubling.
pub(super) fn size_class<B>(request: &Request<B>) -> usize {
    // Most heads are small enough even if every byte expands, so their bytes need not be read.
    let worst_case_len = head_len(request, |bytes| bytes.len() * EXPANSION_MAX);
    if worst_case_len <= HEAD_LEN_MAX {
        return 0;
    }

    let multiple_of_limit = head_len(request, max_encoded_len).div_ceil(HEAD_LEN_MAX);
    let doublings = multiple_of_limit.next_power_of_two().ilog2() as usize;
    let last_class = SIZE_CLASSES - 1;
    doublings.min(last_class)
}

fn head_len<B>(request: &Request<B>, len_of: impl Fn(&[u8]) -> usize) -> usize {
    let path = request
        .uri()
        .path_and_query()
        .map_or("", |path| path.as_str());
    let field_lens = request.headers().iter().map(|(name, value)| {
        len_of(name.as_str().as_bytes()) + len_of(value.as_bytes()) + FIELD_OVERHEAD
    });

    PSEUDO_FIELDS_LEN + len_of(path.as_bytes()) + field_lens.sum::<usize>()
}

/// An upper bound on the length after Huffman coding, which does not expand the common bytes.
fn max_encoded_len(bytes: &[u8]) -> usize {
    let is_common = |byte: &&u8| byte.is_ascii_alphanumeric() || b" %&*,-./:;=_".contains(byte);
    let common_count = bytes.iter().filter(is_common).count();
    let rare_count = bytes.len() - common_count;
    common_count + rare_count * EXPANSION_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_class_depends_on_fields_path_and_huffman_expansion() {
        let with_cookie = |cookie: Vec<u8>| Request::get("/").header("cookie", cookie);
        let many_fields = (0..250).fold(Request::get("/"), |head, _| head.header("x", "1"));

        let cases = [
            (with_cookie(vec![b'x'; 7_000]), 0),
            (with_cookie(vec![b'x'; 8_200]), 1),
            (with_cookie(vec![0xff; 2_600]), 1),
            (Request::get("/x".repeat(4_100)), 1),
            (many_fields, 1),
            (with_cookie(vec![b'x'; 70_000]), 4),
            (with_cookie(vec![b'x'; 700_000]), 5),
        ];

        for (head, expected_class) in cases {
            let request = head.body(()).unwrap();
            assert_eq!(size_class(&request), expected_class);
        }
    }
}
