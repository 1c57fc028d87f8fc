//! Builds the request of a command from its arguments.

use std::{
    io::{Read, stdin},
    time::Duration,
};

use serde_json::Value;

use crate::{
    client::{
        apply, limits,
        options::{
            BackendSelectionArgs, BackendsCommand, ClientCommand, DEFAULT_WAIT_TIMEOUT,
            FloorOverride,
        },
        orders,
        protocol::{FORGETS, REQUEST_LEN_MAX, Request},
        roll,
    },
    report::Failure,
};

#[expect(clippy::too_many_lines, reason = "one arm for each command")]
pub(in crate::client) fn request(command: &ClientCommand, json: bool) -> Result<Request, Failure> {
    let millis = |duration: &Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);

    Ok(match command.clone() {
        ClientCommand::Members { .. } | ClientCommand::Top { .. } => Request::Members {},
        ClientCommand::Balancers { .. } => Request::Balancers {},
        ClientCommand::Info => Request::Info {},
        ClientCommand::Watch {
            state_type,
            nodes,
            backends,
        } => Request::Watch {
            state_type,
            nodes,
            backends,
            complete: false,
        },
        ClientCommand::Get {
            state_type,
            key,
            limit,
        } => Request::Get {
            state_type,
            key,
            limit: limit.unwrap_or(usize::MAX),
        },
        ClientCommand::Set {
            state_type,
            key,
            value,
            ttl,
            urgent,
            wait,
        } => Request::Set {
            state_type,
            key,
            value: value_to_write(&value, json)?,
            urgent,
            ttl: ttl.as_ref().map(millis),
            wait: wait.as_ref().map(millis),
        },
        ClientCommand::Remove { state_type, key } => Request::Remove { state_type, key },
        ClientCommand::Keys {
            state_type,
            prefix,
            limit,
        } => Request::Keys {
            state_type,
            prefix,
            limit: limit.unwrap_or(usize::MAX),
        },
        ClientCommand::Stats { .. } => Request::Stats {},
        ClientCommand::Explain { node } => Request::Explain { node },
        // Each node has a request of its own, which follows this one.
        ClientCommand::Forget { .. } => Request::CheckWrite {
            state_type: FORGETS.into(),
        },
        ClientCommand::Join { addresses } => Request::Join { addresses },
        ClientCommand::Leave => Request::Leave {},
        ClientCommand::Reload => Request::Reload {},
        ClientCommand::Events { limit } => Request::Events { limit },
        ClientCommand::Backends { about: None, .. } => Request::Backends { backend: None },
        ClientCommand::Backends {
            about: Some(subcommand),
            ..
        } => backend_request(subcommand, orders::author()),
        ClientCommand::Export => Request::Export {},
        ClientCommand::Apply(options) => Request::Apply(apply::request(&options)),
        ClientCommand::Sources => Request::Sources {},
        ClientCommand::Roll(options) => roll::request(&options)?,
        ClientCommand::Drain {
            which: selection,
            why: reason,
            wait,
            then_close,
            flags,
            lasts: lifetime,
            force,
            floor: FloorOverride { below_floor },
        } => {
            let wait = wait_timeout(wait, then_close).as_ref().map(millis);
            let lifetime = lifetime.as_ref().map(millis);
            let then_close = then_close.as_ref().map(millis);
            let (backend, others, zone) = selection.into_fields();
            Request::Drain {
                backend,
                also: others,
                zone,
                then_close,
                strict: flags.strict,
                skip_lost: flags.skip_lost,
                why: reason,
                who: orders::author(),
                lasts: lifetime,
                wait,
                force,
                below_floor,
            }
        }
        ClientCommand::Undrain {
            which: selection,
            all,
            ..
        } => {
            let (backend, others, zone) = selection.into_fields();
            Request::Undrain {
                all,
                backend,
                also: others,
                zone,
                who: orders::author(),
            }
        }
        ClientCommand::Enable { which: selection } => {
            let (backend, others, zone) = selection.into_fields();
            Request::Enable {
                backend,
                also: others,
                zone,
                who: orders::author(),
            }
        }
        ClientCommand::Disable {
            which: selection,
            why: reason,
            force,
            floor: FloorOverride { below_floor },
        } => {
            let (backend, others, zone) = selection.into_fields();
            Request::Disable {
                backend,
                also: others,
                zone,
                why: reason,
                who: orders::author(),
                force,
                below_floor,
            }
        }
        ClientCommand::Weight {
            mut words,
            zone,
            force,
            floor: FloorOverride { below_floor },
        } => {
            // The last word is the weight, unless no backend would be left to give it to.
            let last_word = words.pop();
            let has_backends = !words.is_empty() || zone.is_some();
            let weight_word = if has_backends { last_word } else { None };
            let weight = parse_weight(weight_word.as_deref())?;

            let selection = BackendSelectionArgs {
                backends: words,
                zone,
            };
            let (backend, others, zone) = selection.into_fields();
            Request::Weight {
                backend,
                also: others,
                zone,
                who: orders::author(),
                weight,
                force,
                below_floor,
            }
        }
        ClientCommand::Roles { adopt_from, .. } => match adopt_from {
            Some(from) => Request::AdoptOrders { from },
            None => Request::Roles {},
        },
        ClientCommand::Freeze => Request::Freeze {},
        ClientCommand::Thaw => Request::Thaw {},
        ClientCommand::Limits {
            about: subcommand, ..
        } => limits::request(subcommand, orders::author())?,
    })
}

fn backend_request(command: BackendsCommand, author: String) -> Request {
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
            floor: FloorOverride { below_floor },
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
pub(super) fn wait_timeout(
    wait: Option<Option<Duration>>,
    then_close: Option<Duration>,
) -> Option<Duration> {
    let explicit_timeout = wait?;
    let default_timeout = DEFAULT_WAIT_TIMEOUT + then_close.unwrap_or_default();
    Some(explicit_timeout.unwrap_or(default_timeout))
}

/// Reads the last word of `weight`; `None` represents `default`.
fn parse_weight(word: Option<&str>) -> Result<Option<u32>, Failure> {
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
fn value_to_write(argument: &str, json: bool) -> Result<Value, Failure> {
    /// The number of characters of an invalid value that the error quotes.
    const QUOTED_CHARS_MAX: usize = 40;

    let text = if argument == "-" {
        read_stdin()?
    } else {
        argument.to_owned()
    };

    if !json {
        return Ok(text.into());
    }

    serde_json::from_str(&text).map_err(|error| {
        let text = text.chars().take(QUOTED_CHARS_MAX).collect::<String>();
        Failure::new(format!(
            "value {text:?}: not valid JSON ({error}); quote a string, or omit --json"
        ))
    })
}

fn read_stdin() -> Result<String, Failure> {
    let max_len = REQUEST_LEN_MAX as u64;
    let mut text = String::new();
    // One more byte shows that the input is too long.
    stdin()
        .take(max_len + 1)
        .read_to_string(&mut text)
        .map_err(|error| Failure::new(format!("the standard input: {error}; give it as UTF-8")))?;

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
