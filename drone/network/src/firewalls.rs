//! Lets backends' traffic through the machine's other firewalls, such as Docker's and ufw's.
//!
//! A packet must pass every base chain, so an accept in our table does not override another table's drop.
//! Each default-deny chain therefore gets a rule, shared by all drones, that accepts their links' already
//! filtered traffic. Other chains are left alone, so an operator can restrict backends further.

use crate::config::RunCommand;
use crate::kernel::{nftables, programs};
use crate::layout::NAME_PREFIX;
use crate::rules::listing::{ListedChain, ListedTable};
use std::{fs, io};

/// The netfilter hooks that need a rule to accept backends' traffic: (hook, nftables match, iptables flag).
const ACCEPTS: [(&str, &str, &str); 4] = [
    ("input", "iifname", "-i"),
    ("forward", "iifname", "-i"),
    ("forward", "oifname", "-o"),
    ("output", "oifname", "-o"),
];
/// How many unconditional jumps between chains are followed to find out whether a chain drops by default.
const JUMPS_MAX: u32 = 3;

/// Whether the rules that accept backends' traffic should exist in the machine's other firewalls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Accepts {
    Present,
    Absent,
}

/// Adds or removes our accept rules in nftables `tables`, including iptables-nft's. Continues after errors.
pub fn update_nftables(run: RunCommand, tables: &[ListedTable], wanted: Accepts) -> io::Result<()> {
    let mut result = Ok(());
    for script in
        tables.iter().map(|table| nftables_changes(table, wanted)).filter(|script| !script.is_empty())
    {
        result = result.and(nftables::apply(run, &script));
    }
    result
}

/// Returns the default-deny tables that would refuse our accept rules, as when another program owns them.
pub fn refusing<'a, 'b>(run: RunCommand, tables: &'a [ListedTable<'b>]) -> Vec<&'a ListedTable<'b>> {
    let refuses = |table: &&ListedTable| {
        let script = nftables_changes(table, Accepts::Present);
        !script.is_empty() && !nftables::would_accept(run, &script)
    };
    tables.iter().filter(refuses).collect()
}

pub fn update_legacy(run: RunCommand, wanted: Accepts) -> io::Result<()> {
    for family in ["ip", "ip6"] {
        // Check that the `filter` table exists first, since listing it would create it.
        let tables = fs::read_to_string(format!("/proc/thread-self/net/{family}_tables_names"));
        if !tables.is_ok_and(|tables| tables.lines().any(|table| table == "filter")) {
            continue;
        }
        let iptables = |command: &str| {
            let arguments: Vec<&str> = ["--wait", "1"].into_iter().chain(command.split(' ')).collect();
            programs::output(run, &format!("{family}tables-legacy"), &arguments, "")
        };
        for change in legacy_changes(&iptables("-S")?, wanted) {
            iptables(&change)?;
        }
    }
    Ok(())
}

fn nftables_changes(table: &ListedTable, wanted: Accepts) -> String {
    let mut script = String::new();
    if !matches!(table.family, "ip" | "ip6" | "inet") {
        return script;
    }
    for (hook, link, _) in ACCEPTS {
        // Use exactly the form of rule that iptables reads and writes.
        let accept = format!(r#"{link} "{NAME_PREFIX}*" counter accept"#);
        for chain in table.chains.iter().filter(|chain| chain.filter_hook == Some(hook)) {
            let path = format!("{} {} {}", table.family, table.name, chain.name);
            let mut handles =
                chain.rules.iter().filter(|(rule, _)| *rule == accept).filter_map(|(_, handle)| *handle);
            if wanted == Accepts::Absent {
                script.extend(handles.map(|handle| format!("delete rule {path} handle {handle}\n")));
            } else if handles.next().is_none() && denies_by_default(table, chain, JUMPS_MAX) {
                script += &format!("insert rule {path} {accept}\n");
            }
        }
    }
    script
}

fn denies_by_default(table: &ListedTable, chain: &ListedChain, jumps_left: u32) -> bool {
    let denies_all = |rule: &str| {
        let words: Vec<&str> = rule.split_whitespace().filter(|word| *word != "counter").collect();
        match words[..] {
            ["drop" | "reject", ..] => true,
            ["xt", "target", target, ..] => target.contains("REJECT"),
            ["log", ..] => words.contains(&"drop") || words.contains(&"reject"),
            ["jump" | "goto", target, ..] if jumps_left > 0 => table
                .chains
                .iter()
                .any(|chain| chain.name == target && denies_by_default(table, chain, jumps_left - 1)),
            _ => false,
        }
    };
    chain.has_drop_policy || chain.rules.iter().any(|(rule, _)| denies_all(rule))
}

/// Returns the arguments of each iptables command to run, given the `listing` from `iptables -S`.
fn legacy_changes(listing: &str, wanted: Accepts) -> Vec<String> {
    let has = |start: String| listing.lines().any(|line| line.starts_with(&start));
    let change = |(hook, _, link): (&str, &str, &str)| {
        let chain = hook.to_uppercase();
        let accept = format!("{chain} {link} {NAME_PREFIX}+ -j ACCEPT");
        let exists = has(format!("-A {accept}"));
        let denies = has(format!("-P {chain} DROP"))
            || has(format!("-A {chain} -j DROP"))
            || has(format!("-A {chain} -j REJECT"));
        match wanted {
            Accepts::Present => (denies && !exists).then(|| format!("-I {accept}")),
            Accepts::Absent => exists.then(|| format!("-D {accept}")),
        }
    };
    ACCEPTS.into_iter().filter_map(change).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::listing;

    #[test]
    fn only_a_chain_that_denies_by_default_gets_an_accept() {
        let gets_accept = |policy: &str, rule: &str| {
            let text = format!(
                "table inet own {{ # handle 1
                    chain in {{ # handle 1
                        type filter hook input priority filter; policy {policy};
                        {rule} # handle 3
                    }}
                    chain last {{ # handle 2
                        counter drop # handle 4
                    }}
                }}"
            );
            !nftables_changes(&listing::parse(&text)[0], Accepts::Present).is_empty()
        };
        assert!(gets_accept("drop", "tcp dport 22 accept"));
        assert!(gets_accept("accept", "reject with icmpx admin-prohibited"));
        assert!(gets_accept("accept", r#"log prefix "denied: " counter drop"#));
        assert!(gets_accept("accept", "jump last"));
        assert!(!gets_accept("accept", "tcp dport 25 drop"));
        assert!(!gets_accept("accept", "tcp dport 25 jump last"));
        assert!(!gets_accept("drop", r#"iifname "hfnet-*" counter accept"#));
    }
}
