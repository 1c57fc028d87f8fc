//! A server of keys and values with one client: the agent, or Redis.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::{fd::OwnedFd, unix::net::UnixStream};
use std::time::{Duration, Instant};
use std::{fs::File, net::TcpStream, ops::Range, thread};

use serde_json::Value;

use super::{Product, Setup, agent, redis, server::ServerProcess, value};
use crate::Failure;

const LIMIT: Duration = Duration::from_secs(30);

pub struct StoreNode {
    process: ServerProcess,
    setup: Setup,
    client: BufReader<File>,
}

impl StoreNode {
    pub fn start(setup: Setup) -> Result<Self, Failure> {
        let process = if setup.system.product == Product::Redis {
            redis::spawn(&setup)?
        } else {
            agent::spawn(&setup)?
        };
        let path = setup.home.join(setup.name()).join("sock");
        until(|| Ok(UnixStream::connect(&path).is_ok()))?;
        let client = BufReader::new(OwnedFd::from(UnixStream::connect(&path)?).into());
        Ok(Self {
            process,
            setup,
            client,
        })
    }

    pub fn process(&self) -> u32 {
        self.process.id()
    }

    fn is_redis(&self) -> bool {
        self.setup.system.product == Product::Redis
    }

    /// Connects the client to the nearest node that takes writes, which for Redis is the primary.
    pub fn turn_to_writer(&mut self) -> Result<(), Failure> {
        if self.is_redis() {
            let stream = TcpStream::connect(redis::for_clients(self.setup.address_of(0)))?;
            stream.set_nodelay(true)?;
            self.client = BufReader::new(OwnedFd::from(stream).into());
        }
        Ok(())
    }

    pub fn requests(&self, updates: Range<u64>) -> String {
        let request = |update| {
            let key = &value(update, 1)[..16];
            let value = value(update, 0);
            if self.is_redis() {
                format!("*3\r\n$3\r\nSET\r\n$16\r\n{key}\r\n$32\r\n{value}\r\n")
            } else {
                format!(
                    "{{\"command\":\"set\",\"state_type\":\"t\",\"key\":\"{key}\",\"value\":\"{value}\"}}\n"
                )
            }
        };
        updates.map(request).collect()
    }

    /// Sends so many requests while it reads their answers. Returns the number of refusals.
    pub fn pipeline(&mut self, requests: &str, count: u64) -> Result<u64, Failure> {
        let mut output = self.client.get_ref().try_clone()?;
        thread::scope(|scope| {
            scope.spawn(move || output.write_all(requests.as_bytes()));
            let mut refused = 0;
            for _ in 0..count {
                refused += u64::from(!is_success(&self.answer()?));
            }
            Ok(refused)
        })
    }

    pub fn write(&mut self) -> Result<bool, Failure> {
        Ok(is_success(&self.ask(&self.requests(0..1))?))
    }

    /// Writes, and returns whether all nodes have confirmed that.
    pub fn confirm(&mut self) -> Result<bool, Failure> {
        if self.is_redis() {
            let others = self.setup.nodes - 1;
            self.ask(&format!("SET k 1\r\nWAIT {others} 5000\r\n"))?;
            return Ok(self.answer()? == format!(":{others}\r\n"));
        }
        let answer = self.ask(
            "{\"command\":\"set\",\"state_type\":\"t\",\"key\":\"k\",\"value\":1,\"wait\":5000}\n",
        )?;
        Ok(serde_json::from_str::<Value>(&answer)?["reached"]
            .as_array()
            .map(Vec::len)
            == Some(self.setup.nodes))
    }

    /// Reads the key that `confirm` writes. Returns whether it is there.
    pub fn read(&mut self) -> Result<bool, Failure> {
        let request = if self.is_redis() {
            "GET k\r\n"
        } else {
            "{\"command\":\"get\",\"state_type\":\"t\",\"key\":\"k\"}\n"
        };
        let first = self.ask(request)?;
        Ok((first == "$1\r\n" || first.starts_with("{\"item\"")) && !self.answer()?.is_empty())
    }

    pub fn count(&mut self) -> Result<u64, Failure> {
        if self.is_redis() {
            // A loading replica refuses.
            return Ok(self.ask("DBSIZE\r\n")?[1..].trim().parse().unwrap_or(0));
        }
        let answer: Value = serde_json::from_str(&self.ask("{\"command\":\"keys\"}\n")?)?;
        let of_type = answer["types"]
            .as_array()
            .into_iter()
            .flatten()
            .find(|row| row["state_type"] == "t");
        Ok(of_type.and_then(|row| row["records"].as_u64()).unwrap_or(0))
    }

    fn ask(&mut self, request: &str) -> Result<String, Failure> {
        self.client.get_mut().write_all(request.as_bytes())?;
        self.answer()
    }

    fn answer(&mut self) -> Result<String, Failure> {
        let mut line = String::new();
        if self.client.read_line(&mut line)? == 0 {
            Err("the server has gone".into())
        } else {
            Ok(line)
        }
    }
}

fn is_success(answer: &str) -> bool {
    answer.starts_with("+OK") || answer.starts_with("{\"ok\":true")
}

pub fn until(mut is_so: impl FnMut() -> Result<bool, Failure>) -> Result<(), Failure> {
    let begun = Instant::now();
    while !is_so()? {
        if begun.elapsed() > LIMIT {
            return Err(format!("a server has not caught up within {LIMIT:?}").into());
        }
        thread::sleep(Duration::from_millis(5));
    }
    Ok(())
}
