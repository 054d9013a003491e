//! Builds each crate's import graph, to find cycles and to check the library against the layers in
//! `docs/how-it-works.md`.

use std::collections::{BTreeMap, BTreeSet};

use super::source::{Source, paths};

/// Maps each module of a crate to the modules that it imports. The crate root is omitted, because
/// it declares and re-exports the other modules.
#[derive(Debug, Default)]
pub(super) struct Imports(BTreeMap<String, BTreeSet<String>>);

/// Groups the files by crate and returns the import graph of each crate.
pub(super) fn by_crate(all: &[Source]) -> BTreeMap<String, Imports> {
    let mut crates: BTreeMap<String, Vec<&Source>> = BTreeMap::new();
    for source in all.iter().filter(|source| source.path.contains("/src/")) {
        let name = source.path.split("/src/").next().unwrap_or_default();
        crates.entry(name.to_owned()).or_default().push(source);
    }
    crates.into_iter().map(|(name, files)| (name, Imports::of(&files))).collect()
}

impl Imports {
    pub(super) fn of(files: &[&Source]) -> Self {
        let modules: BTreeSet<_> = files.iter().map(|source| source.module()).collect();
        let is_root = |module: &str| matches!(module, "" | "lib" | "main");
        // Finds the innermost module that contains the item at `path`.
        let module_of = |path: &str| {
            let ends = path.match_indices('/').map(|(end, _)| end).chain([path.len()]);
            ends.map(|end| &path[..end]).rfind(|part| modules.contains(*part)).map(str::to_owned)
        };
        let mut imports = BTreeMap::new();
        for source in files {
            let module = source.module();
            let mut used: BTreeSet<_> =
                used(source).iter().filter_map(|path| module_of(path)).collect();
            used.remove(&module);
            if !is_root(&module) {
                imports.insert(module, used);
            }
        }
        Self(imports)
    }

    /// Returns a cycle, if there is one. Each module in it imports the next, and the last imports
    /// the first.
    pub(super) fn cycle(&self) -> Option<Vec<String>> {
        let mut left = self.0.clone();
        // A module that imports none of the remaining modules cannot be part of a cycle.
        while let Some(free) =
            left.iter().find(|(_, used)| !used.iter().any(|it| left.contains_key(it)))
        {
            let free = free.0.clone();
            left.remove(&free);
        }
        let mut chain = vec![left.keys().next()?.clone()];
        loop {
            let next = left[chain.last()?].iter().find(|used| left.contains_key(*used))?.clone();
            if let Some(start) = chain.iter().position(|seen| *seen == next) {
                return Some(chain.split_off(start));
            }
            chain.push(next);
        }
    }

    /// Reports imports from a higher layer, modules that are missing from `layers`, and entries in
    /// `layers` that have no module. A submodule belongs to the layer of its top-level module.
    pub(super) fn against(&self, layers: &[Vec<String>]) -> Vec<String> {
        let top = |module: &str| module.split('/').next().unwrap_or_default().to_owned();
        let layer = |name: &str| layers.iter().position(|names| names.iter().any(|it| it == name));
        let mut violations = Vec::new();
        for (module, used) in &self.0 {
            let Some(own) = layer(&top(module)) else {
                violations.push(format!("`{module}` is missing from the source map"));
                continue;
            };
            let higher = used.iter().filter(|used| layer(&top(used)).is_some_and(|it| it > own));
            violations.extend(
                higher.map(|used| format!("`{module}` imports `{used}` from a higher layer")),
            );
        }
        let known: BTreeSet<_> = self.0.keys().map(|module| top(module)).collect();
        let gone = layers.iter().flatten().filter(|name| !known.contains(*name));
        violations
            .extend(gone.map(|name| format!("the source map has `{name}`, which does not exist")));
        violations
    }
}

/// Returns the layers in the source map, lowest first. Each row of the table is one layer, and its
/// first column lists the modules.
pub(super) fn layers(page: &str) -> Vec<Vec<String>> {
    let map =
        page.split("\n## ").find(|section| section.starts_with("Source map")).unwrap_or_default();
    let rows = map.lines().filter_map(|line| line.strip_prefix("| `"));
    let cells = rows.filter_map(|row| row.split(" | ").next());
    let names = |cell: &str| {
        let names = cell.split('`').map(|name| name.trim_end_matches('/').to_owned());
        names.filter(|name| name.chars().any(char::is_alphabetic)).collect()
    };
    cells.map(names).collect()
}

/// Returns the paths that a file imports or mentions, relative to the crate root.
fn used(source: &Source) -> Vec<String> {
    let module = source.module();
    let parent = module.rsplit_once('/').map_or("", |(parent, _)| parent);
    let mut used = Vec::new();
    let mut statement = String::new();
    for (_, line) in source.code() {
        let starts = line.starts_with("use ") || line.starts_with("pub") && line.contains(" use ");
        if starts || !statement.is_empty() {
            statement += line.trim();
            if let Some(import) = statement.strip_suffix(';') {
                let path = import.split_once("use ").map_or("", |(_, path)| path);
                used.extend(expanded(path).iter().filter_map(|path| {
                    let path = path.replace("::", "/").replace(' ', "");
                    let from_parent =
                        path.strip_prefix("super/").map(|path| format!("{parent}/{path}"));
                    from_parent.or_else(|| path.strip_prefix("crate/").map(str::to_owned))
                }));
                statement.clear();
            }
        } else {
            used.extend(paths(line, "crate::"));
        }
    }
    used.iter().map(|path| path.trim_start_matches('/').to_owned()).collect()
}

/// Expands a use tree. For example, `a::{b, c::{d, e}}` becomes `a::b`, `a::c::d` and `a::c::e`.
fn expanded(path: &str) -> Vec<String> {
    let Some((prefix, rest)) = path.split_once('{') else { return vec![path.to_owned()] };
    let inner = rest.strip_suffix('}').unwrap_or(rest);
    let (mut depth, mut parts) = (0, vec![String::new()]);
    for c in inner.chars() {
        depth += i32::from(c == '{') - i32::from(c == '}');
        match (c, parts.last_mut()) {
            (',', _) if depth == 0 => parts.push(String::new()),
            (c, Some(part)) => part.push(c),
            _ => {}
        }
    }
    let parts = parts.iter().filter(|part| !part.trim().is_empty());
    parts.flat_map(|part| expanded(&format!("{prefix}{}", part.trim()))).collect()
}
