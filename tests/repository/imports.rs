//! Finds which top-level modules of a crate use each other. Comments, strings and test modules do not count.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use regex::Regex;

/// For each top-level module, the others that it uses, each with one file that does so.
pub type Imports = BTreeMap<String, BTreeMap<String, PathBuf>>;

/// The patterns of tokens, by priority.
const TOKENS: &[&str] = &[
    r"//[^\n]*|/\*.*?\*/",
    r###"b?r##".*?"##|b?r#".*?"#|b?r"[^"]*""###,
    r#""(?:\\.|[^"\\])*"|'\\?.'"#,
    // The attributes and the keyword of a test module are one token.
    r"#\[cfg\(test\)\]\s*(?:#\[[^\n]*\s*)*(?:pub\S*\s)?mod\b",
    r"::|\w+|\S",
];

/// Splits code into tokens, without comments and test modules.
fn tokenize(code: &str) -> Vec<&str> {
    static TOKEN: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(&format!("(?s){}", TOKENS.join("|"))).expect("a regular expression"));

    let mut rest = TOKEN.find_iter(code).map(|token| token.as_str());
    let mut tokens = Vec::new();
    while let Some(token) = rest.next() {
        if token.starts_with("#[") {
            skip_module(&mut rest);
        } else if !token.starts_with("//") && !token.starts_with("/*") {
            tokens.push(token);
        }
    }
    tokens
}

fn skip_module<'a>(tokens: impl Iterator<Item = &'a str>) {
    let mut depth = 0;
    for token in tokens {
        match token {
            ";" if depth == 0 => return,
            "}" if depth == 1 => return,
            "{" => depth += 1,
            "}" => depth -= 1,
            _ => {}
        }
    }
}

/// Consumes the next token if it is `expected`.
fn accept(tokens: &mut &[&str], expected: &str) -> bool {
    let is_next = tokens.first().is_some_and(|token| *token == expected);
    if is_next {
        *tokens = &tokens[1..];
    }
    is_next
}

fn take<'a>(tokens: &mut &[&'a str]) -> &'a str {
    let token = tokens[0];
    *tokens = &tokens[1..];
    token
}

/// Consumes a path or a `use` tree that is relative to `base`. Returns each name with its path from the crate's root.
fn resolve<'a>(tokens: &mut &[&'a str], base: &[&'a str]) -> Vec<(&'a str, Vec<&'a str>)> {
    if accept(tokens, "{") {
        let mut names = Vec::new();
        while !accept(tokens, "}") {
            names.extend(resolve(tokens, base));
            accept(tokens, ",");
        }
        return names;
    }

    let mut path = base.to_vec();
    match take(tokens) {
        "crate" => path.clear(),
        "super" => path.truncate(base.len() - 1),
        "self" => {}
        segment => path.push(segment),
    }
    if accept(tokens, "::") {
        return resolve(tokens, &path);
    }

    let name = if accept(tokens, "as") { take(tokens) } else { path[path.len() - 1] };
    vec![(name, path)]
}

/// Returns the names in the crate's root through which the code of `module` refers to anything.
fn root_names<'a>(mut tokens: &[&'a str], module: &[&'a str]) -> Vec<&'a str> {
    let mut names = Vec::new();
    // For each open brace, the inline module that it begins, if any.
    let mut braces: Vec<Option<&str>> = Vec::new();
    while !tokens.is_empty() {
        match *tokens {
            ["crate" | "super" | "self", "::", ..] => {
                let mut base = module.to_vec();
                base.extend(braces.iter().flatten().copied());
                names.extend(resolve(&mut tokens, &base).into_iter().map(|(_, path)| path[0]));
                continue;
            }
            ["mod", name, "{", ..] => {
                braces.push(Some(name));
                tokens = &tokens[2..];
            }
            ["{", ..] => braces.push(None),
            ["}", ..] => {
                braces.pop();
            }
            _ => {}
        }
        tokens = &tokens[1..];
    }
    names
}

/// Returns the declared modules that have files of their own.
fn children<'a>(tokens: &[&'a str]) -> Vec<&'a str> {
    tokens.windows(3).filter(|three| three[0] == "mod" && three[2] == ";").map(|three| three[1]).collect()
}

/// Maps each module of `lib.rs`, and each name that it imports from one, to that module.
fn owners<'a>(mut tokens: &[&'a str]) -> BTreeMap<&'a str, &'a str> {
    let modules = children(tokens);
    let mut owners = BTreeMap::new();
    while !tokens.is_empty() {
        if take(&mut tokens) != "use" {
            continue;
        }
        for (name, path) in resolve(&mut tokens, &[]) {
            if modules.contains(&path[0]) {
                assert_ne!(name, "*", "lib.rs must name what it exports from {}", path[0]);
                owners.insert(name, path[0]);
            }
        }
    }
    owners.extend(modules.into_iter().map(|module| (module, module)));
    owners
}

/// Scans the crate whose `lib.rs` is in `dir`.
pub fn scan(dir: &Path) -> Imports {
    let read = |file: &Path| std::fs::read_to_string(file).unwrap_or_else(|error| panic!("{file:?}: {error}"));
    let lib = read(&dir.join("lib.rs"));
    let lib = tokenize(&lib);
    let owners = owners(&lib);

    let mut imports = Imports::new();
    let mut pending: Vec<String> = children(&lib).into_iter().map(str::to_owned).collect();
    while let Some(path) = pending.pop() {
        let leaf = dir.join(format!("{path}.rs"));
        let file = if leaf.exists() { leaf } else { dir.join(&path).join("mod.rs") };
        let code = read(&file);
        let tokens = tokenize(&code);
        pending.extend(children(&tokens).into_iter().map(|child| format!("{path}/{child}")));

        let module: Vec<&str> = path.split('/').collect();
        let used = imports.entry(module[0].to_owned()).or_default();
        for name in root_names(&tokens, &module) {
            assert_ne!(name, "*", "{} must name what it imports from lib.rs", file.display());
            if let Some(&owner) = owners.get(name)
                && owner != module[0]
            {
                used.insert(owner.to_owned(), file.clone());
            }
        }
    }
    imports
}

#[test]
fn every_form_of_path_is_resolved() {
    let dir = tempfile::tempdir().expect("a directory");
    let write = |file: &str, code: &str| std::fs::write(dir.path().join(file), code).expect("a file");
    std::fs::create_dir(dir.path().join("a")).expect("a directory");
    write("lib.rs", "mod a; mod b; pub mod c; pub use b::{x::X, Y as Z}; pub use std::fs; #[cfg(test)] mod tests;");
    write("a/mod.rs", "mod inner;");
    write("b.rs", "");
    write("c.rs", "");

    for (code, expected) in [
        ("use crate::b::X;", "b"),
        ("use crate::{a::A, b::{self, Y}, c as d,};", "b c"),
        ("use crate::b::{c, X};", "b"),
        ("fn f<'a>(x: &'a u8) { crate::c::f::<crate::X>('}') }", "b c"),
        ("use crate::{Z, fs};", "b"),
        ("use super::b; use super::super::c::*;", "c"),
        ("mod m { fn f() {} use super::super::b; } use super::{super::c};", "c"),
        ("#[cfg(test)] pub(crate) mod t { fn f() {} use crate::b; } use crate::c;", "c"),
        ("/* crate::b */ pub(crate) const S: &str = \"crate::b\"; // crate::c", ""),
        ("const S: &str = r#\"\" crate::b\"#; use crate::c;", "c"),
    ] {
        write("a/inner.rs", code);
        let imports = scan(dir.path());
        assert_eq!(Vec::from_iter(imports["a"].keys().cloned()).join(" "), expected, "{code}");
    }
}
