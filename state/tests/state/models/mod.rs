//! Random histories, and the reference models that they are compared with.

pub mod actions;
pub mod arbitrary_commands;
pub mod cluster_model;
pub mod contents_model;
pub mod naive;
pub mod naive_model;
pub mod operations;
pub mod random_histories;
