//! The control socket's client: finds the agent, checks its user, and sends requests.

use std::{
    io,
    os::unix::fs::FileTypeExt,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::UnixStream,
    time::timeout,
};

use crate::{
    client::{
        protocol::{Request, WriteCheck, default_sockets, me},
        socket_owner,
    },
    report::Failure,
    systemd_unit,
};

/// An agent that does not answer a trivial first request in this time is stopped or hung.
pub(super) const GREETING_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of later requests.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// The socket that `contrib/phalanx-agent.service` sets.
const SERVICE_SOCKET: &str = "/run/phalanx/agent.sock";

pub(super) struct Agent {
    stream: BufReader<UnixStream>,
    /// The partly read line, kept here so that `next` is cancel safe.
    line: Vec<u8>,
    /// Timeout of an answer, on top of the request's own `wait`.
    answer_timeout: Duration,
}

/// Deserialises an answer.
pub(super) fn parse_answer<T: DeserializeOwned>(answer: Value) -> Result<T, Failure> {
    serde_json::from_value(answer).map_err(|error| {
        Failure::new(format!(
            "the agent's answer cannot be read ({error}); upgrade this command"
        ))
    })
}

/// Deserialises each item of an answer.
pub(super) fn parse_items<T: DeserializeOwned>(items: Vec<Value>) -> Result<Vec<T>, Failure> {
    items.into_iter().map(parse_answer).collect()
}

impl Agent {
    /// Connects to `socket`, or to the first default path that works, and checks that the agent
    /// answers. The kernel also accepts connections for a stopped process; a separate request
    /// detects that within seconds without limiting slow commands.
    pub(super) async fn connect(socket: Option<PathBuf>) -> Result<Self, Failure> {
        let (mut agent, path) = Self::open(socket).await?;
        let credentials = agent.stream.get_ref().peer_cred().ok();
        let pid = credentials.and_then(|peer| peer.pid());

        let greeting = timeout(GREETING_TIMEOUT, agent.request(&Request::Latency {})).await;
        if let Ok(greeting) = greeting {
            // Every command sends this request, so none may depend on the shape of the latencies.
            let (_, end) = greeting?;
            check_release(end["version"].as_str())?;
            return Ok(agent);
        }

        let location = path.display();
        let seconds = GREETING_TIMEOUT.as_secs();
        let process = match pid {
            Some(id) => format!(" (process {id})"),
            None => String::new(),
        };
        let message = format!(
            "the agent at {location}{process} has not answered within {seconds} s: it is stopped, or the machine is \
             overloaded; continue it with kill -CONT, or start it again"
        );
        Err(Failure::no_agent(message))
    }

    /// Connects without timeouts, for live views, which keep running while the agent is suspended.
    pub(super) async fn connect_without_timeout(socket: Option<PathBuf>) -> Result<Self, Failure> {
        let (mut agent, _) = Self::open(socket).await?;
        agent.answer_timeout = Duration::MAX;
        Ok(agent)
    }

    async fn open(socket: Option<PathBuf>) -> Result<(Self, PathBuf), Failure> {
        let paths = match socket {
            Some(socket) => vec![socket],
            None => default_sockets(me()),
        };
        let mut errors = Vec::new();
        let mut is_service_stopped = false;

        for path in &paths {
            let location = crate::display::path(path);
            let stream = match UnixStream::connect(path).await {
                Ok(stream) => stream,
                Err(error) => {
                    let system_root = Path::new("/");
                    if indicates_stopped_service(path, error.kind(), system_root) {
                        is_service_stopped = true;
                    }

                    let reason = connect_error_reason(path, &error);
                    errors.push(format!("{location}: {reason}"));
                    continue;
                }
            };

            let credentials = stream.peer_cred();
            if credentials.is_ok_and(|peer| socket_owner::is_trusted(path, peer.uid())) {
                let stream = BufReader::new(stream);
                let agent = Self {
                    stream,
                    line: Vec::new(),
                    answer_timeout: ANSWER_TIMEOUT,
                };
                return Ok((agent, path.clone()));
            }

            errors.push(format!(
                "{location}: another user's program listens there, at a path that is not reserved for that user"
            ));
        }

        let start_command = if is_service_stopped {
            systemd_unit::START_COMMAND
        } else {
            "phalanx agent --config FILE"
        };
        let message = format!(
            "no agent answers ({}); start one with {start_command}, or name its socket with --socket",
            errors.join("; ")
        );
        Err(Failure::no_agent(message))
    }

    /// Sends a request and returns the answer's items and final line.
    pub(super) async fn request(
        &mut self,
        request: &Request,
    ) -> Result<(Vec<Value>, Value), Failure> {
        let mut items = Vec::new();
        let end = self.follow(request, |item| items.push(item)).await?;
        Ok((items, end))
    }

    /// Sends a request whose answer has no items, and returns that answer.
    pub(super) async fn query<T: DeserializeOwned>(
        &mut self,
        request: &Request,
    ) -> Result<T, Failure> {
        let (_, end) = self.request(request).await?;
        parse_answer(end)
    }

    /// Fails if the agent would refuse this client's write of a type.
    pub(super) async fn check_write(&mut self, state_type: &str) -> Result<(), Failure> {
        let request = Request::CheckWrite {
            state_type: state_type.into(),
        };

        match self.query(&request).await {
            Ok(WriteCheck {
                refusal: Some(refusal),
                ..
            }) => Err(Failure::new(refusal)),
            // A failure occurs again with the next request.
            _ => Ok(()),
        }
    }

    /// Sends a request, passes each item to `on_item` as it arrives, and returns the final line.
    pub(super) async fn follow(
        &mut self,
        request: &Request,
        mut on_item: impl FnMut(Value),
    ) -> Result<Value, Failure> {
        self.send(request).await?;

        let answer_timeout = self.timeout_for(request);
        loop {
            let Ok(line) = timeout(answer_timeout, self.next()).await else {
                let reason = format!("no answer within {} s", answer_timeout.as_secs());
                return Err(connection_failure(&reason));
            };
            let line = line?;
            match line {
                AnswerLine::Item(item) => on_item(item),
                AnswerLine::End(end) => return Ok(end),
            }
        }
    }

    /// The timeout of each line of the answer to a request.
    fn timeout_for(&self, request: &Request) -> Duration {
        let (Request::Set { wait, .. } | Request::Drain { wait, .. }) = request else {
            return self.answer_timeout;
        };

        let wait = Duration::from_millis(wait.unwrap_or(0));
        self.answer_timeout.saturating_add(wait)
    }

    pub(super) async fn send(&mut self, request: &Request) -> Result<(), Failure> {
        let mut line = serde_json::to_vec(request).map_err(|error| connection_failure(&error))?;
        line.push(b'\n');
        match self.stream.write_all(&line).await {
            Ok(()) => Ok(()),
            // A refusing agent closes early, and its reason can still be read.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            Err(error) => Err(connection_failure(&error)),
        }
    }

    /// Reads the next line of the answer. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<AnswerLine, Failure> {
        if let Err(error) = self.stream.read_until(b'\n', &mut self.line).await {
            return Err(connection_failure(&error));
        }

        let line = std::mem::take(&mut self.line);
        if line.last() != Some(&b'\n') {
            return Err(connection_failure(&"it hung up"));
        }

        let mut answer: Value =
            serde_json::from_slice(&line).map_err(|error| connection_failure(&error))?;
        if let Some(item) = answer.get_mut("item") {
            return Ok(AnswerLine::Item(item.take()));
        }

        // A refusal that names a mistake in a file goes to the caller, which alone can find its
        // line.
        if let Ok(refusal) = RefusalLine::deserialize(&answer)
            && refusal.mistake.is_none()
        {
            return Err(refusal.into_failure());
        }

        Ok(AnswerLine::End(answer))
    }
}

/// The answer to a refused request. Its details only indicate its kind, so their contents are not
/// read.
#[derive(Deserialize)]
struct RefusalLine {
    error: String,
    mistake: Option<IgnoredAny>,
    unknown: Option<IgnoredAny>,
    choices: Option<IgnoredAny>,
    margins: Option<IgnoredAny>,
}

/// The kind of a refusal, which decides the exit code and the advice.
enum RefusalKind {
    /// A backend is unknown or ambiguous, or a pool would fall below its floor.
    Backend,
    /// The agent does not know the request, or one of its fields.
    UnknownRequest,
    Other,
}

impl RefusalLine {
    fn into_failure(self) -> Failure {
        match self.kind() {
            RefusalKind::Backend => Failure::negative(self.error), // like an unknown node or record
            RefusalKind::UnknownRequest => Failure::new(
                "the agent is older than this command and does not know it; upgrade the agent, or ask another",
            ),
            RefusalKind::Other => Failure::new(self.error),
        }
    }

    fn kind(&self) -> RefusalKind {
        if self.unknown.is_some() || self.choices.is_some() || self.margins.is_some() {
            return RefusalKind::Backend;
        }

        // Agents pass serde's message on, and have no code for it. The text of a released agent
        // cannot change.
        if self.error.starts_with("no request: unknown ") {
            return RefusalKind::UnknownRequest;
        }
        RefusalKind::Other
    }
}

/// Refuses an agent before 0.2.0, at which a roll could stop halfway. The first releases name no
/// version.
fn check_release(version: Option<&str>) -> Result<(), Failure> {
    if version.is_none_or(|version| version.starts_with("0.1.")) {
        return Err(Failure::new(
            "the agent's release is too old for this command; upgrade it to 0.2.0 first, and use its own command until then",
        ));
    }

    Ok(())
}

fn connection_failure(error: &impl std::fmt::Display) -> Failure {
    Failure::no_agent(format!(
        "the connection to the agent failed ({error}); see its log"
    ))
}

/// Whether a failed connection means that the service of the system below `root` is installed and
/// does not run.
fn indicates_stopped_service(path: &Path, error: io::ErrorKind, root: &Path) -> bool {
    let is_unserved = matches!(
        error,
        io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused
    );
    path == Path::new(SERVICE_SOCKET) && is_unserved && systemd_unit::is_installed(root)
}

fn connect_error_reason(path: &Path, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => "there is no socket".into(),
        _ if is_other_file_type(path) => "it is not a socket".into(),
        io::ErrorKind::ConnectionRefused => "its agent is gone".into(),
        io::ErrorKind::PermissionDenied => {
            "it is another user's (try sudo, or join the group of socket-readers)".into()
        }
        _ => error.to_string(),
    }
}

/// Whether the path exists but is not a socket. `connect` gives the same error as for a stale
/// socket.
fn is_other_file_type(path: &Path) -> bool {
    path.metadata()
        .is_ok_and(|metadata| !metadata.file_type().is_socket())
}

pub(super) enum AnswerLine {
    Item(Value),
    End(Value),
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind::{ConnectionRefused, NotFound, PermissionDenied};

    use super::*;

    #[test]
    fn only_an_agent_before_0_2_0_is_refused() {
        for version in [None, Some("0.1.1"), Some("0.1.5")] {
            assert!(check_release(version).is_err(), "{version:?}");
        }
        for version in ["0.2.0", "0.10.0", env!("CARGO_PKG_VERSION")] {
            assert!(check_release(Some(version)).is_ok(), "{version}");
        }
    }

    #[test]
    fn systemctl_is_advised_only_for_the_unserved_socket_of_an_installed_unit() {
        let unit_file = include_str!("../../../../contrib/phalanx-agent.service");
        assert!(unit_file.contains(&format!("PHALANX_SOCKET={SERVICE_SOCKET}\n")));

        let root = systemd_unit::root_with_unit();
        let socket = Path::new(SERVICE_SOCKET);
        let root = root.path();
        let without_unit = root.join("bare");
        let other_socket = Path::new("lb-1.sock");

        assert!(indicates_stopped_service(socket, NotFound, root));
        assert!(indicates_stopped_service(socket, ConnectionRefused, root));

        assert!(!indicates_stopped_service(socket, PermissionDenied, root));
        assert!(!indicates_stopped_service(other_socket, NotFound, root));
        assert!(!indicates_stopped_service(socket, NotFound, &without_unit));
    }
}
