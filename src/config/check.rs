//! Validates a `Config` and loads its identity, reporting all faults at once. Resolves no names and reads no clock.

use std::{
    fmt::Display,
    io::Read,
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
    time::Duration,
};

use crate::{
    ConfigFault, Error, Identity, NodeId, StateType,
    identity::{FilePaths, Files, NameRule, examine::left_out},
    util::shown,
    wire::limits,
};

use super::{
    AUTO, Config, Profile, Sign, TlsConfig,
    address::{Advertise, Host, Seed, is_loopback},
    enrolment::PendingEnrolment,
    keys, nearest,
};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const YEAR: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// The shortest interval for watching files.
const WATCH_MIN: Duration = Duration::from_millis(100);

/// The values derived from a valid `Config`.
#[derive(Debug)]
pub(crate) struct Checked {
    /// The id: as configured, as certified, or a new UUID under a shared certificate.
    pub(crate) node_id: NodeId,
    /// `None` only if the config is not enabled, or the node has yet to enrol.
    pub(crate) identity: Option<Identity>,
    pub(crate) enrolment: Option<PendingEnrolment>,
    /// The zone: as configured, or else as the node's token pins it.
    pub(crate) zone: Option<String>,
    pub(crate) seeds: Vec<Seed>,
    pub(crate) advertise: Option<Advertise>,
    /// Warnings to log about settings that are valid but probably unintended.
    pub(crate) warnings: Vec<String>,
}

impl Config {
    /// Checks everything and loads the identity.
    ///
    /// # Errors
    /// [`Error::Config`] with every fault, those of the certificate files included.
    pub(crate) fn check(&self) -> Result<Checked, Error> {
        match self.examine() {
            (faults, checked) if faults.is_empty() => Ok(checked),
            (faults, _) => Err(Error::Config { faults }),
        }
    }

    /// Like `check`, for diagnosis: returns the faults, and all that could be derived despite them.
    pub(crate) fn examine(&self) -> (Vec<ConfigFault>, Checked) {
        let mut faults = FaultList::default();
        self.find_faults(&mut faults);
        let (identity, enrolment) = match self.pending_enrolment() {
            // A program that is not configured needs no certificate files.
            Ok(None) if self.enabled || self.identity.is_some() => (self.find_identity(&mut faults), None),
            Ok(enrolment) => (None, enrolment),
            Err(error) => {
                let (key, value) = self.token_setting();
                faults.add_error(key, value, &error);
                (None, None)
            }
        };
        let node_id = self.find_node_id(identity.as_ref(), enrolment.as_ref(), &mut faults);
        let zone = self.find_zone(identity.as_ref(), enrolment.as_ref(), &mut faults);
        let seeds = self.parsed_seeds();
        let advertise = self.parsed_advertise();
        let warnings = self.warnings(identity.as_ref());
        (faults.0, Checked { node_id, identity, enrolment, zone, seeds, advertise, warnings })
    }

    /// The faults that can be found without reading a file.
    pub(super) fn faults(&self) -> Vec<ConfigFault> {
        let mut faults = FaultList::default();
        self.find_faults(&mut faults);
        faults.0
    }

    /// The faults of individual values, which do not depend on misspelt or missing keys.
    pub(super) fn faults_of_values(&self) -> Vec<ConfigFault> {
        let mut faults = FaultList::default();
        self.find_faulty_values(&mut faults);
        faults.0
    }

    fn find_faulty_values(&self, faults: &mut FaultList) {
        for (key, value) in keys::written(self) {
            if shown::is_key(&value) {
                let remedy = "take it out; tls.key names the file of the node's key";
                faults.add(key, shown::HIDDEN, "it holds a private key", remedy);
            }
        }
        self.find_faulty_intervals(faults);
        self.find_faulty_numbers(faults);
        self.find_faulty_metadata(faults);
        self.find_faulty_addresses(faults);
    }

    fn find_faults(&self, faults: &mut FaultList) {
        self.find_faulty_values(faults);
        self.find_contradictions(faults);
        self.find_faulty_signing(faults);
        self.find_faulty_roles(faults);
        if self.identity.is_none() {
            self.tls.find_faults(self.enabled, self.has_token(), faults);
        }
        self.find_faulty_names(faults);
    }

    fn find_faulty_names(&self, faults: &mut FaultList) {
        let Some(names) = &self.names else { return };
        let (fault, remedy) = match NameRule::parse(names) {
            Err(fault) => fault,
            Ok(_) if self.token_file.is_some() => {
                ("tokens yield phalanx's own names".into(), "leave it or tls.token-file out")
            }
            Ok(rule)
                if self.identity.as_ref().is_some_and(|identity| identity.name_rule() != Some(&rule)) =>
            {
                ("the program's identity was not read by this rule".into(), "use Identity::from_pem_named")
            }
            Ok(_) => return,
        };
        faults.add("tls.names", shown::quoted(names), fault, remedy);
    }

    /// The parsed `tls.names`, unless it is faulty.
    pub(crate) fn name_rule(&self) -> Option<NameRule> {
        NameRule::parse(self.names.as_deref()?).ok()
    }

    fn find_faulty_intervals(&self, faults: &mut FaultList) {
        let day = "at most 86400000 (a day)";
        let year = "at most 31536000000 (a year)";
        for (key, interval, max, bound) in [
            ("gossip-interval-ms", self.gossip_interval, DAY, day),
            ("push-pull-interval-ms", self.push_pull_interval, DAY, day),
            ("ping-interval-ms", self.ping_interval, DAY, day),
            ("ping-timeout-ms", self.ping_timeout, DAY, day),
            ("dead-node-reclaim-ms", self.dead_node_reclaim, YEAR, year),
            ("tombstone-ttl-ms", self.tombstone_ttl, YEAR, year),
            ("tls.watch-interval-ms", self.tls.watch_interval, DAY, day),
        ] {
            let fault = if interval.is_zero() {
                "it is zero"
            } else if interval < Duration::from_millis(1) {
                "it is under a millisecond"
            } else if interval > max {
                "it is too long"
            } else {
                continue;
            };
            faults.add(key, interval.as_millis(), fault, format!("use at least 1 and {bound}"));
        }
        let watch = self.tls.watch_interval;
        if watch >= Duration::from_millis(1) && watch < WATCH_MIN {
            let remedy = "use at least 100 and at most 86400000 (a day)";
            faults.add(
                "tls.watch-interval-ms",
                watch.as_millis(),
                "it is too short to read files in",
                remedy,
            );
        }
    }

    fn find_faulty_numbers(&self, faults: &mut FaultList) {
        let mult = usize::try_from(self.suspicion_mult).unwrap_or(usize::MAX);
        for (key, number, min, max) in [
            ("gossip-fanout", self.gossip_fanout, 1, 64),
            ("max-batch-size", self.max_batch_size, 1, 10_000),
            ("ping-req-count", self.ping_req_count, 0, 64),
            ("suspicion-mult", mult, 1, 100),
            ("max-connections", self.max_connections, 1, 65_536),
            ("kept-connections", self.kept_connections, 4, 65_536),
        ] {
            if !(min..=max).contains(&number) {
                let fault = match number {
                    0 => "it is zero",
                    _ if number < min => "it is too small",
                    _ => "it is too large",
                };
                faults.add(key, number, fault, format!("use {min} to {max}"));
            }
        }
    }

    fn find_contradictions(&self, faults: &mut FaultList) {
        if self.ping_timeout >= self.ping_interval {
            let interval = self.ping_interval.as_millis();
            faults.add(
                "ping-timeout-ms",
                self.ping_timeout.as_millis(),
                format!("it is not below ping-interval-ms = {interval}"),
                "use about half of the interval",
            );
        }
        let plain = Self::for_profile(self.profile);
        if self.persist_state && self.state_dir.is_none() {
            let remedy = "set state-dir, or leave it out";
            faults.add("persist-state", true, "there is no directory to write to", remedy);
        }
        let intervals =
            |of: &Self| (of.gossip_interval, of.push_pull_interval, of.ping_interval, of.ping_timeout);
        if self.profile != Profile::Lan && intervals(self) == intervals(&Self::default()) {
            let name = format!("{:?}", self.profile);
            let remedy = "begin with Config::for_profile";
            faults.add("profile", name.to_lowercase(), "the intervals are still those of lan", remedy);
        }
        for (key, value, set) in [
            ("ping-interval-ms", self.ping_interval.as_millis(), self.ping_interval != plain.ping_interval),
            ("ping-timeout-ms", self.ping_timeout.as_millis(), self.ping_timeout != plain.ping_timeout),
            ("suspicion-mult", self.suspicion_mult.into(), self.suspicion_mult != plain.suspicion_mult),
        ] {
            if self.fast_detection && set {
                faults.add(key, value, "fast-detection = true sets it", "leave one of the two out");
            }
        }
    }

    fn find_faulty_signing(&self, faults: &mut FaultList) {
        let types = self.sign_types.len();
        if types > limits::TYPES_MAX {
            let remedy = format!("use at most {}, or sign = \"all\"", limits::TYPES_MAX);
            faults.add("sign-types", format_args!("{types} types"), "there are too many", remedy);
        }
        let signed = self.sign_types.iter().map(|name| ("sign-types", name));
        for (key, name) in signed.chain(self.guard_types.iter().map(|name| ("guard-types", name))) {
            if !(1..=limits::TYPE_LEN_MAX).contains(&name.len()) || name.chars().any(char::is_control) {
                let remedy =
                    format!("use names of 1 to {} bytes without control characters", limits::TYPE_LEN_MAX);
                faults.add(key, shown::quoted(name), "no type can have that name", remedy);
            }
        }
        let all = self.sign == Sign::All;
        if all && types > 0 {
            let remedy = "leave one of the two out";
            faults.add(
                "sign-types",
                format_args!("{types} types"),
                "sign = \"all\" signs every type",
                remedy,
            );
        }
        if (all || types > 0) && self.tls.shared_certificate {
            faults.add(
                if all { "sign" } else { "sign-types" },
                if all { "all".into() } else { format!("{types} types") },
                "with tls.shared-certificate = true any node could sign as any other",
                "give each node a certificate of its own, or leave signing off",
            );
        }
    }

    fn find_faulty_roles(&self, faults: &mut FaultList) {
        // Each takes one of the cluster's types for good.
        let types = self.guard_types.len();
        let most = limits::TYPES_MAX / 2;
        if types > most {
            faults.add(
                "guard-types",
                format_args!("{types} types"),
                "there are too many",
                format!("use at most {most}"),
            );
        }
        for name in self.guard_types.iter().filter(|name| *name != "lb-limit-rule") {
            if name.starts_with("lb-") || StateType::shared(name.clone()).is_per_node() {
                faults.add(
                    "guard-types",
                    shown::quoted(name),
                    "phalanx writes that type itself",
                    "list only your own types",
                );
            }
        }
        if self.roles != crate::Roles::Off && self.tls.shared_certificate {
            faults.add(
                "roles",
                format_args!("\"{}\"", self.roles),
                "with tls.shared-certificate = true any node could sign as any other",
                "give each node a certificate of its own, or leave roles off",
            );
        }
    }

    fn find_faulty_metadata(&self, faults: &mut FaultList) {
        if self.node_id != AUTO
            && let Err(Error::InvalidNodeId { fault, .. }) = NodeId::new(self.node_id.as_str())
        {
            let remedy = "use \"auto\" or 1 to 128 of A-Z a-z 0-9 . _ -";
            faults.add("node-id", shown::quoted(&self.node_id), fault, remedy);
        }
        if let Some(zone) = &self.zone {
            if zone.is_empty() {
                faults.add("zone", shown::quoted(zone), "it is empty", "name a zone or leave the key out");
            } else if zone.len() > limits::ZONE_LEN_MAX {
                let fault = format!("it has {} bytes", zone.len());
                faults.add(
                    "zone",
                    shown::quoted(zone),
                    fault,
                    format!("use at most {} bytes", limits::ZONE_LEN_MAX),
                );
            } else if let Some(wrong) = limits::find_disruptive(zone) {
                faults.add("zone", shown::quoted(zone), format!("{wrong:?} is not allowed"), "leave it out");
            }
        }
        let tags = self.tags.len();
        if tags > limits::TAGS_MAX {
            let remedy = format!("use at most {} tags", limits::TAGS_MAX);
            faults.add("tags", format_args!("{tags} tags"), "there are too many", remedy);
        }
        let size: usize = self.tags.iter().map(|(key, value)| key.len() + value.len()).sum();
        if size > limits::TAGS_LEN_MAX {
            let remedy = format!("use at most {} bytes in all, keys and values", limits::TAGS_LEN_MAX);
            faults.add("tags", format_args!("{size} bytes"), "they are too long", remedy);
        }
        if let Some(value) = self.tags.get("") {
            faults.add(
                "tags",
                format_args!("\"\" = {}", shown::quoted(value)),
                "a tag has no name",
                "name it",
            );
        }
    }

    fn find_faulty_addresses(&self, faults: &mut FaultList) {
        let bind = self.bind_address;
        if bind.is_multicast() || bind == IpAddr::V4(Ipv4Addr::BROADCAST) {
            let remedy = "use an address of this host, or 0.0.0.0 or :: for all of them";
            faults.add("bind-address", bind, "no socket can be bound to it", remedy);
        }
        for seed in &self.seeds {
            if let Err((fault, remedy)) = Seed::parse(seed) {
                faults.add("seeds", shown::quoted(seed), fault, remedy);
            }
        }
        if let Some(text) = &self.advertise_address
            && let Err((fault, remedy)) = Advertise::parse(text)
        {
            faults.add("advertise-address", shown::quoted(text), fault, remedy);
        }
    }

    fn find_identity(&self, faults: &mut FaultList) -> Option<Identity> {
        // `find_faults` reports files that are not set, and a faulty rule.
        let files = self.tls.files().filter(|_| self.names.is_none() || self.name_rule().is_some());
        self.identity.clone().or_else(|| load(&files?, self.name_rule().as_ref(), faults))
    }

    fn find_node_id(
        &self,
        identity: Option<&Identity>,
        enrolment: Option<&PendingEnrolment>,
        faults: &mut FaultList,
    ) -> NodeId {
        let configured = (self.node_id != AUTO).then_some(self.node_id.as_str());
        if let Some(certified) =
            identity.and_then(Identity::node_id).or(enrolment.map(|it| it.node_id.clone()))
        {
            if let Some(id) = configured.filter(|id| *id != certified.as_str()) {
                let remedy = "use \"auto\", or give the node its own certificate";
                faults.add(
                    "node-id",
                    shown::quoted(id),
                    format!("the certificate names {certified}"),
                    remedy,
                );
            }
            return certified;
        }
        // Without an identity the node is not enabled, or the fault is already reported.
        if identity.is_some() && configured.is_none() && self.state_dir.is_some() {
            let remedy = "write an id of its own for each node, or leave state-dir out";
            faults.add("node-id", AUTO, "each start makes a new one, which finds no state", remedy);
        }
        if identity.is_some() && !self.tls.shared_certificate {
            let remedy = "give the node a certificate of its own, or set it to true on every node";
            faults.add("tls.shared-certificate", false, "the certificate names no node", remedy);
        }
        configured.and_then(|id| NodeId::new(id).ok()).unwrap_or_else(NodeId::random) // an invalid one is reported
    }

    fn find_zone(
        &self,
        identity: Option<&Identity>,
        enrolment: Option<&PendingEnrolment>,
        faults: &mut FaultList,
    ) -> Option<String> {
        let of_token = match (identity, enrolment) {
            (Some(identity), _) => identity.zone().filter(|_| identity.is_enrolled()),
            (None, enrolment) => enrolment.and_then(|enrolment| enrolment.zone.as_deref()),
        };
        let zone = self.zone.as_deref().or(of_token);
        let value = zone.map_or_else(|| "none".into(), shown::quoted);
        if let Some(pinned) = of_token.filter(|pinned| Some(*pinned) != zone) {
            faults.add(
                "zone",
                value,
                format!("the node's token pins the zone {pinned:?}"),
                "leave the key out",
            );
        } else if let Some(Err(error)) = identity.map(|identity| identity.check_zone(zone)) {
            faults.add_error("zone", value, &error);
        }
        zone.map(Into::into)
    }

    fn parsed_seeds(&self) -> Vec<Seed> {
        self.seeds.iter().filter_map(|seed| Seed::parse(seed).ok()).collect()
    }

    fn parsed_advertise(&self) -> Option<Advertise> {
        Advertise::parse(self.advertise_address.as_deref()?).ok()
    }

    /// Warnings about settings that are valid but probably unintended.
    pub(super) fn warnings(&self, identity: Option<&Identity>) -> Vec<String> {
        let mut warnings = self.remarks.clone();
        warnings.extend(identity.map(Identity::warnings).unwrap_or_default());
        if let Some(files) = self.tls.files().filter(|_| self.enabled && self.identity.is_none()) {
            warnings.extend(left_out(&files));
        }
        warnings.extend(self.misspelt_types());
        warnings.extend(self.unfilled());
        let elsewhere = |seed: &Seed| matches!(seed, Seed::Address(seed) if !is_loopback(seed.ip()));
        if let Some(advertise) = self.parsed_advertise()
            && let Host::Ip(ip) = advertise.host
            && is_loopback(ip)
            && self.parsed_seeds().iter().any(elsewhere)
        {
            warnings.push(format!(
                "advertise-address = {ip}: the seeds are on other hosts, which cannot reach it"
            ));
        }
        if self.bind_address.is_loopback() && self.parsed_seeds().iter().any(elsewhere) {
            let ip = self.bind_address;
            warnings
                .push(format!("bind-address = {ip}: the seeds are on other hosts, which it cannot reach"));
        }
        let TlsConfig { ca, cert, key, crl, .. } = &self.tls;
        if self.identity.is_some() && self.tls.watch {
            warnings
                .push("tls.watch = true: nothing is watched, the program gave an identity of its own".into());
        }
        let is_enrolled = identity.is_some_and(Identity::is_enrolled);
        if is_enrolled && cfg!(not(feature = "authority")) {
            warnings
                .push("tls.cert: this program cannot renew it; build it with the feature `authority`".into());
        }
        if is_enrolled && cert.is_none() {
            warnings.push("tls.cert: without it, the node cannot save its renewed certificates".into());
        }
        if self.identity.is_some() && !is_enrolled && [ca, cert, key, crl].into_iter().any(Option::is_some) {
            warnings.push("tls: its files are not read, the program gave an identity of its own".into());
        }
        warnings
    }
}

/// Warnings about free-form values.
impl Config {
    /// Warns of names in `sign-types` that resemble built-in types, and of `guard-types` without roles.
    fn misspelt_types(&self) -> Vec<String> {
        let built_in = StateType::BUILT_IN.map(|of| of.to_string());
        let built_in = built_in.each_ref().map(String::as_str);
        let near = |name: &String| {
            let near = nearest::nearest(name, &built_in).filter(|near| near != name)?;
            Some(format!("sign-types: {} is not a built-in type; did you mean {near}?", shown::quoted(name)))
        };
        let is_idle = self.roles == crate::Roles::Off && !self.guard_types.is_empty();
        let idle = is_idle.then(|| "guard-types guards nothing while roles = \"off\"".to_owned());
        self.sign_types.iter().filter_map(near).chain(idle).collect()
    }

    /// Warns of unexpanded placeholders in paths and the zone.
    pub(super) fn unfilled(&self) -> Vec<String> {
        let TlsConfig { ca, cert, key, crl, .. } = &self.tls;
        let files = [
            ("state-dir", &self.state_dir),
            ("seeds-file", &self.seeds_file),
            ("tls.ca", ca),
            ("tls.cert", cert),
            ("tls.key", key),
            ("tls.crl", crl),
        ];
        let text =
            |(key, path): (_, &Option<PathBuf>)| Some((key, path.as_ref()?.to_string_lossy().into_owned()));
        let texts = files.into_iter().filter_map(text).chain(self.zone.clone().map(|zone| ("zone", zone)));
        let is_unfilled = |text: &str| {
            text.contains("${")
                || text.contains("{{")
                || text.split('/').any(|part| part.starts_with(['~', '$']))
        };
        let warning = |(key, text): (&str, String)| {
            let why = match key {
                _ if is_unfilled(&text) => "it is used literally, placeholders are not expanded",
                "zone" if text.contains(['"', '\'', '#']) => {
                    "quotes and comments in it are a part of the name"
                }
                _ => return None,
            };
            Some(format!("{key} = {}: {why}", shown::quoted(&text)))
        };
        texts.filter_map(warning).collect()
    }
}

impl TlsConfig {
    fn find_faults(&self, enabled: bool, has_token: bool, faults: &mut FaultList) {
        let files = [("tls.ca", &self.ca), ("tls.cert", &self.cert), ("tls.key", &self.key)];
        let given = |wanted: bool| {
            let keys = files.iter().filter(move |(_, path)| path.is_some() == wanted);
            keys.map(|(key, _)| *key).collect::<Vec<_>>()
        };
        match (given(true).as_slice(), self.crl.is_some()) {
            ([], _) if enabled && has_token => faults.add(
                "tls",
                "none",
                "the node has a token, but no place for its certificate",
                "set state-dir, or tls.ca, tls.cert and tls.key",
            ),
            ([], false) if self.watch => faults.add(
                "tls.watch",
                true,
                "there are no files to be watched",
                "set tls.ca, tls.cert and tls.key, or leave it out",
            ),
            ([], false) if enabled => faults.add(
                "tls",
                "none",
                "the node has no certificate",
                "set tls.ca, tls.cert and tls.key, or give the config an identity",
            ),
            ([], false) | ([_, _, _], _) => {}
            (present, _) => {
                let present = if present.is_empty() { "tls.crl".into() } else { present.join(" and ") };
                for key in given(false) {
                    let fault = format!("it is required with {present}");
                    faults.add(key, "none", fault, "tls.ca, tls.cert and tls.key belong together");
                }
            }
        }
    }
}

/// Loads the identity, reporting each error under the key that names its file.
fn load(paths: &FilePaths, rule: Option<&NameRule>, faults: &mut FaultList) -> Option<Identity> {
    let FilePaths { ca, cert, key, crl } = paths;
    let files = [("tls.ca", ca.as_path()), ("tls.cert", cert), ("tls.key", key)];
    let before = faults.0.len();
    for (key, path) in files.into_iter().chain(crl.as_deref().map(|crl| ("tls.crl", crl))) {
        // Checked separately first, so that all missing files are reported at once.
        if let Some((fault, remedy)) = fault_in_file(path) {
            faults.add(key, path.display(), fault, remedy);
        }
    }
    if faults.0.len() > before {
        return None;
    }
    let without_lists = FilePaths { crl: None, ..paths.clone() };
    let identity = Files::read(&without_lists)
        .and_then(|files| files.load(rule))
        .map_err(|error| {
            let (name, path) = blamed(&error, &files);
            faults.add_error(name, path.display(), &error);
        })
        .ok()?;
    let Some(crl) = crl else { return Some(identity) };
    identity.with_crl_file(crl).map_err(|error| faults.add_error("tls.crl", crl.display(), &error)).ok()
}

/// The file that an error names, or else the certificate, which everything must match.
fn blamed<'a>(error: &Error, files: &[(&'static str, &'a Path); 3]) -> (&'static str, &'a Path) {
    let [_, cert, _] = *files;
    let is_about = |path: &Path| match error {
        Error::File { path: named, .. } => named == path,
        Error::Identity { what, .. } => what.contains(&shown::path(path)),
        _ => false,
    };
    // The longest path first: one may be the beginning of another.
    let named = files.iter().copied().filter(|(_, path)| is_about(path));
    named.min_by_key(|(_, path)| std::cmp::Reverse(path.as_os_str().len())).unwrap_or(cert)
}

/// Checks that a path is a regular file. Opens nothing: a FIFO would wait for its writer.
pub(super) fn fault_in_file(path: &Path) -> Option<(String, &'static str)> {
    match std::fs::metadata(path) {
        Ok(metadata) if metadata.is_file() => None,
        Ok(metadata) if metadata.is_dir() => Some(("it is a directory".into(), "name a file")),
        Ok(_) => Some(("it is not a regular file".into(), "name a regular file")),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            Some(("there is no such file".into(), "check the path; in a file it is relative to that file"))
        }
        Err(error) => Some((error.to_string(), "check the path and its permissions")),
    }
}

/// A file's contents, read no further than one byte beyond `max`.
pub(crate) fn read_bounded(path: &Path, max: u64) -> Result<Vec<u8>, Error> {
    let fail = |source, remedy: &str| Error::file("read", path, source, remedy);
    if let Some((fault, remedy)) = fault_in_file(path) {
        return Err(fail(std::io::Error::other(fault), remedy));
    }
    let mut bytes = Vec::new();
    let file = std::fs::File::open(path).map_err(|source| fail(source, "check the permissions"))?;
    // The read is bounded too, since the file may grow after its length is checked.
    let length = file.metadata().map_or(0, |metadata| metadata.len());
    if length <= max {
        file.take(max + 1).read_to_end(&mut bytes).map_err(|source| fail(source, "try again"))?;
    }
    if length > max || bytes.len() as u64 > max {
        let fault = format!("it has {} bytes, more than {max}", length.max(bytes.len() as u64));
        return Err(fail(std::io::Error::other(fault), "name the right file"));
    }
    Ok(bytes)
}

/// Adds the faults that are not yet reported, under their key or its environment variable.
pub(crate) fn add_unreported(faults: &mut Vec<ConfigFault>, more: Vec<ConfigFault>) {
    for fault in more {
        let names = [fault.key.clone(), keys::variable(&fault.key)];
        let is_same = |other: &ConfigFault| other.value == fault.value && other.fault == fault.fault;
        if !faults.iter().any(|other| names.contains(&other.key) && is_same(other)) {
            faults.push(fault);
        }
    }
}

#[derive(Default)]
pub(super) struct FaultList(pub(super) Vec<ConfigFault>);

impl FaultList {
    pub(super) fn add(
        &mut self,
        key: impl Into<String>,
        value: impl Display,
        fault: impl Into<String>,
        remedy: impl Into<String>,
    ) {
        self.0.push(ConfigFault::new(key, value, fault, remedy));
    }

    /// Adds an error from loading a file as a fault of `key`.
    fn add_error(&mut self, key: &str, value: impl Display, error: &Error) {
        match error {
            Error::Identity { what, fault, remedy, source } => {
                let cause = source.as_ref().map_or_else(String::new, |source| format!(" ({source})"));
                self.add(key, value, format!("{what}: {fault}{cause}"), remedy.as_str());
            }
            Error::File { source, remedy, .. } => {
                self.add(key, value, source.to_string(), remedy.as_str());
            }
            other => self.add(key, value, other.to_string(), "correct the file"),
        }
    }
}

#[cfg(test)]
mod tests;
