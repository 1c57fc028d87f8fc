//! Builds the request of a command from its arguments.

use std::{
    io::{Read, stdin},
    time::Duration,
};

use serde_json::Value;

use crate::{
    client::{
        apply, limits,
        options::{Ask, BackendsCommand, DEFAULT_WAIT, Floor, Which},
        orders,
        protocol::{REQUEST_LEN_MAX, Request},
        roll,
    },
    report::Failure,
};

#[expect(clippy::too_many_lines, reason = "one arm for each command")]
pub(in crate::client) fn request(command: &Ask, json: bool) -> Result<Request, Failure> {
    let millis = |span: &Duration| u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
    let author = orders::who();

    Ok(match command.clone() {
        Ask::Members { .. } | Ask::Top { .. } => Request::Members {},
        Ask::Balancers { .. } => Request::Balancers {},
        Ask::Info => Request::Info {},
        Ask::Watch {
            state_type,
            nodes,
            backends,
        } => Request::Watch {
            state_type,
            nodes,
            backends,
            complete: false,
        },
        Ask::Get {
            state_type,
            key,
            limit,
        } => Request::Get {
            state_type,
            key,
            limit,
        },
        Ask::Set {
            state_type,
            key,
            value,
            ttl,
            urgent,
            wait,
        } => Request::Set {
            state_type,
            key,
            value: given(&value, json)?,
            urgent,
            ttl: ttl.as_ref().map(millis),
            wait: wait.as_ref().map(millis),
        },
        Ask::Remove { state_type, key } => Request::Remove { state_type, key },
        Ask::Keys {
            state_type,
            prefix,
            limit,
        } => Request::Keys {
            state_type,
            prefix,
            limit,
        },
        Ask::Stats { .. } => Request::Stats {},
        Ask::Explain { node } => Request::Explain { node },
        Ask::Forget { node } => Request::Forget { node, who: author },
        Ask::Join { addresses } => Request::Join { addresses },
        Ask::Leave => Request::Leave {},
        Ask::Reload => Request::Reload {},
        Ask::Events { limit } => Request::Events { limit },
        Ask::Backends { about: None, .. } => Request::Backends { backend: None },
        Ask::Backends {
            about: Some(subcommand),
            ..
        } => about_backend(subcommand, author),
        Ask::Export => Request::Export {},
        Ask::Apply(options) => Request::Apply(apply::request(&options)),
        Ask::Sources => Request::Sources {},
        Ask::Roll(options) => roll::request(&options)?,
        Ask::Drain {
            which: selection,
            why: reason,
            wait,
            then_close,
            strict,
            lasts: lifetime,
            force,
            floor: Floor { below_floor },
        } => {
            let wait = waited(wait, then_close).as_ref().map(millis);
            let lifetime = lifetime.as_ref().map(millis);
            let then_close = then_close.as_ref().map(millis);
            let (backend, also, zone) = selection.into_fields();
            Request::Drain {
                backend,
                also,
                zone,
                then_close,
                strict,
                why: reason,
                who: author,
                lasts: lifetime,
                wait,
                force,
                below_floor,
            }
        }
        Ask::Undrain {
            which: selection, ..
        } => {
            let (backend, also, zone) = selection.into_fields();
            Request::Undrain {
                backend,
                also,
                zone,
                who: author,
            }
        }
        Ask::Enable { which: selection } => {
            let (backend, also, zone) = selection.into_fields();
            Request::Enable {
                backend,
                also,
                zone,
                who: author,
            }
        }
        Ask::Disable {
            which: selection,
            why: reason,
            force,
            floor: Floor { below_floor },
        } => {
            let (backend, also, zone) = selection.into_fields();
            Request::Disable {
                backend,
                also,
                zone,
                why: reason,
                who: author,
                force,
                below_floor,
            }
        }
        Ask::Weight {
            mut words,
            zone,
            force,
            floor: Floor { below_floor },
        } => {
            let last = words.pop();
            let has_backends = !words.is_empty() || zone.is_some();
            let weight = weight(if has_backends { last.as_deref() } else { None })?;
            let selection = Which {
                backends: words,
                zone,
            };
            let (backend, also, zone) = selection.into_fields();
            Request::Weight {
                backend,
                also,
                zone,
                who: author,
                weight,
                force,
                below_floor,
            }
        }
        Ask::Roles { adopt_from, .. } => match adopt_from {
            Some(from) => Request::AdoptOrders { from },
            None => Request::Roles {},
        },
        Ask::Freeze => Request::Freeze {},
        Ask::Thaw => Request::Thaw {},
        Ask::Limits {
            about: subcommand, ..
        } => limits::request(subcommand, author)?,
    })
}

fn about_backend(command: BackendsCommand, author: String) -> Request {
    match command {
        BackendsCommand::Show { backend } => Request::Backends {
            backend: Some(backend),
        },
        BackendsCommand::Add {
            backend,
            address,
            weight,
            zone,
            pool,
            label,
            remove_label,
            floor,
        } => {
            let mut pools = pool.into_iter();
            let pool = pools.next();
            let other_pools = pools.collect();
            let below_floor = floor.below_floor;

            let removed_labels = remove_label.into_iter().map(|name| (name, None));
            let new_labels = label.into_iter().map(|(name, text)| (name, Some(text)));
            let labels = removed_labels.chain(new_labels).collect();

            Request::AddBackend {
                backend,
                who: author,
                address,
                weight,
                zone,
                pool,
                other_pools,
                labels,
                below_floor,
            }
        }
        BackendsCommand::Remove {
            backend,
            floor: Floor { below_floor },
        } => Request::RemoveBackend {
            backend,
            who: author,
            below_floor,
        },
    }
}

/// The time limit of a drain's `--wait`. Without a value it outlasts `--then-close`.
#[expect(
    clippy::option_option,
    reason = "clap's type of an option whose value may be left out"
)]
pub(super) fn waited(
    wait: Option<Option<Duration>>,
    then_close: Option<Duration>,
) -> Option<Duration> {
    wait.map(|limit| limit.unwrap_or(DEFAULT_WAIT + then_close.unwrap_or_default()))
}

/// Reads the last word of `weight`; `None` represents `default`.
fn weight(word: Option<&str>) -> Result<Option<u32>, Failure> {
    if word == Some("default") {
        return Ok(None);
    }
    match word.map(str::parse::<u32>) {
        Some(Ok(weight)) => Ok(Some(weight)),
        _ => Err(Failure::usage(
            "name the backends, and then the weight: use a whole number, or default",
        )),
    }
}

/// The value to write: the argument, or standard input for `-`.
fn given(argument: &str, json: bool) -> Result<Value, Failure> {
    let text = if argument == "-" {
        read_stdin()?
    } else {
        argument.to_owned()
    };

    if !json {
        return Ok(text.into());
    }

    serde_json::from_str(&text).map_err(|error| {
        let text = text.chars().take(40).collect::<String>();
        Failure::new(format!(
            "value {text:?}: not valid JSON ({error}); quote a string, or omit --json"
        ))
    })
}

fn read_stdin() -> Result<String, Failure> {
    let max_len = REQUEST_LEN_MAX as u64;
    let mut text = String::new();
    let read = stdin().take(max_len + 1).read_to_string(&mut text);
    read.map_err(|error| Failure::new(format!("the standard input: {error}; give it as UTF-8")))?;

    if text.len() as u64 > max_len {
        return Err(Failure::new(format!(
            "the standard input has over {max_len} bytes; write less"
        )));
    }

    if text.ends_with('\n') {
        text.pop(); // the newline that `echo` adds
    }
    Ok(text)
}
