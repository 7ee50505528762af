//! Reads the filter rules of other programs from nftables and from both variants of iptables.

use objects::ip::IpFamily;

use super::command;
use crate::Error;
use crate::tables::family_keyword;

/// The iptables tables in which firewalls and Docker drop packets.
const IPTABLES_TABLES: [&str; 2] = ["filter", "raw"];
/// The chains of those tables that may get an exception.
const IPTABLES_CHAINS: [&str; 5] = ["PREROUTING", "INPUT", "FORWARD", "OUTPUT", "DOCKER-USER"];
/// Parts of the errors with which iptables rejects a rule that only `nft` can express.
const UNREADABLE_MESSAGES: [&str; 2] = ["incompatible", "Parsing nftables rule failed"];

/// The tool through which a table must be changed. iptables rejects its own tables once `nft` has added a rule to them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Backend {
    /// The table is changed with this variant of iptables.
    Iptables { program: &'static str },
    /// The table is changed with `nft`, and has this address family.
    Nftables { family: String },
}

/// The netfilter hooks on which hactl adds exceptions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NetfilterHook {
    /// Sees incoming packets before the routing decision.
    Prerouting,
    /// Sees packets addressed to the host.
    Input,
    /// Sees packets that the host routes.
    Forward,
    /// Sees packets that the host sends.
    Output,
}

impl NetfilterHook {
    fn parse(name: &str) -> Option<Self> {
        match name.to_ascii_lowercase().as_str() {
            "prerouting" => Some(Self::Prerouting),
            "input" => Some(Self::Input),
            "forward" => Some(Self::Forward),
            "output" => Some(Self::Output),
            _ => None,
        }
    }
}

/// An nftables or iptables table that belongs to another program, such as the host firewall or Docker.
#[derive(Clone, Debug)]
pub struct FirewallTable {
    /// The tool through which the table must be changed.
    pub backend: Backend,
    /// Name of the table, such as `filter`.
    pub name: String,
    /// Only the process that created the table may change it (`flags owner`).
    pub is_locked: bool,
    /// The table's chains, in the order of the listing.
    pub chains: Vec<FirewallChain>,
}

/// A chain of the host firewall, with its rules in order.
#[derive(Clone, Debug, Default)]
pub struct FirewallChain {
    /// Name of the chain, such as `INPUT`.
    pub name: String,
    /// The hook of a base chain of type filter.
    pub hook: Option<NetfilterHook>,
    /// Whether the chain drops the packets that no rule accepts.
    pub has_drop_policy: bool,
    /// The chain's rules, in order of evaluation.
    pub rules: Vec<FirewallRule>,
}

/// A rule of the host firewall, as `nft` or iptables prints it.
#[derive(Clone, Debug)]
pub struct FirewallRule {
    /// The handle in nftables; the position, counted from 1, in iptables.
    pub id: u64,
    /// The rule's matches and verdict, without the chain name and the handle.
    pub text: String,
}

impl FirewallTable {
    /// Parses the output of `iptables -t NAME -S`.
    pub fn parse_iptables(program: &'static str, name: &str, listing: &str) -> Self {
        let mut chains: Vec<FirewallChain> = Vec::new();
        for line in listing.lines() {
            let mut parts = line.splitn(3, ' ');
            let (Some(verb), Some(chain)) = (parts.next(), parts.next()) else { continue };
            let rest = parts.next().unwrap_or_default();
            match verb {
                "-P" | "-N" => chains.push(FirewallChain {
                    name: chain.to_owned(),
                    hook: NetfilterHook::parse(chain).filter(|_| verb == "-P"),
                    has_drop_policy: rest == "DROP",
                    rules: Vec::new(),
                }),
                "-A" => {
                    if let Some(chain) = chains.iter_mut().find(|known| known.name == chain) {
                        chain.rules.push(FirewallRule { id: chain.rules.len() as u64 + 1, text: rest.to_owned() });
                    }
                }
                _ => {}
            }
        }
        Self { backend: Backend::Iptables { program }, name: name.to_owned(), is_locked: false, chains }
    }

    /// Parses the output of `nft --handle --terse list table FAMILY NAME`.
    pub fn parse_nftables(family: &str, name: &str, listing: &str) -> Self {
        let mut chains = Vec::new();
        let mut current = None::<FirewallChain>;
        let mut is_locked = false;
        for line in listing.lines() {
            if let Some(header) = line.strip_prefix("\tchain ") {
                current = header
                    .split(' ')
                    .next()
                    .map(|name| FirewallChain { name: name.to_owned(), ..FirewallChain::default() });
            } else if line == "\t}" {
                chains.extend(current.take());
            } else if let Some(flags) = line.strip_prefix("\tflags ") {
                is_locked = flags.contains("owner");
            } else if let Some(chain) = &mut current {
                let line = line.trim();
                if let Some(definition) = line.strip_prefix("type filter hook ") {
                    chain.hook = definition.split(' ').next().and_then(NetfilterHook::parse);
                    chain.has_drop_policy = definition.contains("policy drop");
                } else if let Some((text, handle)) = line.rsplit_once(" # handle ")
                    && let Ok(id) = handle.parse()
                {
                    chain.rules.push(FirewallRule { id, text: text.to_owned() });
                }
            }
        }
        Self { backend: Backend::Nftables { family: family.to_owned() }, name: name.to_owned(), is_locked, chains }
    }

    /// Returns the chain with this name.
    pub fn chain(&self, name: &str) -> Option<&FirewallChain> {
        self.chains.iter().find(|chain| chain.name == name)
    }
}

/// Returns the tables of legacy iptables that exist and may drop packets.
pub async fn legacy_tables(family: IpFamily) -> Vec<&'static str> {
    // Asking the tool about a table that this file does not list would create it.
    let path = format!("/proc/thread-self/net/{}_tables_names", family_keyword(family));
    // The file is missing on a kernel that has not loaded legacy iptables.
    let names = tokio::fs::read_to_string(path).await.unwrap_or_default();
    IPTABLES_TABLES.into_iter().filter(|table| names.lines().any(|name| name == *table)).collect()
}

/// The kernel interface that a build of iptables uses.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Variant {
    Nft,
    Legacy,
}

/// Returns the program for one variant of iptables, which some systems install only under the plain name.
async fn iptables_program(family: IpFamily, variant: Variant) -> Option<&'static str> {
    let programs = match (family, variant) {
        (IpFamily::V4, Variant::Nft) => ["iptables-nft", "iptables"],
        (IpFamily::V4, Variant::Legacy) => ["iptables-legacy", "iptables"],
        (IpFamily::V6, Variant::Nft) => ["ip6tables-nft", "ip6tables"],
        (IpFamily::V6, Variant::Legacy) => ["ip6tables-legacy", "ip6tables"],
    };
    for program in programs {
        let version = command::output(program, &["--version"]).await;
        if version.is_ok_and(|version| version.contains("nf_tables") == (variant == Variant::Nft)) {
            return Some(program);
        }
    }
    None
}

/// Lists a table, or one of its chains. Returns `None` if it holds something that only `nft` can express.
async fn list_iptables(program: &str, table: &str, chain: Option<&str>) -> Result<Option<String>, Error> {
    let arguments = Vec::from_iter(["-w", "10", "-t", table, "-S"].into_iter().chain(chain));
    match command::output(program, &arguments).await {
        // Some versions print only a comment in that case.
        Ok(listing) => Ok(listing.lines().any(|line| line.starts_with('-')).then_some(listing)),
        Err(error) if UNREADABLE_MESSAGES.iter().any(|message| error.to_string().contains(message)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Reads a table of nftables into `tables`. The chains that iptables can read form a table of their own.
async fn read_nftables(family: &str, name: &str, tables: &mut Vec<FirewallTable>) -> Result<(), Error> {
    let listing = command::output("nft", &["--handle", "--terse", "list", "table", family, name]).await?;
    let mut table = FirewallTable::parse_nftables(family, name, &listing);
    if let Some(family) = IpFamily::ALL.into_iter().find(|known| family_keyword(*known) == family)
        && IPTABLES_TABLES.contains(&name)
        && let Some(program) = iptables_program(family, Variant::Nft).await
    {
        let mut listing = list_iptables(program, name, None).await?.unwrap_or_default();
        // A table that is shared with native chains can be read only chain by chain.
        if listing.is_empty() {
            for chain in IPTABLES_CHAINS {
                if table.chain(chain).is_some() {
                    listing.extend(list_iptables(program, name, Some(chain)).await?);
                }
            }
        }
        let compatible = FirewallTable::parse_iptables(program, name, &listing);
        table.chains.retain(|chain| compatible.chain(&chain.name).is_none());
        tables.push(compatible);
    }
    tables.push(table);
    Ok(())
}

/// Returns all foreign tables that filter `family` and could be read, and the first error.
pub async fn read(family: IpFamily) -> (Vec<FirewallTable>, Result<(), Error>) {
    let mut tables = Vec::new();
    let (names, mut result) = match command::output("nft", &["list", "tables"]).await {
        Ok(names) => (names, Ok(())),
        Err(error) => (String::new(), Err(error)),
    };
    for line in names.lines() {
        let words = Vec::from_iter(line.split(' '));
        let ["table", keyword, name, ..] = words[..] else { continue };
        if keyword != "inet" && keyword != family_keyword(family) {
            continue;
        }
        let is_for_translation = keyword != "inet" && matches!(name, "nat" | "mangle");
        // firewalld has this table only during a reload and in panic mode, which is meant to stop everything.
        let is_lockdown = name == "firewalld_policy_drop";
        if !name.starts_with("hactl-") && !is_for_translation && !is_lockdown {
            result = result.and(read_nftables(keyword, name, &mut tables).await);
        }
    }

    let legacy = legacy_tables(family).await;
    if legacy.is_empty() {
        return (tables, result);
    }
    // A host without the tool has such tables when a container has loaded the module, and they are empty.
    let Some(program) = iptables_program(family, Variant::Legacy).await else { return (tables, result) };
    for name in legacy {
        match list_iptables(program, name, None).await {
            Ok(listing) => tables.extend(listing.map(|listing| FirewallTable::parse_iptables(program, name, &listing))),
            Err(error) => result = result.and(Err(error)),
        }
    }
    (tables, result)
}
