//! The command line.

use std::path::PathBuf;

use crate::{
    Failure,
    systems::{Product, System},
    work::Work,
};

pub const HELP: &str = "\
Runs the same work on phalanx and on what its users would pick instead, in turn.

  --quick             one round of what matters most
  --table             only the cases of the published table, as with --quick, in about twelve minutes a round
  --systems A,B       of: phalanx, phalanx-watch, phalanx-provider, bare-quinn, iroh-gossip, phalanx-agent, nats, nats-kv,
                      etcd, redis, serf, chitchat, memberlist, memberlist-quic, foca; the last four also with -aligned: with the
                      settings of phalanx, not their own. Default: all
  --work A,B          of: start, update, zones, idle, crash, freeze, overload, join, repair, rate, store, watch. Default: all
  --nodes A,B         how many nodes; at least 4. Default: 8,32,64,128
  --rounds N          how often everything is done. Default: 2
  --keys A,B          how many keys a newcomer is given. Default: 100000,1000000
  --out DIR           the checkout whose docs and benches/peers get the results. Default: this one
  --list              only say what would run, and for how long

pressure [RATE] gives one node of phalanx twice as much to write as nine can follow, and draws what comes of it.
";

#[derive(Debug)]
pub struct Options {
    pub systems: Vec<System>,
    pub works: Vec<Work>,
    pub nodes: Vec<usize>,
    pub keys: Vec<usize>,
    pub rounds: usize,
    pub quick: bool,
    pub only_table: bool,
    pub out: PathBuf,
    pub only_lists: bool,
    /// As it was typed.
    pub words: Vec<String>,
}

impl Options {
    pub fn parse(words: &[String]) -> Result<Self, Failure> {
        let only_table = words.iter().any(|word| word == "--table");
        let quick = only_table || words.iter().any(|word| word == "--quick");
        let mut options = Self {
            systems: System::ALL
                .into_iter()
                .filter(|system| !quick || is_quick(*system))
                .collect(),
            works: Work::ALL
                .into_iter()
                .filter(|work| !quick || *work != Work::Overload)
                .collect(),
            nodes: if quick {
                vec![64]
            } else {
                vec![8, 32, 64, 128]
            },
            keys: if quick {
                vec![1_000_000]
            } else {
                vec![100_000, 1_000_000]
            },
            rounds: if quick { 1 } else { 2 },
            quick,
            only_table,
            out: concat!(env!("CARGO_MANIFEST_DIR"), "/../..").into(),
            only_lists: false,
            words: words.to_vec(),
        };
        let mut words = words.iter();
        while let Some(word) = words.next() {
            let mut value = || words.next().ok_or(format!("{word} wants a value"));
            match word.as_str() {
                "--quick" | "--table" => {}
                "--list" => options.only_lists = true,
                "--systems" => options.systems = list(value()?, System::parse)?,
                "--work" => options.works = list(value()?, Work::parse)?,
                "--nodes" => options.nodes = list(value()?, at_least(4))?,
                "--keys" => options.keys = list(value()?, at_least(1))?,
                "--rounds" => options.rounds = value()?.parse()?,
                "--out" => options.out = value()?.into(),
                _ => return Err(format!("{word} is no option; --help names them").into()),
            }
        }
        Ok(options)
    }
}

/// Whether the published tables have a system: with settings like ours, if it has such settings.
fn is_quick(system: System) -> bool {
    match system.product {
        Product::MemberlistQuic => false,
        Product::Chitchat | Product::Memberlist | Product::Foca => system.aligned,
        _ => true,
    }
}

fn at_least(least: usize) -> impl Fn(&str) -> Option<usize> {
    move |word| word.parse().ok().filter(|number| *number >= least)
}

fn list<T>(words: &str, parse: impl Fn(&str) -> Option<T>) -> Result<Vec<T>, Failure> {
    let one = |word| {
        parse(word)
            .ok_or_else(|| format!("{word:?} is none of what can be chosen; see --help").into())
    };
    words.split(',').map(one).collect()
}
