//! Reads the keys of a pipeline's filter.

use driftless_core::endpoint::EndpointSettings;
use driftless_core::error::Result;
use driftless_core::model::DataLayout;
use driftless_core::yaml::ConfigSection;
use driftless_core::yaml::config_section::ConfigScalar;
use driftless_teleport::filter::filter_rules::{
    FilterProfile, FilterRules, RenameRule, ReplaceRule, ValueSubstitution,
};
use driftless_teleport::filter::item_classes::ItemClass;
use driftless_teleport::filter::pseudonyms::Pseudonymizer;

/// Reads the rules of a pipeline's filter. `src` is the pipeline's source.
pub(super) fn read(section: &ConfigSection<'_>, src: &dyn EndpointSettings) -> Result<FilterRules> {
    let keys = [
        "exclude",
        "include",
        "drop",
        "profile",
        "pseudonyms",
        "rename",
        "replace",
    ];
    if src.layout() == DataLayout::Raw
        && let Some(key) = keys.into_iter().find(|key| section.has_value(key))
    {
        if src.is_audit() {
            return Err(section.wrong(
                key,
                "works only with Teleport's keys; `layout: audit` copies every event",
            ));
        }
        let what = "works only with Teleport's keys, not with `layout: raw`; choose what to copy with `tables` \
                    (etcd: `prefix`, dynamodb: `table_name`)";
        return Err(section.wrong(key, what));
    }
    let mut rules = FilterRules {
        include: section.texts("include")?.unwrap_or_default(),
        exclude: section.texts("exclude")?.unwrap_or_default(),
        drop: classes(section)?,
        profile: section.choice(
            "profile",
            &FilterProfile::ALL.map(|profile| (profile.name(), profile)),
        )?,
        pseudonyms: pseudonyms(section)?,
        ..FilterRules::default()
    };
    rules
        .check()
        .map_err(|(key, what)| section.wrong(key, what))?;
    for entry in section.sections("rename")?.unwrap_or_default() {
        let from = entry.required("from", "the prefix at the source")?;
        rules.rename.push(RenameRule {
            from,
            to: entry.required("to", "the prefix at the destination")?,
        });
        check_newest_rule(&entry, &rules)?;
        entry.finish()?;
    }
    for entry in section.sections("replace")?.unwrap_or_default() {
        rules.replace.push(replace(&entry)?);
        check_newest_rule(&entry, &rules)?;
        entry.finish()?;
    }
    Ok(rules)
}

/// Fails if the rule that was just read from `entry` contradicts an earlier rule. The error names the line of `entry`.
fn check_newest_rule(entry: &ConfigSection<'_>, rules: &FilterRules) -> Result<()> {
    rules
        .check()
        .map_err(|(key, what)| entry.context.error(entry.line, format!("`{key}` {what}")))
}

fn pseudonyms(section: &ConfigSection<'_>) -> Result<Option<Pseudonymizer>> {
    let too_short = || {
        section.wrong(
            "pseudonyms",
            "must be a secret of at least 32 bytes, such as the output of `openssl rand -hex 32`",
        )
    };
    let key = section.secret("pseudonyms")?;
    key.map(|key| Pseudonymizer::new(key.reveal().trim().as_bytes()).ok_or_else(too_short))
        .transpose()
}

fn classes(section: &ConfigSection<'_>) -> Result<Vec<ItemClass>> {
    let named = section.texts("drop")?.unwrap_or_default();
    let class = |name: &String| {
        ItemClass::ALL
            .into_iter()
            .find(|class| class.name() == name)
            .ok_or_else(|| {
                let known = ItemClass::ALL.map(ItemClass::name).join(", ");
                section.wrong(
                    "drop",
                    format!("names an unknown class; known classes are {known}"),
                )
            })
    };
    named.iter().map(class).collect()
}

fn replace(entry: &ConfigSection<'_>) -> Result<ReplaceRule> {
    let prefix = entry.required("prefix", "the beginning of keys at the source")?;
    let path = match entry.texts("field")? {
        None => None,
        // In a list, each entry is one field name, even with dots. In a single text, dots separate the names.
        Some(names) if entry.is_list("field") => Some(names),
        Some(names) => Some(
            names
                .iter()
                .flat_map(|name| name.split('.'))
                .map(str::to_owned)
                .collect::<Vec<_>>(),
        ),
    };
    let removed = entry.boolean("remove")?.unwrap_or(false);
    if entry.is_list("value")
        && !removed
        && let Some(path) = path
    {
        let json = serde_json::Value::from(entry.texts("value")?.unwrap_or_default()).to_string();
        return Ok(ReplaceRule {
            prefix,
            with: ValueSubstitution::Field {
                path,
                json: Some(json),
            },
        });
    }
    let with = match (path, entry.scalar("value")?, removed) {
        (_, Some(_), true) => {
            return Err(entry.wrong(
                "remove",
                "cannot be combined with `value`; use one of the two",
            ));
        }
        (_, None, false) => {
            return Err(entry
                .context
                .error(entry.line, "`replace` needs a `value`, or `remove: true`"));
        }
        (None, None, true) => {
            let what = "needs a `field`; to leave out whole items, name their prefix in `exclude`";
            return Err(entry.wrong("remove", what));
        }
        (Some(path), None, true) => ValueSubstitution::Field { path, json: None },
        (Some(path), Some(value), false) => ValueSubstitution::Field {
            path,
            json: Some(value.json()),
        },
        (None, Some(ConfigScalar::Text(text)), false) if !text.is_empty() => {
            ValueSubstitution::Value(text.into_bytes())
        }
        (None, Some(_), false) => {
            return Err(entry.wrong("value", "must be text and not empty; put it in quotes"));
        }
    };
    Ok(ReplaceRule { prefix, with })
}
