//! Parses the text of `nft list ruleset`, since some versions print invalid JSON for the rules of iptables.

#[derive(Debug)]
pub struct ListedTable<'a> {
    pub family: &'a str,
    pub name: &'a str,
    /// The table's handle, which changes when the table is deleted and recreated.
    pub handle: Option<u64>,
    pub chains: Vec<ListedChain<'a>>,
}

#[derive(Debug, Default)]
pub struct ListedChain<'a> {
    pub name: &'a str,
    /// The hook, if this is a base chain of the type `filter`.
    pub filter_hook: Option<&'a str>,
    pub has_drop_policy: bool,
    pub rules: Vec<(&'a str, Option<u64>)>,
}

impl ListedTable<'_> {
    pub fn rule_count(&self) -> usize {
        self.chains.iter().map(|chain| chain.rules.len()).sum()
    }
}

pub fn parse(text: &str) -> Vec<ListedTable<'_>> {
    let mut tables: Vec<ListedTable> = Vec::new();
    let mut open_chain: Option<ListedChain> = None;
    for line in text.lines().map(str::trim) {
        let (line, handle) = line.rsplit_once(" # handle ").unwrap_or((line, ""));
        let handle = handle.parse().ok();
        match (&line.split_whitespace().collect::<Vec<_>>()[..], &mut open_chain) {
            (["table", family, name, "{", ..], None) => {
                tables.push(ListedTable { family, name, handle, chains: Vec::new() });
            }
            (["chain", name, "{"], None) => open_chain = Some(ListedChain { name, ..ListedChain::default() }),
            (["type", "filter", "hook", hook, ..], Some(chain)) => {
                chain.filter_hook = Some(hook);
                chain.has_drop_policy = line.contains("policy drop");
            }
            (["}"], Some(_)) => {
                if let Some(table) = tables.last_mut() {
                    table.chains.extend(open_chain.take());
                }
            }
            ([] | ["type" | "#", ..], _) | (_, None) => {}
            (_, Some(chain)) => chain.rules.push((line, handle)),
        }
    }
    tables
}
