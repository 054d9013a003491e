//! Checks of the repository itself: source layout, dependencies and stored formats.

mod dependencies;
mod stored_formats;
mod tidy;
