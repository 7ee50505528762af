//! Checks that the links of all Markdown files and the pages cited by other files exist, including their anchors, and
//! that the site has every page and no dead link.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};
use std::sync::LazyLock;

use regex::Regex;

/// The target of an inline link, or of a link reference definition.
static LINK: LazyLock<Regex> = LazyLock::new(|| pattern(r"\]\(([^)\s]+)[^)]*\)|^\[[^\]]+\]: +(\S+)"));
/// A code span, whose content is never a link.
static CODE: LazyLock<Regex> = LazyLock::new(|| pattern("`[^`]*`"));
/// The path of a page from the repository's root, with an optional anchor.
static CITATION: LazyLock<Regex> = LazyLock::new(|| pattern(r"docs/[A-Za-z0-9_/-]+\.md(#[A-Za-z0-9_-]+)?"));

fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("a regular expression")
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Returns the repository's files below `dir`, relative to the root, without build output and fuzzing inputs.
pub fn files(dir: &Path) -> Vec<PathBuf> {
    const SKIPPED: &[&str] = &["target", "dist", "site", "node_modules", "corpus"];
    let mut found = Vec::new();
    for entry in std::fs::read_dir(root().join(dir)).expect("a folder") {
        let entry = entry.expect("a folder entry");
        let name = entry.file_name().to_string_lossy().into_owned();
        let kind = entry.file_type().expect("a file type");
        if kind.is_file() {
            found.push(dir.join(name));
        } else if kind.is_dir() && !SKIPPED.contains(&name.as_str()) && (!name.starts_with('.') || name == ".github") {
            found.extend(files(&dir.join(name)));
        }
    }
    found
}

/// The anchors and the relative links of one Markdown file.
#[derive(Default)]
struct MarkdownPage {
    anchors: BTreeSet<String>,
    links: Vec<String>,
}

impl MarkdownPage {
    fn parse(text: &str) -> Self {
        let mut page = Self::default();
        let mut in_code_block = false;
        for line in text.lines() {
            if line.trim_start().starts_with("```") {
                in_code_block = !in_code_block;
            }
            if in_code_block {
                continue;
            }
            if line.starts_with('#')
                && let Some(title) = line.trim_start_matches('#').strip_prefix(' ')
            {
                page.add_heading(title);
            }
            let prose = CODE.replace_all(line, "");
            let targets = LINK.captures_iter(&prose).filter_map(|link| link.get(1).or_else(|| link.get(2)));
            page.links.extend(targets.map(|target| target.as_str().to_owned()).filter(|target| !target.contains(':')));
        }
        page
    }

    /// Adds the anchor that GitHub gives a heading. A repeated heading gets a number.
    fn add_heading(&mut self, title: &str) {
        let mut base = LINK.replace_all(title.trim(), "").to_lowercase().replace(' ', "-");
        base.retain(|c| c.is_alphanumeric() || c == '-' || c == '_');
        let mut anchor = base.clone();
        let mut repeats = 0;
        while !self.anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{base}-{repeats}");
        }
    }
}

fn pages() -> BTreeMap<PathBuf, MarkdownPage> {
    let markdown = files(Path::new("")).into_iter().filter(|path| path.extension().is_some_and(|kind| kind == "md"));
    let parse = |path: &Path| MarkdownPage::parse(&std::fs::read_to_string(root().join(path)).expect("a page"));
    markdown.map(|path| (path.clone(), parse(&path))).collect()
}

/// Returns the file and the anchor that a link in the file `from` names. A path outside the repository keeps its `..`.
fn resolve<'a>(from: &Path, link: &'a str) -> (PathBuf, Option<&'a str>) {
    let (path, anchor) = link.split_once('#').map_or((link, None), |(path, anchor)| (path, Some(anchor)));
    let mut target = from.to_owned();
    if !path.is_empty() {
        target.pop();
    }
    for part in Path::new(path).components() {
        match part {
            Component::CurDir => {}
            Component::ParentDir if target.file_name().is_some() => {
                target.pop();
            }
            _ => target.push(part),
        }
    }
    (target, anchor)
}

fn is_broken(pages: &BTreeMap<PathBuf, MarkdownPage>, from: &Path, link: &str) -> bool {
    match resolve(from, link) {
        (target, Some(anchor)) => !pages.get(&target).is_some_and(|page| page.anchors.contains(anchor)),
        (target, None) => target.is_absolute() || target.starts_with("..") || !root().join(target).exists(),
    }
}

#[test]
fn broken_links_are_recognized() {
    let text = "# A master's `disk`: full\n## Limits\n## Limits\n```sh\n# Comment [a](b)\n```\n\
                [`a`](one.md#x) `[b](code)` [c](https://example.com) [d](#limits)\n[e]: two.md\n";
    let from = Path::new("chaos/page.md");
    let page = MarkdownPage::parse(text);
    assert_eq!(page.links, ["one.md#x", "#limits", "two.md"]);
    let pages = BTreeMap::from([(from.to_owned(), page)]);
    for link in ["#a-masters-disk-full", "#limits-1", "../chaos/page.md#limits", "./Cargo.toml", "../Makefile"] {
        assert!(!is_broken(&pages, from, link), "{link}");
    }
    for link in ["#comment", "#limits-2", "#Limits", "missing.md", "Makefile", "../..", "/tmp"] {
        assert!(is_broken(&pages, from, link), "{link}");
    }
}

#[test]
fn every_relative_link_resolves() {
    let pages = pages();
    let mut broken = Vec::new();
    for (path, page) in &pages {
        let links = page.links.iter().filter(|link| is_broken(&pages, path, link));
        broken.extend(links.map(|link| format!("{}: {link}", path.display())));
    }
    assert!(broken.is_empty(), "these links name no file or heading:\n{}", broken.join("\n"));
}

#[test]
fn every_cited_page_exists() {
    let pages = pages();
    let mut broken = Vec::new();
    for path in files(Path::new("")) {
        let bytes = std::fs::read(root().join(&path)).expect("a file");
        let Ok(text) = str::from_utf8(&bytes) else { continue };
        for line in text.lines().filter(|line| line.contains("docs/")) {
            let cited = CITATION.find_iter(line).map(|citation| citation.as_str());
            let missing = cited.filter(|citation| is_broken(&pages, Path::new("README.md"), citation));
            broken.extend(missing.map(|citation| format!("{}: {citation}", path.display())));
        }
    }
    assert!(broken.is_empty(), "these citations name no page or heading:\n{}", broken.join("\n"));
}

#[test]
fn the_site_has_every_page() {
    let pages = pages();
    let summary = Path::new("docs/SUMMARY.md");
    let listed = BTreeSet::from_iter(pages[summary].links.iter().map(|link| resolve(summary, link).0));
    for path in pages.keys().filter(|path| path.starts_with("docs") && *path != summary) {
        assert!(listed.contains(path), "{} does not list {}", summary.display(), path.display());
    }
}

#[test]
fn no_link_leaves_the_site() {
    let mut dead = Vec::new();
    for (path, page) in pages().iter().filter(|(path, _)| path.starts_with("docs")) {
        let links = page.links.iter().filter(|link| !resolve(path, link).0.starts_with("docs"));
        dead.extend(links.map(|link| format!("{}: {link}", path.display())));
    }
    assert!(dead.is_empty(), "the site has only docs/, so name these files in code font:\n{}", dead.join("\n"));
}
