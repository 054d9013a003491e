//! Which file imports which: no circles in any crate, and the layers of the library as
//! `docs/how-it-works.md` has them.

use std::collections::{BTreeMap, BTreeSet};

use super::source::{Source, paths};

/// The modules of one crate, each with those that it imports. The root of the crate, which declares
/// and re-exports them, is left out.
#[derive(Debug, Default)]
pub(super) struct Imports(BTreeMap<String, BTreeSet<String>>);

/// The imports of each crate or program among these files.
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
        // The nearest module that a path leads through.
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

    /// One circle, if there is any: each module imports the next one, and the last one the first.
    pub(super) fn circle(&self) -> Option<Vec<String>> {
        let mut left = self.0.clone();
        // What imports nothing that is left can be in no circle.
        while let Some(free) =
            left.iter().find(|(_, used)| !used.iter().any(|it| left.contains_key(it)))
        {
            let free = free.0.clone();
            left.remove(&free);
        }
        let mut way = vec![left.keys().next()?.clone()];
        loop {
            let next = left[way.last()?].iter().find(|used| left.contains_key(*used))?.clone();
            if let Some(start) = way.iter().position(|seen| *seen == next) {
                return Some(way.split_off(start));
            }
            way.push(next);
        }
    }

    /// Imports from a higher layer, modules without a layer, and layers without a module. A module
    /// at the root stands for its folder.
    pub(super) fn against(&self, layers: &[Vec<String>]) -> Vec<String> {
        let top = |module: &str| module.split('/').next().unwrap_or_default().to_owned();
        let layer = |name: &str| layers.iter().position(|names| names.iter().any(|it| it == name));
        let mut complaints = Vec::new();
        for (module, used) in &self.0 {
            let Some(own) = layer(&top(module)) else {
                complaints.push(format!("`{module}` is missing in the source map"));
                continue;
            };
            let higher = used.iter().filter(|used| layer(&top(used)).is_some_and(|it| it > own));
            complaints.extend(
                higher.map(|used| format!("`{module}` imports `{used}` from a higher layer")),
            );
        }
        let known: BTreeSet<_> = self.0.keys().map(|module| top(module)).collect();
        let gone = layers.iter().flatten().filter(|name| !known.contains(*name));
        complaints
            .extend(gone.map(|name| format!("the source map has `{name}`, which does not exist")));
        complaints
    }
}

/// The layers of the source map, lowest first: the names in the first column of its table.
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

/// The paths that a file imports or names, from the root of its crate.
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

/// `a::{b, c::{d, e}}` as `a::b`, `a::c::d` and `a::c::e`.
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
