//! A node in a process of its own, so that it can be killed and stopped: this program again, which
//! is told what to do line by line, and tells the same way. Times cross as wall-clock time, since
//! both are on one machine.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    ops::Range,
    process::{Child, ChildStdin, Command, Stdio},
    sync::{
        Mutex, PoisonError,
        mpsc::{Receiver, Sender, channel},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use crate::{
    Failure, machine,
    systems::{self, News, Node, Observation, Observer, Reporting, Setup, System},
};

/// How long a process that is not stopped may take for an answer.
const ANSWERS_IN: Duration = Duration::from_secs(1);

/// Said by a newcomer that did not get everything in time.
const LATE: &str = "late";

/// The other side of a pipe.
pub struct ChildNode {
    child: Child,
    orders: Mutex<ChildStdin>,
    answers: Mutex<Receiver<String>>,
}

/// What it took a node to receive all that another holds.
#[derive(Debug)]
pub struct Joined {
    pub after: Duration,
    pub processor_time: Duration,
    /// What the node added to its process, in MiB: once it had everything, and at most.
    pub memory: f64,
    pub memory_peak: f64,
}

impl ChildNode {
    /// Makes the process; the node waits for its order.
    pub fn new(setup: &Setup, observer: Observer) -> Result<Self, Failure> {
        let mut child = Command::new(std::env::current_exe()?)
            .args(["node", &setup.system.name()])
            .args([setup.number, setup.nodes, setup.port.into()].map(|number| number.to_string()))
            .arg(&setup.home)
            .arg(if setup.reporting == Reporting::Off {
                "silent"
            } else {
                "tells"
            })
            .arg(setup.has_zones.to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let orders = child.stdin.take().ok_or("its input is a pipe")?;
        let lines = BufReader::new(child.stdout.take().ok_or("its output is a pipe")?).lines();
        let (answer, answers) = channel();
        std::thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                match parse_observation(&line) {
                    Some((news, at)) => observer.report(news, at),
                    None => drop(answer.send(line)),
                }
            }
        });
        let node = Self {
            child,
            orders: Mutex::new(orders),
            answers: Mutex::new(answers),
        };
        node.ask("ready", Duration::from_secs(10))?;
        Ok(node)
    }

    pub fn start(&self) -> Result<(), Failure> {
        self.ask("start", Duration::from_mins(1)).map(drop)
    }

    /// Starts it, and waits until it holds so many updates; `None` if it does not within the limit.
    pub fn join(&self, updates: usize, limit: Duration) -> Result<Option<Joined>, Failure> {
        let order = format!("join {updates} {}", limit.as_millis());
        let answer = self.ask(&order, limit + Duration::from_mins(1))?;
        if answer == LATE {
            return Ok(None);
        }
        let numbers = answer
            .split(' ')
            .map(str::parse)
            .collect::<Result<Vec<f64>, _>>()?;
        let [after, processor_time, memory, memory_peak] = numbers[..] else {
            return Err(format!("a newcomer says {answer:?}").into());
        };
        let [after, processor_time] = [after, processor_time].map(Duration::from_secs_f64);
        Ok(Some(Joined {
            after,
            processor_time,
            memory,
            memory_peak,
        }))
    }

    fn ask(&self, order: &str, limit: Duration) -> Result<String, Failure> {
        let answers = self.answers.lock().unwrap_or_else(PoisonError::into_inner);
        while answers.try_recv().is_ok() {} // of an order that was given up
        writeln!(
            self.orders.lock().unwrap_or_else(PoisonError::into_inner),
            "{order}"
        )?;
        let answer = answers
            .recv_timeout(limit)
            .map_err(|_| format!("no answer to {order:?} within {limit:?}"))?;
        answer
            .strip_prefix("! ")
            .map_or_else(|| Ok(answer.clone()), |fault| Err(fault.into()))
    }
}

impl Drop for ChildNode {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Node for ChildNode {
    fn sees(&self) -> usize {
        self.ask("sees", ANSWERS_IN)
            .ok()
            .and_then(|answer| answer.parse().ok())
            .unwrap_or(0)
    }

    fn write(&self, _: Range<u64>) {
        unreachable!("those who write are in the first process");
    }

    fn process(&self) -> Option<u32> {
        Some(self.child.id())
    }
}

/// `update 17 <nanoseconds since 1970>`
fn parse_observation(line: &str) -> Option<(News, Instant)> {
    let mut words = line.split(' ');
    let (what, number) = (words.next()?, words.next()?);
    let news = match what {
        "update" => News::Update(number.parse().ok()?),
        "death" => News::Death(number.parse().ok()?),
        _ => return None,
    };
    let at = UNIX_EPOCH + Duration::from_nanos(words.next()?.parse().ok()?);
    let ago = SystemTime::now().duration_since(at).unwrap_or_default();
    Some((news, Instant::now().checked_sub(ago)?))
}

/// The node's side: serves the orders on the standard input until it ends.
pub fn serve(words: &[String]) -> Result<(), Failure> {
    let [system, number, nodes, port, home, reporting, has_zones] = words else {
        return Err("a node is given seven words".into());
    };
    let setup = Setup {
        system: System::parse(system).ok_or("no such system")?,
        number: number.parse()?,
        nodes: nodes.parse()?,
        port: port.parse()?,
        home: home.into(),
        quiet: false,
        has_zones: has_zones.parse()?,
        reporting: if reporting == "silent" {
            Reporting::Off
        } else {
            Reporting::Each
        },
    };
    let (observations, news) = channel::<Observation>();
    std::thread::spawn(move || {
        news.iter()
            .for_each(|observation| print_observation(&observation))
    });
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    let mut node: Option<Box<dyn Node>> = None;
    for order in std::io::stdin().lines() {
        let order = order?;
        let words: Vec<_> = order.split(' ').collect();
        let answer = match words[..] {
            ["ready"] => Ok("yes".into()),
            ["sees"] => Ok(node.as_ref().map_or(0, |node| node.sees()).to_string()),
            ["start"] => start(&runtime, &setup, &observations).map(|started| {
                node = Some(started);
                "started".into()
            }),
            ["join", updates, limit] => {
                let limit = Duration::from_millis(limit.parse()?);
                join(&runtime, &setup, &observations, updates.parse()?, limit)
            }
            _ => Err(format!("no such order: {order:?}").into()),
        };
        println!("{}", answer.unwrap_or_else(|fault| format!("! {fault}")));
    }
    std::process::exit(0) // whoever made it is gone
}

fn print_observation(observation: &Observation) {
    let at = (SystemTime::now() - observation.at.elapsed())
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_nanos();
    match observation.news {
        News::Update(update) => println!("update {update} {at}"),
        News::Death(number) => println!("death {number} {at}"),
    }
}

fn start(
    runtime: &tokio::runtime::Runtime,
    setup: &Setup,
    observations: &Sender<Observation>,
) -> Result<Box<dyn Node>, Failure> {
    runtime.block_on(systems::start(
        setup.clone(),
        Observer::new(setup, observations.clone()),
    ))
}

fn join(
    runtime: &tokio::runtime::Runtime,
    setup: &Setup,
    observations: &Sender<Observation>,
    updates: usize,
    limit: Duration,
) -> Result<String, Failure> {
    let own = std::process::id();
    let (time, (before, _)) = (machine::processor_time(own)?, machine::resident()?);
    let begun = Instant::now();
    let node = start(runtime, setup, observations)?;
    while node.holds() < updates {
        if begun.elapsed() > limit {
            return Ok(LATE.into());
        }
        runtime.block_on(async { tokio::time::sleep(Duration::from_millis(1)).await });
    }
    let after = begun.elapsed().as_secs_f64();
    let time = machine::processor_time(own)?
        .saturating_sub(time)
        .as_secs_f64();
    let (now, peak) = machine::resident()?;
    drop(node);
    Ok(format!("{after} {time} {} {}", now - before, peak - before))
}
