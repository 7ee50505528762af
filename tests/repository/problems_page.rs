//! Generates the chapters of `docs/reference/problems.md` from the comments of the codes in `src/problem/code.rs`. The
//! text before the first chapter is written by hand.

use std::path::Path;

use problem::Code;

const PAGE: &str = "docs/reference/problems.md";

/// The part of the page that lists one group of codes.
struct Chapter {
    group: &'static str,
    title: &'static str,
    introduction: &'static str,
}

const CHAPTERS: [Chapter; 5] = [
    Chapter {
        group: "Application",
        title: "Applications and routes",
        introduction: "Add `-n NAMESPACE` to these commands. The printed remedy has the real names.",
    },
    Chapter {
        group: "Cluster",
        title: "The cluster",
        introduction: "These problems concern the cluster as a whole, or a machine as the others see it.",
    },
    Chapter {
        group: "Machine",
        title: "Any machine",
        introduction: "Both a master and a node can report these problems about themselves.",
    },
    Chapter { group: "Master", title: "Masters", introduction: "Only a master reports these problems." },
    Chapter {
        group: "Node",
        title: "Nodes",
        introduction: "[Node conditions](node-conditions.md) describes the checks. A node whose pods cannot reach \
                       others stays Ready, and keeps them.\n\
                       Until it is repaired, `kubectl drain NAME` moves them away.",
    },
];

fn read(path: &str) -> String {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    std::fs::read_to_string(file).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns the codes of `group` with their doc comments, in the order of `source`.
fn documented_codes(source: &str, group: &str) -> Vec<(Code, String)> {
    let (_, rest) = source.split_once(&format!("\n    {group} {{\n")).expect("the group is in `codes!`");
    let mut codes = Vec::new();
    let mut comment = String::new();
    for line in rest.lines().map(str::trim).take_while(|line| *line != "}") {
        if let Some(text) = line.strip_prefix("///") {
            comment.push_str(text.strip_prefix(' ').unwrap_or(text));
            comment.push('\n');
        } else if let Some((name, _)) = line.split_once(':') {
            codes.push((Code::from_name(name), std::mem::take(&mut comment)));
        }
    }
    codes
}

fn section(code: Code, comment: &str) -> String {
    let (summary, remedy) =
        comment.split_once("\n\n").unwrap_or_else(|| panic!("the comment of {code} needs a paragraph with the remedy"));
    let mut text = format!("\n### {code}\n\n**{:?}.** {summary}\n{remedy}", code.severity());
    if let Some(path) = code.runbook() {
        let runbook = read(path);
        let title = runbook.lines().find_map(|line| line.strip_prefix("# ")).expect("a title");
        let link = path.strip_prefix("docs/").expect("a page of the site");
        text.push_str(&format!("\nRunbook: [{title}](../{link})\n"));
    }
    text
}

/// Returns the page `current` with its chapters generated again.
fn page(current: &str) -> String {
    let source = read("src/problem/code.rs");
    let first_heading = format!("\n## {}\n", CHAPTERS[0].title);
    let mut page = current.split_once(&first_heading).map_or(current, |(head, _)| head).to_owned();
    let mut listed = Vec::new();
    for Chapter { group, title, introduction } in CHAPTERS {
        page.push_str(&format!("\n## {title}\n\n{introduction}\n"));
        for (code, comment) in documented_codes(&source, group) {
            page.push_str(&section(code, &comment));
            listed.push(code);
        }
    }
    assert_eq!(listed, Code::ALL, "each group of codes needs a chapter");
    page
}

#[test]
fn the_problems_page_is_current() {
    let expected = page(&read(PAGE));
    if std::env::var_os("HACTL_UPDATE").is_some() {
        std::fs::write(Path::new(env!("CARGO_MANIFEST_DIR")).join(PAGE), &expected).expect("write the page");
    }
    assert!(read(PAGE) == expected, "{PAGE} is out of date; run HACTL_UPDATE=1 cargo test --test repository problems");
}
