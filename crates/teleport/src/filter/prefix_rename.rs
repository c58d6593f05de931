//! Renames keys of the source for the destination, and finds the source's key for a renamed one. Pure.
//!
//! Two source keys never map to the same destination key. [`super::filter_rules`] checks that renamed keys cannot
//! collide with each other. Other collisions cause an error at run time: if `/a/` is renamed to `/b/`, the filter
//! refuses a source key `/b/x` that no rule renames.

use driftless_core::error::{Error, Result};

use super::filter_rules::RenameRule;
use super::prefix_map::PrefixMap;

/// Renames prefixes of keys. The longest matching prefix decides.
#[derive(Debug)]
pub(super) struct PrefixRenamer {
    rules: Vec<RenameRule>,
    /// The old prefixes. Each value is the index of a rule.
    from: PrefixMap<usize>,
    to: PrefixMap<usize>,
}

impl PrefixRenamer {
    pub(super) fn new(rules: &[RenameRule]) -> Self {
        let table = |side: fn(&RenameRule) -> &String| {
            PrefixMap::new(
                rules
                    .iter()
                    .enumerate()
                    .map(|(index, rule)| (side(rule).clone().into_bytes(), index)),
            )
        };
        Self {
            rules: rules.to_vec(),
            from: table(|rule| &rule.from),
            to: table(|rule| &rule.to),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.from.is_empty()
    }

    /// Appends the new name of `key` to `out`. Returns false if the key keeps its name. Call this only for a key that
    /// the filter takes.
    ///
    /// # Errors
    /// Config, if `key` keeps its name, but a rule could rename another source key to that same name.
    pub(super) fn forward(&self, key: &[u8], out: &mut Vec<u8>) -> Result<bool> {
        if let Some((len, &index)) = self.from.longest(key) {
            out.extend_from_slice(self.rules[index].to.as_bytes());
            out.extend_from_slice(&key[len..]);
            return Ok(true);
        }
        let Some(index) = self.origin(key, &mut Vec::new()) else {
            return Ok(false);
        };
        let RenameRule { from, to } = &self.rules[index];
        Err(Error::config(format!(
            "cannot rename the keys under {from:?}: the source already has a key under the new prefix {to:?}, so two \
             keys could become one; leave the keys under {to:?} out with `exclude`, or rename them too"
        )))
    }

    /// Returns the source key that maps to the destination key `image`, or `None` if there is none.
    pub(super) fn reverse<'a>(
        &self,
        image: &'a [u8],
        scratch: &'a mut Vec<u8>,
    ) -> Option<&'a [u8]> {
        if self.is_empty() {
            return Some(image);
        }
        if self.origin(image, scratch).is_some() {
            return Some(scratch);
        }
        // A key under an old prefix is always renamed, so it cannot be in the image.
        self.from.longest(image).is_none().then_some(image)
    }

    /// Finds the source key that a rule renames to the destination key `image`. Writes that source key to `key`, and
    /// returns the index of the rule.
    fn origin(&self, image: &[u8], key: &mut Vec<u8>) -> Option<usize> {
        let (len, &index) = self.to.longest(image)?;
        key.clear();
        key.extend_from_slice(self.rules[index].from.as_bytes());
        key.extend_from_slice(&image[len..]);
        // A rule with a longer prefix may rename that key differently.
        let (_, &winner) = self.from.longest(key)?;
        (winner == index).then_some(index)
    }
}

#[cfg(test)]
mod tests {
    use driftless_core::error::ErrorKind;
    use proptest::prelude::*;

    use super::*;

    fn renaming(all: &[(&str, &str)]) -> PrefixRenamer {
        let rules: Vec<_> = all
            .iter()
            .map(|(from, to)| RenameRule {
                from: (*from).into(),
                to: (*to).into(),
            })
            .collect();
        let renaming = PrefixRenamer::new(&rules);
        super::super::filter_rules::FilterRules {
            rename: rules,
            ..Default::default()
        }
        .check()
        .unwrap();
        renaming
    }

    fn image(renaming: &PrefixRenamer, key: &str) -> Result<String> {
        let mut out = Vec::new();
        let renamed = renaming.forward(key.as_bytes(), &mut out)?;
        Ok(if renamed {
            String::from_utf8(out).unwrap()
        } else {
            key.to_owned()
        })
    }

    fn origin(renaming: &PrefixRenamer, image: &str) -> Option<String> {
        let mut scratch = Vec::new();
        renaming
            .reverse(image.as_bytes(), &mut scratch)
            .map(|key| String::from_utf8(key.to_vec()).unwrap())
    }

    #[test]
    fn longest_prefix_is_renamed_and_can_be_reversed() {
        let renaming = renaming(&[("/a/", "/x/"), ("/a/b/", "/y/")]);
        for (key, wanted) in [
            ("/a/k", "/x/k"),
            ("/a/b/k", "/y/k"),
            ("/a/b", "/x/b"),
            ("/c", "/c"),
            ("/a", "/a"),
        ] {
            assert_eq!(image(&renaming, key).unwrap(), wanted);
            assert_eq!(origin(&renaming, wanted).as_deref(), Some(key));
        }
        assert_eq!(
            origin(&renaming, "/a/k"),
            None,
            "a rule renames this key, so no image has it"
        );
        assert_eq!(
            origin(&renaming, "/x/b/k").as_deref(),
            Some("/x/b/k"),
            "`/a/b/k` has another image, because of the longer rule"
        );
        assert_eq!(
            image(&renaming, "/x/b/k").unwrap(),
            "/x/b/k",
            "no other key has this image"
        );
    }

    #[test]
    fn colliding_key_is_refused_without_showing_it() {
        let renaming = renaming(&[("/a/", "/b/")]);
        let error = image(&renaming, "/b/secret").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Config);
        assert!(
            error.to_string().contains("\"/b/\"") && !error.to_string().contains("secret"),
            "{error}"
        );
    }

    #[test]
    fn two_prefixes_may_swap_names() {
        let renaming = renaming(&[("/a/", "/b/"), ("/b/", "/a/")]);
        assert_eq!(image(&renaming, "/a/k").unwrap(), "/b/k");
        assert_eq!(image(&renaming, "/b/k").unwrap(), "/a/k");
        assert_eq!(origin(&renaming, "/b/k").as_deref(), Some("/a/k"));
    }

    proptest! {
        /// With any rules, two accepted keys stay distinct, and the source's key is found again for each.
        #[test]
        fn renamed_keys_stay_distinct(
            rules in proptest::collection::vec(("/[ab]{1,3}", "/[ab]{1,3}"), 0..4),
            keys in proptest::collection::btree_set("/[ab]{0,5}", 0..30))
        {
            let rename: Vec<_> = rules.iter().map(|(from, to)| RenameRule { from: from.clone(), to: to.clone() }).collect();
            let rules = super::super::filter_rules::FilterRules { rename: rename.clone(), ..Default::default() };
            prop_assume!(rules.check().is_ok());
            let renaming = PrefixRenamer::new(&rename);
            let mut images = std::collections::BTreeSet::new();
            for key in &keys {
                if let Ok(image) = image(&renaming, key) {
                    prop_assert!(images.insert(image.clone()), "{key} and another key have the same image");
                    let found = origin(&renaming, &image);
                    prop_assert_eq!(found.as_ref(), Some(key));
                }
            }
        }
    }
}
