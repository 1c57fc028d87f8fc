//! Parses the command line.

use std::path::PathBuf;

/// The port of the first node. The other nodes use the next ports, all below the ephemeral range.
pub(crate) const FIRST_PORT: u16 = 7946;
const DEFAULT_NODE_COUNT: usize = 5;

pub(crate) const USAGE: &str = "\
usage:
  secured_cluster [--nodes N] [--certs DIR]
      Tells the story of a secured cluster of N processes (3 to 32, default 5); takes under a minute.
      Certificates and configuration files go to a temporary folder, or are kept in DIR.
  secured_cluster --make-certs DIR [--cluster NAME] ID...
      Makes an authority (cluster NAME, default \"edge\"), and for each node its certificate and configuration.
  secured_cluster --node --config FILE
      Runs one node until Ctrl-C (SIGINT or SIGTERM), which leaves gracefully. Type `help` for what it takes.
      PHALANX_* variables go over the file; RUST_LOG chooses what is logged.
  secured_cluster --help";

/// The task that the command line selects.
#[derive(Debug)]
pub(crate) enum Task {
    Help,
    Demo {
        nodes: usize,
        certs: Option<PathBuf>,
    },
    Node {
        config: PathBuf,
        control: bool,
    },
    MakeCerts {
        dir: PathBuf,
        cluster: String,
        ids: Vec<String>,
    },
}

/// The options as they were written, before their combination is validated.
#[derive(Default)]
struct RawOptions {
    help: bool,
    node: bool,
    control: bool,
    nodes: Option<usize>,
    certs: Option<PathBuf>,
    config: Option<PathBuf>,
    make_certs: Option<PathBuf>,
    cluster: Option<String>,
    ids: Vec<String>,
}

pub(crate) fn parse(mut arguments: impl Iterator<Item = String>) -> Result<Task, String> {
    let mut raw = RawOptions::default();

    while let Some(argument) = arguments.next() {
        let missing_value = || format!("{argument} wants a value");
        let mut next_value = || arguments.next().ok_or_else(missing_value);

        match argument.as_str() {
            "--help" | "-h" => raw.help = true,
            "--node" => raw.node = true,
            // A hidden option: the node prints JSON lines, and exits at the end of its input.
            "--control" => raw.control = true,
            "--nodes" => {
                let text = next_value()?;
                raw.nodes = Some(parse_node_count(&text)?);
            }
            "--certs" => raw.certs = Some(next_value()?.into()),
            "--config" => raw.config = Some(next_value()?.into()),
            "--make-certs" => raw.make_certs = Some(next_value()?.into()),
            "--cluster" => raw.cluster = Some(next_value()?),
            id if !id.starts_with('-') => raw.ids.push(id.into()),
            unknown => return Err(format!("there is no argument {unknown}")),
        }
    }

    raw.into_task()
}

fn parse_node_count(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(count @ 3..=32) => Ok(count),
        _ => Err(format!("--nodes {text}: use 3 to 32")),
    }
}

impl RawOptions {
    fn into_task(self) -> Result<Task, String> {
        if self.help {
            return Ok(Task::Help);
        }
        if self.node && self.config.is_none() {
            return Err("--node wants --config FILE".into());
        }
        if self.make_certs.is_none() && !self.ids.is_empty() {
            let ids = self.ids.join(" ");
            return Err(format!("{ids}: the ids of nodes go with --make-certs DIR"));
        }

        // Each option belongs to one task.
        let has_node_option = self.node || self.control || self.config.is_some();
        let has_certs_option = self.make_certs.is_some() || self.cluster.is_some();
        let has_demo_option = self.nodes.is_some() || self.certs.is_some();

        if !has_node_option && !has_certs_option {
            return Ok(Task::Demo {
                nodes: self.nodes.unwrap_or(DEFAULT_NODE_COUNT),
                certs: self.certs,
            });
        }

        let has_only_node_options = !has_certs_option && !has_demo_option;
        if has_only_node_options
            && self.node
            && let Some(config) = self.config
        {
            return Ok(Task::Node {
                config,
                control: self.control,
            });
        }

        let has_only_certs_options = !has_node_option && !has_demo_option;
        if has_only_certs_options && let Some(dir) = self.make_certs {
            if self.ids.is_empty() {
                return Err("--make-certs wants the ids of the nodes".into());
            }

            return Ok(Task::MakeCerts {
                dir,
                cluster: self.cluster.unwrap_or_else(|| "edge".into()),
                ids: self.ids,
            });
        }

        Err("these arguments do not belong together".into())
    }
}
