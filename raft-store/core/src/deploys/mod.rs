//! The commands that store, try, roll back and delete templates.

mod templates;
mod trials;
