//! The life cycle of a cluster: which of its two sites is primary, and what each command may do.
//!
//! ```text
//! Observation ──resolve──▶ Topology ──decide──▶ actions, or a refusal with its remedies
//! ```
//!
//! The crate is pure. The program reads the sites and carries out the actions; `tests/model`
//! does the same for every order of commands, crashes and faults.

mod ancestry;
mod record;
mod refusal;
mod site;
mod timeline;
mod topology;
mod transition;

pub use self::ancestry::{TimelineName, TimelineSpan, TimelineTree};
pub use self::record::{Enrollment, PrimaryClaim, Role, SiteRecord};
pub use self::refusal::{Advice, Refusal};
pub use self::site::{BySite, Site, SiteLocation, SitePair};
pub use self::timeline::{Fork, ForkCause, Timeline, TimelineId};
pub use self::topology::{Certainty, Direction, Observation, SiteReading, Topology, resolve};
pub use self::transition::{Action, Command, Evidence, Overrides, SiteContent, decide};
