//! The brake (P13).

mod consent;
mod decisions;
mod holds;
mod kinds;
mod simulated_year;
mod unfinished_resync;
