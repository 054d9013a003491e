//! Checks of the repository itself: source layout, dependencies and stored formats.

mod dependencies;
mod released_data;
mod seeds;
mod stored_formats;
mod tidy;
