//! What Teleport's data means, whichever backend stores it. Of driftless, it uses only `driftless-core`.
//!
//! Start with [`cluster`], which reads a cluster's name and certificate authorities. [`items`] converts the cluster's
//! state between backends, and [`audit`] its audit events. [`filter`] leaves out, renames and masks resources. [`init`]
//! reads `teleport.yaml` and Helm values, and [`standby`] checks those of the second cluster. [`guard`] keeps a
//! pipeline from writing over a running cluster. [`damage`] tells a disaster from housekeeping, and [`undo`] takes back
//! a mistake.
#![warn(unreachable_pub)]

pub mod audit;
pub mod authority;
mod catalog;
pub mod cluster;
pub mod damage;
pub mod filter;
pub mod freeze;
pub mod guard;
pub mod init;
pub mod items;
pub mod proxy;
pub mod resource;
pub mod rewind;
pub mod standby;
pub mod test_cluster;
pub mod undo;
pub mod vital;
