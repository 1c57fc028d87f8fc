//! Validates the request headers of a `[[check]]`. Their values may be secrets, so no error and no
//! `Debug` shows one.

use hyper::{
    HeaderMap,
    header::{HOST, HeaderName, HeaderValue},
};

use crate::agent::setting_values::is_visible_ascii;

const HEADERS_MAX: usize = 100;
/// The headers that frame a request, which is the client's job.
const FRAMING_HEADERS: [&str; 3] = ["content-length", "te", "transfer-encoding"];

/// Reads the keys `headers` and `host`.
pub(super) fn read(table: Option<toml::Value>, host: Option<String>) -> Result<HeaderMap, String> {
    let table = match table {
        None => toml::Table::new(),
        Some(toml::Value::Table(table)) if table.len() <= HEADERS_MAX => table,
        Some(_) => {
            return Err(format!(
                "headers are a table such as {{ X-Token = \"…\" }}, of up to {HEADERS_MAX}"
            ));
        }
    };

    let mut headers = HeaderMap::new();
    let host = host.map(|host| (HOST.to_string(), toml::Value::from(host)));
    for (name, value) in host.into_iter().chain(table) {
        let name = HeaderName::try_from(name)
            .map_err(|_| "a header's name has only letters, digits and dashes")?;
        if FRAMING_HEADERS.contains(&name.as_str()) {
            return Err(format!(
                "header {name}: the check frames its request itself; take it out"
            ));
        }

        let Some(mut value) = parse_value(&name, &value) else {
            return Err(format!(
                "header {name}: use a valid text of one line, in quotes"
            ));
        };
        value.set_sensitive(true);

        let previous = headers.insert(&name, value);
        if previous.is_some() {
            return Err(format!("header {name}: it is given twice; keep one"));
        }
    }

    Ok(headers)
}

fn parse_value(name: &HeaderName, raw: &toml::Value) -> Option<HeaderValue> {
    let text = raw.as_str()?.trim_matches(' ');
    if *name == HOST && !is_visible_ascii(text) {
        return None;
    }

    HeaderValue::from_str(text).ok()
}
