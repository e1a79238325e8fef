//! Limits that keep one client, or one kind of request, from starving the others.

pub mod client_limits;
pub mod large_requests;
pub mod log_budget;
pub mod open_requests;
pub mod pace;
pub mod transfers;
pub mod turns;
