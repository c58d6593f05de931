//! Failover, failback and point-in-time recovery.

mod auto_scaling;
mod drill;
mod failback;
mod failback_late_data;
mod failover_under_load;
mod history;
mod last_good_state;
mod lifecycle;
mod obstacles;
mod planned_failover;
mod promote;
mod promoted_store;
mod random_moments;
mod replay;
mod replay_start;
mod restore;
mod saved_old_side;
mod source_lost;
mod source_states;
mod standby;
mod teleport_18;
mod test_cluster;
mod whole_cluster;
