//! The works that every system is given, and what is told of each. `life` a cluster from its start
//! to a crash · `state` what comparing and handing over state costs · `rate` how many updates a
//! second are kept up with · `updates`, `series` the time that an update takes · `store`,
//! `watch` the work of servers that store keys.

mod life;
pub mod rate;
mod series;
mod state;
pub mod store;
pub mod updates;
pub mod watch;

use std::{fmt::Write as _, time::Duration};

use crate::{Failure, machine, systems::System, work::Work};

/// One system at some works that belong together.
#[derive(Clone, Debug)]
pub struct Case {
    pub system: System,
    pub works: Vec<Work>,
    /// How many nodes there are; for `Join`, how many keys.
    pub size: usize,
    /// Shorter looks, for a first impression.
    pub quick: bool,
    /// It has a network of its own, whose packets are counted.
    pub has_network: bool,
}

impl Case {
    /// As words for a process that is to do it.
    pub fn words(&self) -> Vec<String> {
        let mut works = String::new();
        self.works
            .iter()
            .for_each(|work| write!(works, "{},", work.name()).expect("memory is there"));
        let flags = [self.quick, self.has_network].map(|flag| flag.to_string());
        [self.system.name(), works, self.size.to_string()]
            .into_iter()
            .chain(flags)
            .collect()
    }

    fn parse(words: &[String]) -> Result<Self, Failure> {
        let [system, chosen, size, quick, has_network] = words else {
            return Err("a case is given five words".into());
        };
        Ok(Self {
            system: System::parse(system).ok_or("no such system")?,
            works: chosen.split(',').filter_map(Work::parse).collect(),
            size: size.parse()?,
            quick: quick.parse()?,
            has_network: has_network.parse()?,
        })
    }

    fn does(&self, work: Work) -> bool {
        self.works.contains(&work)
    }
}

/// Does one case in this process, and prints what it finds.
pub fn carry_out(words: &[String]) -> Result<(), Failure> {
    let case = Case::parse(words)?;
    let counts = case.does(Work::Idle) || case.does(Work::Repair);
    if case.has_network {
        machine::open_network(counts)?;
    }
    match case.works[..] {
        [Work::Start] => life::start(&case),
        [Work::Zones] => updates::across_zones(&case),
        [Work::Join] => state::join(&case),
        [Work::Repair] => state::repair(&case),
        [Work::Rate] => rate::rate(&case),
        [Work::Store] => store::store(&case),
        [Work::Watch] => watch::watch(&case),
        _ => life::live(&case),
    }
}

/// A line for the parent: what was measured, at which size, and the figure.
fn tell(measure: &str, size: usize, value: f64) {
    println!("{measure} {size} {value}");
}

/// The same for what may take too long: from the limit on, it did.
fn tell_within(measure: &str, size: usize, value: f64, limit: f64) {
    if value < limit {
        tell(measure, size, value)
    } else {
        println!("{measure} {size} >{limit}")
    }
}

fn millis(span: Duration) -> f64 {
    span.as_secs_f64() * 1_000.0
}
