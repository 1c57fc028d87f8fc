//! Detects settings in the wrong TOML table. They cause warnings, not errors, because the embedding
//! program may use tables and tags of the same names.

use toml::de::{DeTable, DeValue};

use super::{
    keys::{ConfigField, file_keys, slot},
    suggestions::nearest,
    syntax::Source,
};
use crate::util::cold::ColdSort as _;

/// The keys of the `[agent]` table.
const OF_AGENT: [&str; 5] = ["socket", "log", "ready-file", "metrics", "ui"];

/// A warning for each group of misplaced settings.
pub(super) fn remarks(
    source: &Source<'_>,
    document: &DeTable<'_>,
    cluster: &DeTable<'_>,
) -> Vec<String> {
    let mut remarks = Vec::new();
    let mut above = Vec::new();
    let mut tables: Vec<_> = document
        .iter()
        .filter(|(name, _)| name.get_ref() != "cluster")
        .collect();
    tables.cold_sort_by_key(|(name, _)| name.span().start);
    for (name, value) in tables {
        let place = source.place(name.span().start);
        match value.get_ref() {
            DeValue::Table(table) if is_misspelt_cluster(name.get_ref(), table) => {
                remarks.push(format!(
                    "[{}] is not read ({place}); did you mean [cluster]?",
                    name.get_ref()
                ));
            }
            DeValue::Table(table) => {
                let lost = lost_in(name.get_ref(), table, cluster);
                if !lost.is_empty() {
                    let of = name.get_ref();
                    let lost = lost.join(", ");
                    remarks.push(format!(
                        "[{of}] is outside [cluster] ({place}): its {lost} are not read; write [cluster.{of}]"
                    ));
                }
            }
            _ if is_setting(name.get_ref()) && !cluster.contains_key(&**name.get_ref()) => {
                above.push((name.get_ref().to_string(), place));
            }
            _ => {}
        }
    }
    if let Some((_, place)) = above.first() {
        let names: Vec<_> = above.iter().map(|(name, _)| name.as_str()).collect();
        let names = names.join(", ");
        remarks.push(format!(
            "{names}: not read above [cluster] ({place}); write settings below that line"
        ));
    }
    remarks.extend(tags_like_settings(source, cluster));
    remarks
}

fn is_setting(name: &str) -> bool {
    file_keys().any(|key| key == name)
}

fn is_misspelt_cluster(name: &str, table: &DeTable<'_>) -> bool {
    nearest(name, &["cluster"]).is_some()
        && table
            .keys()
            .any(|key| key.get_ref() == "tls" || is_setting(key.get_ref()))
}

/// The keys of a top-level table that are missing from its namesake in `[cluster]`.
fn lost_in(name: &str, table: &DeTable<'_>, cluster: &DeTable<'_>) -> Vec<String> {
    let nested = cluster
        .get(name)
        .and_then(|value| value.get_ref().as_table());
    let mut ignored = Vec::new();
    for key in table.keys() {
        let key: &str = key.get_ref().as_ref();
        let is_ignored = match name {
            "tls" => {
                is_setting(&format!("tls.{key}"))
                    && nested.is_none_or(|nested| !nested.contains_key(key))
            }
            "tags" => nested.is_none(),
            _ => false,
        };
        if is_ignored {
            ignored.push(key.to_owned());
        }
    }
    ignored
}

/// Warns of lines below `[cluster.tags]` that were probably meant as settings.
fn tags_like_settings(source: &Source<'_>, cluster: &DeTable<'_>) -> Vec<String> {
    let Some(DeValue::Table(tags)) = cluster.get("tags").map(toml::Spanned::get_ref) else {
        return Vec::new();
    };
    let mut warnings = Vec::new();
    for key in tags.keys() {
        let name = key.get_ref().as_ref();
        let offset = key.span().start;
        // `tags = { zone = "x" }` and `tags.zone = "x"` are clearly tags.
        let is_own_line = source.line(offset).starts_with(name);
        if is_own_line && is_setting(name) && !cluster.contains_key(name) {
            let location = source.place(offset);
            warnings.push(format!(
                "{name} ({location}) is a tag, not the setting: settings belong above [cluster.tags]"
            ));
        }
    }
    warnings
}

/// The fault and remedy for tags that are invalid because a setting is among them.
pub(super) fn in_tags(field: ConfigField, value: &DeValue<'_>) -> Option<(String, String)> {
    let (ConfigField::Tags(_), DeValue::Table(tags)) = (field, value) else {
        return None;
    };
    let name = tags
        .iter()
        .find(|(name, value)| is_setting(name.get_ref()) && value.get_ref().as_str().is_none());
    let name = name?.0.get_ref();
    Some((
        format!("{name} among them is a setting, not a tag"),
        format!("write {name} above [cluster.tags]"),
    ))
}

/// The remedy for an unknown key that belongs in another table.
pub(super) fn remedy(name: &str) -> Option<String> {
    if let Some(setting) = name
        .strip_prefix("tls.")
        .filter(|name| slot(name).is_some())
    {
        return Some(format!(
            "{setting} is not part of tls: write it above [cluster.tls]"
        ));
    }
    OF_AGENT
        .contains(&name)
        .then(|| format!("{name} is a setting of phalanx agent: write it below [agent]"))
}

/// The remedy for a text without `[cluster]`.
pub(super) fn remedy_without_table(source: &Source<'_>, document: &DeTable<'_>) -> String {
    let mut tables = document
        .iter()
        .filter(|(_, value)| value.get_ref().as_table().is_some());
    match tables.find(|(name, _)| may_mean_cluster(name.get_ref())) {
        Some((name, _)) => format!("write [cluster] in {}", source.place(name.span().start)),
        None => "put the settings under [cluster]".into(),
    }
}

fn may_mean_cluster(table: &str) -> bool {
    let name = table.to_lowercase();
    name.contains("cluster") || name == "phalanx" || name == "node"
}
