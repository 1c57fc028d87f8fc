//! Validates the request headers of a `[[check]]`. Their values may be secrets, so no error and no `Debug` shows one.

use hyper::{
    HeaderMap,
    header::{HOST, HeaderName, HeaderValue},
};

use crate::agent::input::is_word;

const HEADERS_MAX: usize = 100;
/// The headers that frame a request, which is the client's job.
const FRAMING: [&str; 3] = ["content-length", "te", "transfer-encoding"];

/// Reads the keys `headers` and `host`.
pub(super) fn read(given: Option<toml::Value>, host: Option<String>) -> Result<HeaderMap, String> {
    let given = match given {
        None => toml::Table::new(),
        Some(toml::Value::Table(given)) if given.len() <= HEADERS_MAX => given,
        Some(_) => {
            return Err(format!("headers are a table such as {{ X-Token = \"…\" }}, of up to {HEADERS_MAX}"));
        }
    };
    let mut headers = HeaderMap::new();
    for (name, value) in host.map(|host| (HOST.to_string(), host.into())).into_iter().chain(given) {
        let name =
            HeaderName::try_from(name).map_err(|_| "a header's name has only letters, digits and dashes")?;
        if FRAMING.contains(&name.as_str()) {
            return Err(format!("header {name}: the check frames its request itself; take it out"));
        }
        let text =
            value.as_str().map(|text| text.trim_matches(' ')).filter(|text| name != HOST || is_word(text));
        let value = text.and_then(|text| HeaderValue::from_str(text).ok());
        let mut value =
            value.ok_or_else(|| format!("header {name}: use a valid text of one line, in quotes"))?;
        value.set_sensitive(true);
        if headers.insert(&name, value).is_some() {
            return Err(format!("header {name}: it is given twice; keep one"));
        }
    }
    Ok(headers)
}
