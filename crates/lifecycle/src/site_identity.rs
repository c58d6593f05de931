//! The two sites of a pipeline, and how a record names one of them.

use std::fmt;
use std::ops::{Index, IndexMut};

use serde::{Deserialize, Serialize};

/// A side of the configuration as it is written, whichever way the data flows now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ConfiguredSite {
    /// The backend under `src`.
    Src,
    /// The backend under `dst`.
    Dst,
}

impl ConfiguredSite {
    /// Both sites.
    pub const BOTH: [Self; 2] = [Self::Src, Self::Dst];

    /// Returns the opposite site.
    #[must_use]
    pub fn other(self) -> Self {
        match self {
            Self::Src => Self::Dst,
            Self::Dst => Self::Src,
        }
    }
}

/// Writes the site's key in the configuration, which is also its value for `--to`.
impl fmt::Display for ConfiguredSite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// One value for each [`ConfiguredSite`], which indexes it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct BySite<T> {
    /// That of [`ConfiguredSite::Src`].
    pub src: T,
    /// That of [`ConfiguredSite::Dst`].
    pub dst: T,
}

impl<T> BySite<T> {
    /// Calls `value` for each site.
    pub fn from_fn(mut value: impl FnMut(ConfiguredSite) -> T) -> Self {
        Self {
            src: value(ConfiguredSite::Src),
            dst: value(ConfiguredSite::Dst),
        }
    }
}

impl<T> Index<ConfiguredSite> for BySite<T> {
    type Output = T;

    fn index(&self, site: ConfiguredSite) -> &T {
        match site {
            ConfiguredSite::Src => &self.src,
            ConfiguredSite::Dst => &self.dst,
        }
    }
}

impl<T> IndexMut<ConfiguredSite> for BySite<T> {
    fn index_mut(&mut self, site: ConfiguredSite) -> &mut T {
        match site {
            ConfiguredSite::Src => &mut self.src,
            ConfiguredSite::Dst => &mut self.dst,
        }
    }
}

/// The sites of one pipeline, as one configuration file names them.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SitePair {
    /// The pipeline's name.
    pub pipeline: String,
    /// The backend and the address of each site, as messages show them. They hold no secret.
    pub addresses: BySite<String>,
}

/// Names a site, so that a reader with another or an edited file can tell which one is meant.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SiteReference {
    /// The sites of the writer's file.
    #[serde(flatten)]
    pub pair: SitePair,
    /// The one that is meant.
    pub site: ConfiguredSite,
}

impl SiteReference {
    /// Returns the address that the site had for the writer.
    pub fn address(&self) -> &str {
        &self.pair.addresses[self.site]
    }

    pub(crate) fn peer_address(&self) -> &str {
        &self.pair.addresses[self.site.other()]
    }
}

impl SitePair {
    /// Returns the location of one of these sites.
    pub fn location(&self, site: ConfiguredSite) -> SiteReference {
        SiteReference {
            pair: self.clone(),
            site,
        }
    }

    /// Whether one of the sites has this address.
    pub fn contains(&self, address: &str) -> bool {
        self.addresses.src == address || self.addresses.dst == address
    }

    /// Whether both have it. Only their secrets then lead to different accounts.
    pub fn is_ambiguous(&self, address: &str) -> bool {
        self.addresses.src == address && self.addresses.dst == address
    }

    /// Returns the only site that has this address.
    pub fn site_at(&self, address: &str) -> Option<ConfiguredSite> {
        ConfiguredSite::BOTH
            .into_iter()
            .find(|site| self.addresses[*site] == address)
            .filter(|_| !self.is_ambiguous(address))
    }

    /// Returns which of these sites `location` means; `None` for a third one.
    ///
    /// The address decides, because an operator may swap `src` and `dst`. A site may also get a
    /// new address, so the same key of a pipeline of the same name counts too, unless the former
    /// peer stands there now.
    pub fn find(&self, location: &SiteReference) -> Option<ConfiguredSite> {
        let same_key = &self.addresses[location.site];
        if same_key == location.address() {
            return Some(location.site);
        }

        let has_moved =
            self.pipeline == location.pair.pipeline && same_key != location.peer_address();
        self.site_at(location.address())
            .or(has_moved.then_some(location.site))
    }

    /// Whether `other` is this pair, perhaps under another name or with other addresses.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        let is_ours = |site: &ConfiguredSite| self.contains(&other.addresses[*site]);
        self.pipeline == other.pipeline || ConfiguredSite::BOTH.iter().all(is_ours)
    }
}
