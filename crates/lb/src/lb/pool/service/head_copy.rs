//! A copy of a request's head, from which another attempt can be made.
//!
//! A clone would share the server's read buffer until the response, so that hyper allocates another
//! for each request. That cost a proxy about 1% of its throughput.

use http::uri::PathAndQuery;
use http::{Extensions, HeaderName, HeaderValue, Method, Request, Version, request::Parts};

/// Separates the encoded fields. No path, header name or header value can contain it.
const SEPARATOR: u8 = b'\n';

/// The bytes that the encoding adds to each header: two separators, and one for its sensitivity.
const HEADER_OVERHEAD: usize = 3;

pub(super) struct HeadCopy {
    method: Method,
    version: Version,
    extensions: Extensions,
    /// The path, followed by each header's name and value. A byte before each value says whether it
    /// is sensitive.
    encoded: Vec<u8>,
}

impl HeadCopy {
    pub(super) fn new(head: &Parts) -> Self {
        let path = head.uri.path_and_query().map_or("/", PathAndQuery::as_str);
        let headers_len: usize = head
            .headers
            .iter()
            .map(|(name, value)| name.as_str().len() + value.len() + HEADER_OVERHEAD)
            .sum();

        let mut encoded = Vec::with_capacity(path.len() + headers_len);
        encoded.extend_from_slice(path.as_bytes());
        for (name, value) in &head.headers {
            encoded.push(SEPARATOR);
            encoded.extend_from_slice(name.as_ref());
            let sensitivity_byte = u8::from(value.is_sensitive());
            encoded.extend_from_slice(&[SEPARATOR, sensitivity_byte]);
            encoded.extend_from_slice(value.as_bytes());
        }

        Self {
            method: head.method.clone(),
            version: head.version,
            extensions: head.extensions.clone(),
            encoded,
        }
    }

    pub(super) const fn method(&self) -> &Method {
        &self.method
    }

    /// The head, whose URI has only the path and the query.
    pub(super) fn restore(&self) -> http::Result<Parts> {
        let mut fields = self.encoded.split(|byte| *byte == SEPARATOR);
        let raw_path = fields.next().unwrap_or_default();
        let path = PathAndQuery::try_from(raw_path)?;

        let mut request = Request::builder()
            .method(self.method.clone())
            .version(self.version)
            .uri(path);

        while let Some(raw_name) = fields.next() {
            let Some([sensitivity_byte, raw_value @ ..]) = fields.next() else {
                break;
            };

            let mut value = HeaderValue::from_bytes(raw_value)?;
            value.set_sensitive(*sensitivity_byte != 0);
            let name = HeaderName::from_bytes(raw_name)?;
            request = request.header(name, value);
        }

        let (mut head, ()) = request.body(())?.into_parts();
        head.extensions = self.extensions.clone();
        Ok(head)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_head_has_all_but_the_authority() {
        let mut secret = HeaderValue::from_bytes(b"caf\xe9\t: x").unwrap();
        secret.set_sensitive(true);
        let uris = [
            "https://shop.example/a%20b?c=d",
            "http://shop.example?c=d",
            "/",
            "*",
        ];

        for uri in uris {
            let request = Request::put(uri)
                .version(Version::HTTP_2)
                .extension(7_u8)
                .header("cookie", "a")
                .header("x-empty", "")
                .header("cookie", &secret);
            let (head, ()) = request.body(()).unwrap().into_parts();

            let restored = HeadCopy::new(&head).restore().unwrap();

            assert_eq!(restored.uri.path(), head.uri.path());
            assert_eq!(restored.uri.query(), head.uri.query());
            assert_eq!(restored.method, head.method);
            assert_eq!(restored.version, head.version);
            assert_eq!(restored.headers, head.headers);
            assert_eq!(restored.extensions.get(), Some(&7_u8));

            let cookies = restored.headers.get_all("cookie");
            let sensitivities: Vec<_> = cookies.iter().map(HeaderValue::is_sensitive).collect();
            assert_eq!(sensitivities, [false, true]);
        }
    }
}
