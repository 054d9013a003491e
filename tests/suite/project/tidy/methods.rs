//! Finds calls to methods that a higher layer has added to a lower layer's type.

use std::collections::BTreeMap;

use super::source::Source;

/// Reports such calls among the `layers` of `directory`. Methods are matched by name, in the layers
/// that can see their type.
pub(super) fn upward_calls(all: &[Source], directory: &str, layers: &[&[&str]]) -> Vec<String> {
    let layer_of = |source: &Source| {
        let module = source.module();
        let top = module.strip_prefix(directory)?.split('/').next()?;
        layers.iter().position(|names| names.contains(&top))
    };
    let files: Vec<_> = all.iter().filter_map(|source| Some((layer_of(source)?, source))).collect();
    let mut violations = Vec::new();
    let types = type_layers(&files);
    for (layer, source) in &files {
        for (header, method) in public_methods(source) {
            let homes = words(header).filter_map(|word| types.get(word));
            // Several layers may define the same name. The nearest one is meant.
            let Some(home) = homes.flatten().filter(|home| *home <= layer).max() else { continue };
            for (_, lower) in files.iter().filter(|(it, _)| (home..layer).contains(&it)) {
                violations.extend(lower.occurrences(&[&format!(".{method}(")]));
            }
        }
    }
    violations
}

/// Returns the layers that define each type name.
fn type_layers<'a>(files: &[(usize, &'a Source)]) -> BTreeMap<&'a str, Vec<usize>> {
    let mut types: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (layer, source) in files {
        for name in
            source.code().filter_map(|(_, line)| word_after(line, &["struct", "enum", "type"]))
        {
            types.entry(name).or_default().push(*layer);
        }
    }
    types
}

/// Returns each method that other files can call, with the first line of its `impl` block.
fn public_methods(source: &Source) -> Vec<(&str, &str)> {
    let mut methods = Vec::new();
    let mut header = None;
    for (_, line) in source.code() {
        if line.starts_with("impl") {
            header = Some(line);
        } else if line == "}" {
            header = None;
        } else if line.starts_with("    pub") {
            methods.extend(header.zip(word_after(line, &["fn"])));
        }
    }
    methods
}

fn word_after<'a>(line: &'a str, keywords: &[&str]) -> Option<&'a str> {
    words(line).skip_while(|word| !keywords.contains(word)).nth(1)
}

fn words(line: &str) -> impl Iterator<Item = &str> {
    line.split(|c: char| !c.is_alphanumeric() && c != '_')
}
