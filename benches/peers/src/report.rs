//! What was measured, as a page: tables with the ratios first, and the same as CSV.

use std::{cmp::Ordering, collections::BTreeMap, fmt::Write as _, fs, path::Path};

use crate::{
    Failure,
    chart::{self, Bar},
    machine,
    measures::{Better, COMPARISONS, Comparison, MEASURES, SUMMARY},
    options::Options,
    systems::{self, Product, System},
    table::{self, Table},
    work::Work,
};

/// Between these the page belongs to this program; what stands around them stays.
const BEGIN: &str = "<!-- written by benches/peers: begin -->";
const END: &str = "<!-- written by benches/peers: end -->";

/// A number, or that it would have been greater than this limit.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Figure {
    value: f64,
    beyond: bool,
}

impl Figure {
    pub fn parse(text: &str) -> Result<Self, Failure> {
        let limit = text.strip_prefix('>');
        Ok(Self {
            value: limit.unwrap_or(text).parse()?,
            beyond: limit.is_some(),
        })
    }

    fn order(&self, other: &Self) -> Ordering {
        self.value
            .total_cmp(&other.value)
            .then(self.beyond.cmp(&other.beyond))
    }

    fn shown(self) -> String {
        format!(
            "{}{}",
            if self.beyond { "> " } else { "" },
            rounded(self.value)
        )
    }
}

/// Everything that was measured, and under which circumstances.
pub struct Results {
    systems: Vec<System>,
    works: Vec<Work>,
    /// Round, system, measure, size and figure, as they came.
    rows: Vec<(usize, System, String, usize, Figure)>,
    pub faults: Vec<String>,
    about: String,
    has_network: bool,
    /// The systems whose programs are not installed.
    missing: Vec<System>,
}

/// The figures of one row of the table.
type Row = BTreeMap<System, Figure>;

impl Results {
    pub fn new(options: &Options, missing: Vec<System>, has_network: bool) -> Self {
        let locked = |name: &str| {
            let mark = format!("name = \"{name}\"\nversion = \"");
            let version = include_str!("../Cargo.lock")
                .split(&mark)
                .nth(1)
                .and_then(|rest| rest.split('"').next());
            format!("`{name}` {}", version.unwrap_or("?"))
        };
        let crates = ["iroh-gossip", "chitchat", "memberlist", "foca"].map(locked);
        let peers = crates
            .into_iter()
            .chain(systems::program_versions())
            .collect::<Vec<_>>()
            .join(", ");
        let about = format!(
            "{}, by\n\n```sh\ncargo run --release --manifest-path benches/peers/Cargo.toml -- {}\n```\n\non {}, with \
             {peers}; {}.",
            machine::said("date", &["-u", "+%-d %B %Y"]),
            options.words.join(" "),
            machine::described(),
            machine::said("rustc", &["--version"])
                .split(" (")
                .next()
                .unwrap_or_default(),
        );
        let (systems, works) = (options.systems.clone(), options.works.clone());
        let (rows, faults) = (Vec::new(), Vec::new());
        Self {
            systems,
            works,
            rows,
            faults,
            about,
            has_network,
            missing,
        }
    }

    pub fn add(
        &mut self,
        round: usize,
        system: System,
        measure: &str,
        size: usize,
        figure: Figure,
    ) {
        self.rows
            .push((round, system, measure.into(), size, figure));
    }

    /// Writes the page and the numbers, and shows the table.
    pub fn write(&self, out: &Path) -> Result<(), Failure> {
        println!(
            "{}",
            self.tables(&COMPARISONS.map(|of| Comparison {
                has_row: |_, _| true,
                ..of
            }))
        );
        let tables = self.tables(&COMPARISONS);
        let results = format!(
            "# Results\n\nMeasured on {}\n\n{tables}\n{}",
            self.about,
            self.notes()
        );
        table::write(&out.join("benches/peers/RESULTS.md"), &results)?;
        let (summary, bars) = self.summary();
        table::write(&out.join("docs/performance/peers.svg"), &chart::svg(&bars))?;
        let section = format!(
            "{BEGIN}\n\n![The table's ratios as bars](performance/peers.svg)\n\n{summary}\n{END}"
        );
        let path = out.join("docs/choosing.md");
        let page = fs::read_to_string(&path)
            .unwrap_or_else(|_| format!("# Performance\n\n{BEGIN}{END}\n"));
        let (before, rest) = page
            .split_once(BEGIN)
            .ok_or(format!("{}: no {BEGIN}", path.display()))?;
        let (_, after) = rest
            .split_once(END)
            .ok_or(format!("{}: no {END}", path.display()))?;
        table::write(&path, &format!("{before}{section}{after}"))
            .map_err(|fault| fault.to_string())?;
        let mut csv = Table::new(&["round", "system", "measure", "size", "value"]);
        for (round, system, measure, size, figure) in &self.rows {
            let value = format!("{}{}", if figure.beyond { ">" } else { "" }, figure.value);
            csv.row(vec![
                round.to_string(),
                system.name(),
                measure.clone(),
                size.to_string(),
                value,
            ]);
        }
        Ok(csv
            .write_csv(&out.join("benches/peers/peers.csv"))
            .map_err(|fault| fault.to_string())?)
    }

    fn summary(&self) -> (String, Vec<Bar>) {
        let mut table = Table::new(&["", "phalanx", "the best peer", "phalanx is"]);
        let mut bars = Vec::new();
        for (measure, size, product, caption) in SUMMARY {
            let (_, better, _) = *MEASURES
                .iter()
                .find(|(name, ..)| *name == measure)
                .expect("it is listed");
            let row = self
                .measured(measure, better)
                .remove(&size)
                .unwrap_or_default();
            let Some((ours, best)) = figure_of(&row, product).zip(best_peer(&row, better)) else {
                continue;
            };
            let Some(ratio) = ratio(ours, row[&best], better) else {
                continue;
            };
            let side = if product == Product::Phalanx {
                "library"
            } else {
                "agent"
            };
            let theirs = format!("{} (`{}`)", row[&best].shown(), best.name());
            table.row(vec![
                caption.into(),
                format!("{} ({side})", ours.shown()),
                theirs,
                judged(ratio),
            ]);
            bars.push(Bar {
                caption,
                peer: best.name(),
                ratio,
                label: judged(ratio),
            });
        }
        (table.markdown(), bars)
    }

    /// What all rounds together say, by size.
    fn measured(&self, measure: &str, better: Better) -> BTreeMap<usize, Row> {
        let mut all: BTreeMap<usize, BTreeMap<System, Vec<Figure>>> = BTreeMap::new();
        for (_, system, of, size, figure) in self.rows.iter().filter(|(_, _, of, ..)| of == measure)
        {
            debug_assert_eq!(of, measure);
            all.entry(*size)
                .or_default()
                .entry(*system)
                .or_default()
                .push(*figure);
        }
        let one = |mut figures: Vec<Figure>| {
            figures.sort_unstable_by(Figure::order);
            if better == Better::None {
                figures[figures.len() - 1]
            } else {
                median(&figures)
            }
        };
        let row = |row: BTreeMap<_, _>| {
            row.into_iter()
                .map(|(system, figures)| (system, one(figures)))
                .collect()
        };
        all.into_iter()
            .map(|(size, systems)| (size, row(systems)))
            .collect()
    }

    fn tables(&self, comparisons: &[Comparison]) -> String {
        let tables: Vec<_> = comparisons
            .iter()
            .map(|of| format!("## {}\n\n{}", of.title, self.table(of)))
            .collect();
        tables.join("\n")
    }

    fn table(&self, comparison: &Comparison) -> String {
        let mut systems = self.systems.clone();
        systems
            .retain(|system| system.product == comparison.ours || (comparison.has_column)(*system));
        let names = systems.iter().map(|system| system.name());
        let head: Vec<String> = [String::new(), "phalanx is".into()]
            .into_iter()
            .chain(names)
            .collect();
        let mut table = Table::new(&head.iter().map(String::as_str).collect::<Vec<_>>());
        let security = systems.iter().map(|system| system.security().to_owned());
        table.row(
            ["Who may take part, and encryption".into(), String::new()]
                .into_iter()
                .chain(security)
                .collect(),
        );
        for &(measure, better, says) in MEASURES {
            for (size, mut row) in self.measured(measure, better) {
                row.retain(|system, _| systems.contains(system));
                if row.is_empty() || !(comparison.has_row)(measure, size) {
                    continue;
                }
                let best = best_peer(&row, better);
                let ahead = best
                    .and_then(|best| ratio(figure_of(&row, comparison.ours)?, row[&best], better));
                let ahead = ahead.map(judged).unwrap_or_default();
                let mut cells = vec![says.replace("{}", &grouped(&size.to_string())), ahead];
                cells.extend(systems.iter().map(|system| match row.get(system) {
                    Some(figure) => figure.shown(),
                    None if self.cannot(*system, measure).is_some() => "–".into(),
                    None => String::new(),
                }));
                table.row(cells);
            }
        }
        table.markdown()
    }

    fn cannot(&self, system: System, measure: &str) -> Option<&'static str> {
        let work = self
            .works
            .iter()
            .find(|work| measure.split('-').next() == Some(work.name()))?;
        system.cannot(*work)
    }

    fn notes(&self) -> String {
        let mut notes = String::from(
            "Each ratio compares with the best peer of its row. It is that of the agent where a table has one.\n",
        );
        let mut say = |note: &str| {
            if !notes.contains(note) {
                let _ = writeln!(notes, "\n{note}");
            }
        };
        for system in &self.systems {
            for why in self.works.iter().filter_map(|work| system.cannot(*work)) {
                say(&format!("–: {why}."));
            }
        }
        if !self.has_network {
            say(
                "Bytes and packets are left out, and what needs a cut or zones: the system allowed no network of its own.",
            );
        }
        for system in &self.missing {
            say(&format!(
                "`{}` is left out: its program is missing.",
                system.name()
            ));
        }
        for fault in &self.faults {
            say(&format!("Not finished: {fault}."));
        }
        notes
    }
}

fn median(sorted: &[Figure]) -> Figure {
    let (one, other) = (sorted[(sorted.len() - 1) / 2], sorted[sorted.len() / 2]);
    if other.beyond {
        other
    } else {
        Figure {
            value: f64::midpoint(one.value, other.value),
            beyond: false,
        }
    }
}

fn best_peer(row: &Row, better: Better) -> Option<System> {
    let peers = row
        .iter()
        .filter(|(system, figure)| system.is_peer() && !figure.beyond);
    let best = match better {
        Better::Less => peers.min_by(|one, other| one.1.order(other.1)),
        Better::More => peers.max_by(|one, other| one.1.order(other.1)),
        Better::None => None,
    };
    best.map(|(system, _)| *system)
}

fn figure_of(row: &Row, product: Product) -> Option<Figure> {
    row.iter()
        .find(|(system, _)| system.product == product)
        .map(|(_, figure)| *figure)
}

/// Above one if ours is better.
fn ratio(ours: Figure, theirs: Figure, better: Better) -> Option<f64> {
    let times = if better == Better::More {
        ours.value / theirs.value
    } else {
        theirs.value / ours.value
    };
    (times.is_finite() && times > 0.0 && !ours.beyond).then_some(times)
}

fn judged(ratio: f64) -> String {
    let (factor, verdict) = if ratio < 1.0 {
        (1.0 / ratio, "worse")
    } else {
        (ratio, "better")
    };

    if factor < 1.05 {
        return "equal".into();
    }
    format!("{} × {verdict}", rounded(factor))
}

/// Formats a figure with two significant digits, since a time can double between two rounds.
fn rounded(value: f64) -> String {
    let two_digits: f64 = format!("{value:.1e}").parse().unwrap_or(value);

    let is_count = value.fract() == 0.0;
    match two_digits {
        _ if is_count => grouped(&format!("{two_digits:.0}")),
        10.0.. => grouped(&format!("{two_digits:.0}")),
        1.0.. => format!("{two_digits:.1}"),
        0.1.. => format!("{two_digits:.2}"),
        0.01.. => format!("{two_digits:.3}"),
        _ => format!("{two_digits:.4}"),
    }
}

/// 1,000,000
fn grouped(digits: &str) -> String {
    let mut text = String::new();
    for (place, digit) in digits.chars().enumerate() {
        if place > 0 && (digits.len() - place).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}
