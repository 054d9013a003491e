//! Builds each crate's import graph, to find cycles and to check it against a table of layers.

use std::collections::{BTreeMap, BTreeSet};

use super::source::{Source, paths};

/// Maps each module of a crate to the modules that it imports. The crate root is omitted, because
/// it declares and re-exports the other modules.
#[derive(Debug, Default)]
pub(super) struct Imports {
    all: Graph,
    /// The same without the imports of a module's own submodules through `self::` or their name.
    without_submodules: Graph,
}

type Graph = BTreeMap<String, BTreeSet<String>>;

/// Groups the files by crate and returns the import graph of each crate.
pub(super) fn by_crate(all: &[Source]) -> BTreeMap<String, Imports> {
    let mut crates: BTreeMap<String, Vec<&Source>> = BTreeMap::new();
    for source in all {
        if let Some(directory) = source.crate_directory() {
            crates.entry(directory.to_owned()).or_default().push(source);
        }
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
        let mut imports = Self::default();
        for source in files {
            let module = source.module();
            if is_root(&module) {
                continue;
            }
            let all = imports.all.entry(module.clone()).or_default();
            let without_submodules = imports.without_submodules.entry(module.clone()).or_default();
            for path in written_paths(source) {
                let used = module_of(&resolve(&module, &path));
                let Some(used) = used.filter(|used| *used != module) else { continue };
                if path.starts_with("crate/") || path.starts_with("super/") {
                    without_submodules.insert(used.clone());
                }
                all.insert(used);
            }
        }
        imports
    }

    /// Returns a cycle, if there is one. Each module in it imports the next, and the last imports
    /// the first.
    ///
    /// A module that is split into submodules may use them while they use it. A cycle is therefore
    /// allowed if it has both a `self::` import and an import from an enclosing module.
    pub(super) fn cycle(&self) -> Option<Vec<String>> {
        let mut without_parents = self.all.clone();
        for (module, used) in &mut without_parents {
            used.retain(|used| !module.starts_with(&format!("{used}/")));
        }
        find_cycle(self.without_submodules.clone()).or_else(|| find_cycle(without_parents))
    }

    /// Returns the imports between the submodules of `parent`, with paths relative to it. An import
    /// of `parent` itself is kept under its own name.
    pub(super) fn inside(&self, parent: &str) -> Self {
        let prefix = format!("{parent}/");
        let mut inside = Self::default();
        for (module, used) in &self.all {
            let Some(module) = module.strip_prefix(&prefix) else { continue };
            let imports = inside.all.entry(module.to_owned()).or_default();
            for used in used {
                if let Some(sibling) = used.strip_prefix(&prefix) {
                    imports.insert(sibling.to_owned());
                } else if used == parent {
                    imports.insert(used.clone());
                }
            }
        }
        inside
    }

    /// Reports imports from a higher layer, modules that are missing from `layers`, and entries in
    /// `layers` that have no module. A submodule belongs to the layer of its top-level module, and
    /// a module without a layer counts as higher than all others.
    pub(super) fn against(&self, layers: &[&[&str]]) -> Vec<String> {
        let top = |module: &str| module.split('/').next().unwrap_or_default().to_owned();
        let layer = |name: &str| layers.iter().position(|names| names.contains(&name));
        let mut violations = Vec::new();
        for (module, used) in &self.all {
            let Some(own) = layer(&top(module)) else {
                violations.push(format!("`{module}` belongs to no layer"));
                continue;
            };
            let higher = used.iter().filter(|used| layer(&top(used)).is_none_or(|it| it > own));
            violations.extend(
                higher.map(|used| format!("`{module}` imports `{used}` from a higher layer")),
            );
        }
        let known: BTreeSet<_> = self.all.keys().map(|module| top(module)).collect();
        let gone = layers.iter().copied().flatten().filter(|name| !known.contains(**name));
        violations
            .extend(gone.map(|name| format!("the layers include `{name}`, which does not exist")));
        violations
    }
}

fn find_cycle(mut left: Graph) -> Option<Vec<String>> {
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

/// Returns the paths within the crate that a file imports or mentions, with `/` as the separator.
fn written_paths(source: &Source) -> Vec<String> {
    let mut starts = vec!["crate".to_owned(), "super".to_owned(), "self".to_owned()];
    starts.extend(source.submodules());
    let mut written = Vec::new();
    let mut statement = String::new();
    for (_, line) in source.code() {
        let is_import =
            line.starts_with("use ") || line.starts_with("pub") && line.contains(" use ");
        if is_import || !statement.is_empty() {
            statement += line.trim();
            if let Some(import) = statement.strip_suffix(';') {
                let tree = import.split_once("use ").map_or("", |(_, tree)| tree);
                let imported = expanded(tree).into_iter();
                written.extend(imported.map(|path| path.replace("::", "/").replace(" as ", "/")));
                statement.clear();
            }
        } else {
            for start in &starts {
                let rests = paths(line, &format!("{start}::"));
                let rests = rests.iter().filter(|rest| !rest.is_empty());
                written.extend(rests.map(|rest| format!("{start}/{rest}")));
            }
        }
    }
    written.retain(|path| starts.iter().any(|start| path.split('/').next() == Some(start)));
    written
}

/// Converts a `path` that is written in `module` into a path from the crate root.
fn resolve(module: &str, path: &str) -> String {
    let mut resolved: Vec<&str> = module.split('/').collect();
    for name in path.split('/') {
        match name {
            "crate" => resolved.clear(),
            "super" => _ = resolved.pop(),
            "self" => {}
            _ => resolved.push(name),
        }
    }
    resolved.join("/")
}

/// Expands a use tree. For example, `a::{b, c::{d, e}}` becomes `a::b`, `a::c::d` and `a::c::e`.
fn expanded(path: &str) -> Vec<String> {
    let Some((prefix, rest)) = path.split_once('{') else { return vec![path.to_owned()] };
    let inner = rest.trim_suffix('}');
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
