//! What Teleport's data means, whichever backend stores it. Of driftless, it uses only `driftless-core`.
//!
//! Start with [`cluster_summary`], which reads a cluster's name and certificate authorities. [`item_converter`]
//! converts the cluster's state between backends, and [`audit`] its audit events. [`filter`] leaves out, renames and
//! masks resources. [`init`] reads `teleport.yaml` and Helm values, and [`standby`] checks those of the second cluster.
//! [`live_cluster_guard`] keeps a pipeline from writing over a running cluster. [`damage_policy`] tells a disaster from
//! housekeeping, and [`resource_undo`] takes back a mistake.
#![warn(unreachable_pub)]

pub mod audit;
mod catalog;
pub mod cert_authority;
pub mod change_freeze;
pub mod cluster_summary;
pub mod damage_policy;
pub mod filter;
pub mod init;
pub mod item_converter;
pub mod live_cluster_guard;
pub mod proxy_lookup;
pub mod resource_name;
pub mod resource_undo;
pub mod rewind_review;
pub mod standby;
pub mod test_cluster_check;
pub mod undo_items;
pub mod vital_items;
