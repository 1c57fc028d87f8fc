//! Detects settings in the wrong TOML table. They cause warnings, not errors, because the embedding
//! application may use tables and tags of the same names.

use toml::de::{DeTable, DeValue};

use super::{
    keys::{ConfigField, field_for, file_keys},
    suggestions::nearest,
    syntax::Source,
};

/// The keys of the `[agent]` table.
const AGENT_KEYS: [&str; 5] = ["socket", "log", "ready-file", "metrics", "ui"];

/// A warning for each group of misplaced settings.
pub(super) fn warnings(
    source: &Source<'_>,
    document: &DeTable<'_>,
    cluster: &DeTable<'_>,
) -> Vec<String> {
    let mut entries: Vec<_> = document
        .iter()
        .filter(|(name, _)| name.get_ref() != "cluster")
        .collect();
    entries.sort_by_key(|(name, _)| name.span().start);

    let mut warnings = Vec::new();
    let mut top_level_settings = Vec::new();
    for (key, value) in entries {
        let name: &str = key.get_ref();
        let location = source.location(key.span().start);

        if let DeValue::Table(table) = value.get_ref() {
            warnings.extend(table_warning(name, table, cluster, &location));
        } else if is_setting(name) && !cluster.contains_key(name) {
            top_level_settings.push((name, location));
        }
    }

    if let Some((_, location)) = top_level_settings.first() {
        let names: Vec<_> = top_level_settings.iter().map(|(name, _)| *name).collect();
        let names = names.join(", ");
        warnings.push(format!(
            "{names}: not read above [cluster] ({location}); write settings below that line"
        ));
    }

    warnings.extend(warnings_for_settings_in_tags(source, cluster));
    warnings
}

/// A warning for a top-level table that seems to contain settings of the cluster.
fn table_warning(
    name: &str,
    table: &DeTable<'_>,
    cluster: &DeTable<'_>,
    location: &str,
) -> Option<String> {
    if is_misspelt_cluster(name, table) {
        return Some(format!(
            "[{name}] is not read ({location}); did you mean [cluster]?"
        ));
    }

    let keys = ignored_keys(name, table, cluster);
    if keys.is_empty() {
        return None;
    }

    let keys = keys.join(", ");
    Some(format!(
        "[{name}] is outside [cluster] ({location}): its {keys} are not read; write [cluster.{name}]"
    ))
}

fn is_setting(name: &str) -> bool {
    file_keys().any(|key| key == name)
}

fn is_misspelt_cluster(name: &str, table: &DeTable<'_>) -> bool {
    if nearest(name, &["cluster"]).is_none() {
        return false;
    }

    table
        .keys()
        .any(|key| key.get_ref() == "tls" || is_setting(key.get_ref()))
}

/// The keys of a top-level table that are missing from the table of the same name in `[cluster]`.
fn ignored_keys(name: &str, table: &DeTable<'_>, cluster: &DeTable<'_>) -> Vec<String> {
    let table_in_cluster = cluster
        .get(name)
        .and_then(|value| value.get_ref().as_table());

    let mut ignored = Vec::new();
    for key in table.keys() {
        let key: &str = key.get_ref().as_ref();
        let is_ignored = match name {
            "tls" => {
                let is_set_in_cluster =
                    table_in_cluster.is_some_and(|table| table.contains_key(key));
                is_setting(&format!("tls.{key}")) && !is_set_in_cluster
            }
            "tags" => table_in_cluster.is_none(),
            _ => false,
        };
        if is_ignored {
            ignored.push(key.to_owned());
        }
    }

    ignored
}

/// Warns of lines below `[cluster.tags]` that were probably intended as settings.
fn warnings_for_settings_in_tags(source: &Source<'_>, cluster: &DeTable<'_>) -> Vec<String> {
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
            let location = source.location(offset);
            warnings.push(format!(
                "{name} ({location}) is a tag, not the setting: settings belong above [cluster.tags]"
            ));
        }
    }

    warnings
}

/// The reason and remedy for tags that are invalid because a setting is among them.
pub(super) fn setting_in_tags_error(
    field: ConfigField,
    value: &DeValue<'_>,
) -> Option<(String, String)> {
    let (ConfigField::Tags(_), DeValue::Table(tags)) = (field, value) else {
        return None;
    };

    // A tag's value is a string, so a setting's name with any other value is no tag.
    let (name, _) = tags
        .iter()
        .find(|(name, value)| is_setting(name.get_ref()) && value.get_ref().as_str().is_none())?;
    let name = name.get_ref();

    Some((
        format!("{name} among them is a setting, not a tag"),
        format!("write {name} above [cluster.tags]"),
    ))
}

/// The remedy for an unknown key that belongs in another table.
pub(super) fn remedy(name: &str) -> Option<String> {
    if let Some(setting) = name.strip_prefix("tls.")
        && field_for(setting).is_some()
    {
        return Some(format!(
            "{setting} is not part of tls: write it above [cluster.tls]"
        ));
    }

    if AGENT_KEYS.contains(&name) {
        return Some(format!(
            "{name} is a setting of phalanx agent: write it below [agent]"
        ));
    }

    None
}

/// The remedy for a document without `[cluster]`.
pub(super) fn remedy_without_table(source: &Source<'_>, document: &DeTable<'_>) -> String {
    let similar_table = document.iter().find(|(name, value)| {
        let is_table = value.get_ref().as_table().is_some();
        is_table && may_mean_cluster(name.get_ref())
    });
    let Some((name, _)) = similar_table else {
        return "put the settings under [cluster]".into();
    };

    format!("write [cluster] in {}", source.location(name.span().start))
}

fn may_mean_cluster(table: &str) -> bool {
    let name = table.to_lowercase();
    name.contains("cluster") || name == "phalanx" || name == "node"
}
